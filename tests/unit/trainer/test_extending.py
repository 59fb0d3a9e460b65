"""User extensions: custom trainers, config sections, callbacks and evaluations, all unaware of fault tolerance."""

import math
import random
import re
from pathlib import Path

import pytest
import torch
from forked import outlast
from paths import ROOT
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained

from outlast.audit import audit
from outlast.config import to_toml
from outlast.errors import ConfigError
from outlast.events import read_events
from outlast.state.storage import checkpoint_files
from outlast.trainer import Trainer
from outlast.trainer.callbacks import Callback, Evaluation, Step
from outlast.trainer.config import Config, load_config
from outlast.trainer.loader import config_class, load_trainer

FLOW = ["--config", "examples/flow_matching/config.toml", "--metrics.digest_every=10", "--training.steps=20"]


def digest(run_dir: Path) -> str:
    """Return a finished run's digest."""
    done = checkpoint_files.done_marker(run_dir)
    assert done, "it isn't finished"
    return done["digest"]


# --- Loading a custom trainer ----------------------------------------------------------------------

MODULES = {
    "fine.py": "from outlast.trainer import Trainer\nclass Fine(Trainer): ...\n",
    "raises.py": "import os\n\n1/0\n",
    "quits.py": "raise SystemExit(3)\n",
    "dies.py": "import os\nos._exit(7)\n",
    "words.py": "def f(:\n",
    "needs.py": "import not_there\n",
}


@pytest.fixture(scope="module")
def project_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a working directory that holds `MODULES`."""
    project_dir = tmp_path_factory.mktemp("mine")
    for name, text in MODULES.items():
        (project_dir / name).write_text(text)
    return project_dir


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("nowhere:Mine", "no module nowhere"),
        ("fine:Fin", "did you mean Fine?"),
        ("fine:os", "no os in"),
        ("json:JSONDecoder", "isn't a subclass of outlast.trainer.Trainer"),
        ("raises:Mine", "raises.py:3: ZeroDivisionError"),
        ("quits:Mine", "quits.py:1: SystemExit"),
        ("words:Mine", "words.py:1: SyntaxError"),
        ("needs:Mine", "needs.py:1: No module named 'not_there'"),
        ("fine", "expected module:Class"),
    ],
)
def test_an_unusable_trainer_is_rejected_in_one_line(
    project_dir: Path, monkeypatch: pytest.MonkeyPatch, spec: str, message: str
) -> None:
    monkeypatch.chdir(project_dir)
    with pytest.raises(ConfigError) as error:
        load_trainer(spec)
    assert message in str(error.value)


@pytest.mark.parametrize(
    ("hook", "missing"), [("open_data", "data_facts, batch, build_model"), ("data_facts", "batch")]
)
def test_a_hook_that_others_rely_on_must_call_the_default(tmp_path: Path, hook: str, missing: str) -> None:
    config = tiny_config(tmp_path)
    tiny_trainer(config, type("Extends", (Trainer,), {hook: lambda self: getattr(Trainer, hook)(self)})).trajectory()
    with pytest.raises(ConfigError, match=f"is missing {missing}:"):
        tiny_trainer(config, type("Replaces", (Trainer,), {hook: lambda self: {}})).trajectory()


def test_train_rejects_an_unusable_trainer_before_creating_files(project_dir: Path) -> None:
    result = outlast("train", "--trainer", "raises:Mine", cwd=project_dir)
    assert result.returncode == 2
    assert "raises.py:3" in result.stderr and len(result.stderr.splitlines()) == 1, result.stderr
    assert not (project_dir / "runs").exists()


@pytest.mark.parametrize(("spec", "message"), [("raises:Mine", "raises.py:3"), ("dies:Mine", "exited with code 7")])
def test_launch_rejects_an_unusable_trainer_before_creating_files(project_dir: Path, spec: str, message: str) -> None:
    result = outlast("launch", f"--trainer={spec}", cwd=project_dir)
    assert result.returncode == 2
    assert message in result.stderr and len(result.stderr.splitlines()) == 1, result.stderr
    assert not (project_dir / "runs").exists()


def test_launch_help_rejects_a_missing_trainer_in_one_line(project_dir: Path) -> None:
    result = outlast("launch", "--job.trainer=absent:X", "--help", cwd=project_dir)
    assert result.returncode == 2
    assert "no module absent" in result.stderr and len(result.stderr.splitlines()) == 1, result.stderr


# --- The flow-matching example ---------------------------------------------------------------------


@pytest.fixture(scope="module")
def flow(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Train the example without faults, and return its run directory."""
    run_dir = tmp_path_factory.mktemp("flow") / "plain"
    result = outlast("train", *FLOW, f"--job.run_dir={run_dir}")
    assert result.returncode == 0, result.stderr
    return run_dir


