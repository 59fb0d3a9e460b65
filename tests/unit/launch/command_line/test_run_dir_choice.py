"""The directory of a launch that has neither `--run-dir` nor a store."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from launch_options import read_script_options
from remote_stores import write_checkpoint

from outlast.core.events import EventLog
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.command_line.run_dir_choice import COMMAND_FILE, choose_run_dir

ALLOW = "--allow-change=steps"


@pytest.fixture(autouse=True)
def own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def choose(arguments: str, *flags: str, script: str = "train.py") -> Path:
    return choose_run_dir(read_script_options(flags), script, " ".join([script, *flags, arguments]))


def record_launch(run_dir: Path, code: int | None) -> Path:
    """Leave a checkpoint and the events of a launch that has exited with a code, or was killed."""
    if not checkpoint_files.checkpoint_steps(run_dir):
        write_checkpoint(run_dir, 7)
    number = len([*run_dir.glob("events/*")])
    with closing(EventLog(run_dir, f"launch.{number}")) as events:
        events.emit("launch", t=number)
        if code is not None:
            events.emit("end", code=code, reason="")
    return run_dir


@pytest.mark.parametrize("code", [EXIT_STOPPED, EXIT_FAILED, None])
def test_the_same_command_continues_an_unfinished_run(code: int | None) -> None:
    first = record_launch(choose("--lr 1"), code)
    checkpoint_files.mark_done(first, step=7)  # a further training or the rest of the script may remain
    assert choose("--lr 1") == first
    assert first not in (choose("--lr 2"), choose("--lr 1", "--groups=2"), choose("--lr 1", script="other.py"))


def test_a_finished_run_is_repeated_even_after_a_rejected_change() -> None:
    first = record_launch(record_launch(choose(""), EXIT_STOPPED), EXIT_OK)
    assert choose("") != first
    record_launch(first, EXIT_REFUSED)
    assert choose("") != first


def test_an_allowed_change_continues_the_newest_run_of_the_script() -> None:
    older = record_launch(choose("--lr 1"), EXIT_STOPPED)
    newer = record_launch(choose("--lr 2"), EXIT_OK)
    other = record_launch(choose("", script="other.py"), EXIT_STOPPED)
    for time_s, run_dir in enumerate((older, newer, other)):
        os.utime(run_dir / COMMAND_FILE, (time_s, time_s))
    assert choose("--lr 2 --epochs 9", ALLOW) == newer
    assert choose("--lr 1") == older
    assert choose("--lr 2 --epochs 9", ALLOW) == newer, "the command has a run, although another is newer"
