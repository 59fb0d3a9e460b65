"""User extensions: custom trainers, config sections, callbacks and evaluations, all unaware of fault tolerance."""

from pathlib import Path

import pytest
from forked import outlast

from tests.unit.trainer.test_extending import project_dir as project_dir

FLOW = ["--config", "examples/flow_matching/config.toml", "--metrics.digest_every=10", "--training.steps=20"]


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


@pytest.mark.parametrize("command", ["train", "launch"])
def test_a_class_that_is_not_a_callback_is_rejected_before_the_run_starts(project_dir: Path, command: str) -> None:
    result = outlast(command, "--job.callbacks=fine:Fine", cwd=project_dir)
    assert result.returncode == 2 and "isn't a subclass of outlast.trainer.callbacks.Callback" in result.stderr
    assert not (project_dir / "runs").exists()