@pytest.mark.full
def test_flow_matching_is_bitwise_identical_after_kills(flow: Path, tmp_path: Path) -> None:
    result = outlast(
        *("launch", *FLOW, "--run-dir", tmp_path / "run", "--groups=3"),
        *("--trainer", "examples.flow_matching:FlowTrainer", "--training.min_unit_ms=20"),
        *("--fault_tolerance.min_replica_size=3", "--chaos", "kill g1 at step 3; kill g0 at step 6"),
    )
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr
    found = audit(read_events(tmp_path / "run"))
    assert not found.broken and found.finished
    assert sorted(i.group for i in found.incidents if i.kind == "kill" and i.group is not None) == [0, 1]
    assert digest(tmp_path / "run") == digest(flow)
    assert (tmp_path / "run" / "samples.png").read_bytes() == (flow / "samples.png").read_bytes()


@pytest.mark.full
def test_flow_matching_on_groups_of_two_ranks(tmp_path: Path) -> None:
    result = outlast(
        *("launch", *FLOW, "--training.steps=3", "--run-dir", tmp_path, "--groups=2", "--ranks-per-group=2")
    )
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr
    assert not audit(read_events(tmp_path)).broken
    assert (tmp_path / "samples.png").exists()


@pytest.mark.variations
@pytest.mark.parametrize("command", ["train", "launch"])
def test_custom_settings_have_help_suggestions_and_validation(command: str) -> None:
    result = outlast(command, *FLOW, "--help")
    assert (
        result.returncode == 0 and "--flow.width" in result.stdout and "Width of the residual stream." in result.stdout
    )
    result = outlast(command, *FLOW, "--flow.widht=3")
    assert result.returncode == 2 and "did you mean --flow.width?" in result.stderr
    result = outlast(command, *FLOW, "--flow.samples=5")
    assert result.returncode == 2 and result.stderr == "outlast: [flow]: samples = 5: expected a square number\n"


@pytest.mark.full
def test_custom_settings_are_in_the_fingerprint_unless_exempt(flow: Path) -> None:
    resume_args = ["train", *FLOW, f"--job.run_dir={flow}"]
    result = outlast(*resume_args, "--flow.sampling_steps=3")
    assert result.returncode == 0 and "nothing to do" in result.stdout
    result = outlast(*resume_args, "--flow.width=32")
    assert result.returncode == 2 and "flow.width = 64, this run has 32" in result.stderr


# --- Callbacks -------------------------------------------------------------------------------------


class Hostile(Callback):
    """Modifies all the global state that it can reach."""

    def on_step(self, step: Step) -> None:
        with pytest.raises(AttributeError):
            step.loss = 0.0  # pyright: ignore[reportAttributeAccessIssue]
        torch.manual_seed(step.step)
        torch.randn(3)
        torch.set_grad_enabled(False)
        torch.set_default_dtype(torch.float64)
        torch.set_default_device("meta")
        random.seed(1)
        (self.run_dir / "observed").open("a").write(f"{step.step}\n")


class Broken(Callback):
    """Raises at its second step."""

    def on_step(self, step: Step) -> None:
        if step.step == 2:
            raise ValueError("not\nmine")
        assert step.step == 1, "the callback should have been disabled"


@pytest.mark.full
def test_a_callback_cannot_affect_training(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    baseline = tiny_config(tmp_path / "quiet")
    trained(baseline)
    before = torch.get_rng_state()
    config = tiny_config(tmp_path / "observed", job={"callbacks": (f"{__name__}:Broken", f"{__name__}:Hostile")})
    trained(config)
    assert digests_of(config) == digests_of(baseline)
    assert (tmp_path / "observed" / "observed").read_text().split() == ["1", "2", "3", "4", "5", "6"]
    assert torch.equal(torch.get_rng_state(), before)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "was disabled" in line]
    assert len(warnings) == 1 and "Broken" in warnings[0] and "ValueError: not mine" in warnings[0]


def test_callbacks_are_a_list_in_toml_and_flags(tmp_path: Path) -> None:
    config = load_config(None, ["--job.callbacks=a:A,b:B"])
    assert config.job.callbacks == ("a:A", "b:B")
    (tmp_path / "run.toml").write_text(to_toml(config))
    assert load_config(tmp_path / "run.toml") == config
    assert load_config(None, []).job.callbacks == ()
    (tmp_path / "bad.toml").write_text("[job]\ncallbacks = [1]\n")
    with pytest.raises(ConfigError, match="list of strings"):
        load_config(tmp_path / "bad.toml")


