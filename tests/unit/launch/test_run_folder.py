"""The launcher's use of the run directory."""

import errno
from pathlib import Path

import pytest

from outlast.core.events import EventLog
from outlast.errors import UserError
from outlast.launch.run_directory import RunDirectory
from outlast.trainer.config import load_config
from outlast.trainer.config.stored import check_stored_config


def test_settings_may_change_until_the_first_commit(tmp_path: Path) -> None:
    run_dir = RunDirectory(tmp_path)
    original, changed = (load_config(None, [f"--training.seq_len={n}"]) for n in (8, 16))
    run_dir.write_config(original)
    check_stored_config(changed, tmp_path)
    run_dir.write_config(changed)
    EventLog(tmp_path, "g0").emit("commit", step=1)
    with pytest.raises(UserError, match=r"was trained with training.seq_len = 16, this run has 8"):
        check_stored_config(original, tmp_path)
    run_dir.close()


def test_run_directory_works_without_file_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_lock(*_: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", fail_to_lock)
    monkeypatch.setattr("fcntl.lockf", fail_to_lock)
    RunDirectory(tmp_path).close()
