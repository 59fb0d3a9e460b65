"""User extensions: custom trainers, config sections, callbacks and evaluations, all unaware of fault tolerance."""

import re
from pathlib import Path

import pytest
from cases import in_full
from manual import page_text
from paths import ROOT
from tiny_runs import tiny_config, tiny_trainer, trained

from outlast.config import to_toml
from outlast.errors import ConfigError
from outlast.trainer import Trainer
from outlast.trainer.config import Config, load_config
from outlast.trainer.launching.loader import config_class, load_trainer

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
    tiny_trainer(
        config, type("Extends", (Trainer,), {hook: lambda self: getattr(Trainer, hook)(self)})
    )._outlast_engine.fingerprint()
    with pytest.raises(ConfigError, match=f"is missing {missing}:"):
        tiny_trainer(config, type("Replaces", (Trainer,), {hook: lambda self: {}}))._outlast_engine.fingerprint()


def test_callbacks_are_a_list_in_toml_and_flags(tmp_path: Path) -> None:
    config = load_config(None, ["--job.callbacks=a:A,b:B"])
    assert config.job.callbacks == ("a:A", "b:B")
    (tmp_path / "run.toml").write_text(to_toml(config))
    assert load_config(tmp_path / "run.toml") == config
    assert load_config(None, []).job.callbacks == ()
    (tmp_path / "bad.toml").write_text("[job]\ncallbacks = [1]\n")
    with pytest.raises(ConfigError, match="list of strings"):
        load_config(tmp_path / "bad.toml")


FILES = sorted(path for path in (ROOT / "examples" / "extending").glob("*.py") if path.name != "__init__.py")


def test_the_docs_name_every_example_file_and_quote_its_lines() -> None:
    text = page_text("frameworks")
    assert not [path.name for path in FILES if f"{path.name}`" not in text]
    shown = re.findall(r"`(examples/\S+)`:\n\n```python\n(.*?)```\n", text, re.DOTALL)
    assert len(shown) == text.count("```python")
    for name, code in shown:
        remaining = iter((ROOT / name).read_text().splitlines())
        assert all(line in remaining for line in code.splitlines()), name


@pytest.mark.parametrize(
    "spec",
    [
        "model:RecurrentTrainer",
        *in_full(
            "trainer:SmoothTrainer", "dataset:CountingTrainer", "section:NoiseTrainer", "optimizer:NesterovTrainer"
        ),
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
    assert trained(config("interrupted", 6), cls)._outlast_engine.digest() == uninterrupted._outlast_engine.digest()