@pytest.mark.parametrize("command", ["train", "launch"])
def test_a_class_that_is_not_a_callback_is_rejected_before_the_run_starts(project_dir: Path, command: str) -> None:
    result = outlast(command, "--job.callbacks=fine:Fine", cwd=project_dir)
    assert result.returncode == 2 and "isn't a subclass of outlast.trainer.callbacks.Callback" in result.stderr
    assert not (project_dir / "runs").exists()


# --- Evaluation ------------------------------------------------------------------------------------


class Evaluated(Trainer):
    """Evaluates the loss on one batch, and reseeds the global RNG."""

    def evaluate(self) -> dict[str, float]:
        assert not self.model.training and not torch.is_grad_enabled()
        torch.manual_seed(self.step)
        loss, tokens = self.loss(self.batch(range(2)).to(self.device))
        return {"loss": float(loss) / tokens, "odd": math.inf}


class Listener(Callback):
    """Appends each evaluation to a file."""

    def on_evaluation(self, evaluation: Evaluation) -> None:
        with pytest.raises(TypeError):
            evaluation.values["loss"] = 0.0  # pyright: ignore[reportIndexIssue]
        (self.run_dir / "observed").open("a").write(f"{evaluation.step} {evaluation.values['loss']:.4f}\n")


@pytest.mark.full
def test_an_evaluation_is_reported_and_does_not_affect_training(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    baseline = tiny_config(tmp_path / "quiet")
    trained(baseline)
    config = tiny_config(
        tmp_path / "observed",
        job={"callbacks": (f"{__name__}:Listener",)},
        metrics={"evaluate_every": 4, "log_freq": 1000},
    )
    before = torch.get_rng_state()
    trainer = trained(config, Evaluated)
    assert torch.equal(torch.get_rng_state(), before) and trainer.model.training
    assert digests_of(config) == digests_of(baseline)
    found = events_of(config, "evaluation")
    assert [e["step"] for e in found] == [4, 6], "every 4 steps and at the end"
    assert all(e["values"]["odd"] is None and e["values"]["loss"] > 0 for e in found)
    assert "step 4: evaluation: loss " in capsys.readouterr().out
    expected = [f"{e['step']} {e['values']['loss']:.4f}" for e in found]
    assert (tmp_path / "observed" / "observed").read_text().splitlines() == expected
    assert not events_of(baseline, "evaluation"), "the built-in trainer has no evaluation"


# --- docs/extending.md -----------------------------------------------------------------------------

FILES = sorted(path for path in (ROOT / "examples" / "extending").glob("*.py") if path.name != "__init__.py")


def test_the_docs_name_every_example_file_and_quote_its_lines() -> None:
    text = (ROOT / "docs" / "extending.md").read_text()
    assert not [path.name for path in FILES if f"{path.name}`" not in text]
    shown = re.findall(r"`(examples/\S+)`:\n\n```python\n(.*?)```\n", text, re.DOTALL)
    assert len(shown) == text.count("```python")
    for name, code in shown:
        remaining = iter((ROOT / name).read_text().splitlines())
        assert all(line in remaining for line in code.splitlines()), name


@pytest.mark.variations
@pytest.mark.parametrize(
    "spec",
    [
        "model:RecurrentTrainer",
        "trainer:SmoothTrainer",
        "dataset:CountingTrainer",
        "section:NoiseTrainer",
        "optimizer:NesterovTrainer",
    ],
)
def test_documented_trainers_resume_bitwise_identically(tmp_path: Path, spec: str) -> None:
    spec = f"examples.extending.{spec}"
    cls = load_trainer(spec)
    flags = ["--job.callbacks=examples.extending.callback:Table"]
    flags += ["--metrics.backends=examples.extending.backend:Prometheus"]

    def config(name: str, steps: int) -> Config:
        (tmp_path / "tiny.toml").write_text(to_toml(tiny_config(tmp_path / name)))
        return load_config(
            tmp_path / "tiny.toml",
            [f"--job.trainer={spec}", *flags, f"--training.steps={steps}"],
            cls=config_class(cls),
        )

    uninterrupted = trained(config("uninterrupted", 6), cls)
    assert len((uninterrupted.run_dir / "steps.csv").read_text().splitlines()) == 6
    assert "outlast_step 6\n" in (uninterrupted.run_dir / "outlast.prom").read_text()
    assert (uninterrupted.run_dir / "evaluations.csv").exists() == (cls.evaluate is not Trainer.evaluate)
    interrupted = tiny_trainer(config("interrupted", 6), cls)
    interrupted.begin()
    for _ in range(3):
        interrupted.train_step()
    interrupted.finish()
    assert trained(config("interrupted", 6), cls).digest() == uninterrupted.digest()
