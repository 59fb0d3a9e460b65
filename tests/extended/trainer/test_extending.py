"""User extensions: custom trainers, config sections, callbacks and evaluations, all unaware of fault tolerance."""

import math
import random
from pathlib import Path

import pytest
import torch
from forked import outlast
from tiny_runs import digests_of, events_of, tiny_config, trained

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.trainer import Trainer
from outlast.trainer.callbacks import Callback, Evaluation, Step
from tests.system.trainer.test_extending import FLOW


def digest(run_dir: Path) -> str:
    """Return a finished run's digest."""
    done = checkpoint_files.done_marker(run_dir)
    assert done, "it isn't finished"
    return done["digest"]


@pytest.fixture(scope="module")
def flow(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Train the example without faults, and return its run directory."""
    run_dir = tmp_path_factory.mktemp("flow") / "plain"
    result = outlast("train", *FLOW, f"--job.run_dir={run_dir}")
    assert result.returncode == 0, result.stderr
    return run_dir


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


def test_flow_matching_on_groups_of_two_ranks(tmp_path: Path) -> None:
    result = outlast(
        *("launch", *FLOW, "--training.steps=3", "--run-dir", tmp_path, "--groups=2", "--ranks-per-group=2")
    )
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr
    assert not audit(read_events(tmp_path)).broken
    assert (tmp_path / "samples.png").exists()


def test_custom_settings_are_in_the_fingerprint_unless_exempt(flow: Path) -> None:
    resume_args = ["train", *FLOW, f"--job.run_dir={flow}"]
    result = outlast(*resume_args, "--flow.sampling_steps=3")
    assert result.returncode == 0 and "nothing to do" in result.stdout
    result = outlast(*resume_args, "--flow.width=32")
    assert result.returncode == 2 and "flow.width = 64, this run has 32" in result.stderr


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
