"""A semi-synchronous resume is rejected if it has lost state, and only then."""

import shutil
from pathlib import Path

import pytest
import reported_steps
import torch
from forked import outlast
from reported_steps import FRONT_ENDS, STOP_STEP, seen

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

DILOCO = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=4"]
STREAMING = [*DILOCO, "--fault_tolerance.num_fragments=2", "--fault_tolerance.fragment_update_alpha=0.5"]


def launch(directory: Path, front_end: str, *flags: str, words: str = "", code: int = EXIT_OK) -> str:
    """Launch the program, and return its output."""
    directory.mkdir(exist_ok=True)
    command = "launch", reported_steps.__file__, "--run-dir=run", "--page=off", *flags, "--", front_end
    done = outlast(*command, cwd=directory, WORDS=words)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_new_host_finds_state_that_was_not_saved(tmp_path: Path, front_end: str) -> None:
    flags = "--data-parallel=1", f"--checkpoint.store={tmp_path / 'store'}", *DILOCO
    launch(tmp_path / "first", front_end, *flags, words="lose stop", code=EXIT_STOPPED)
    output = launch(tmp_path / "second", front_end, *flags, code=EXIT_REFUSED)
    assert "changed the computation" in output
    assert STOP_STEP + 1 not in seen(tmp_path / "second", 0)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_healthy_run_with_fragments_resumes_on_fewer_groups(tmp_path: Path, front_end: str) -> None:
    launch(tmp_path, front_end, "--data-parallel=2", "--fault_tolerance.min_replica_size=2", *STREAMING)
    alone = "--groups=1", "--fault_tolerance.min_replica_size=1"
    output = launch(tmp_path, front_end, "--data-parallel=2", *alone, "--checkpoint.load_step=12", *STREAMING)
    assert "verified the resume" in output and "warning:" not in output, output


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_recording_a_loss_changes_neither_weights_nor_logs(tmp_path: Path, front_end: str) -> None:
    checked, unchecked = tmp_path / "checked", tmp_path / "unchecked"
    for directory in (checked, unchecked):
        launch(directory, front_end, "--data-parallel=1", *STREAMING, words=directory.name)
        assert (directory / "run/next_losses.json").exists() == (directory == checked)
    assert seen(checked, 0) == seen(unchecked, 0)
    torch.testing.assert_close(*(torch.load(each / "weights-0.pt") for each in (checked, unchecked)), rtol=0, atol=0)


def test_a_difference_is_accepted_on_request_and_without_a_record(tmp_path: Path) -> None:
    flags = "--data-parallel=1", *DILOCO
    launch(tmp_path / "allowed", "loop", *flags, words="lose stop", code=EXIT_STOPPED)
    unrecorded = shutil.copytree(tmp_path / "allowed", tmp_path / "unrecorded")
    assert "after a resume, the loss was" in launch(tmp_path / "allowed", "loop", *flags, "--allow-change=computation")
    (unrecorded / "run/next_losses.json").unlink()
    assert "verified the resume" not in launch(unrecorded, "loop", *flags)
