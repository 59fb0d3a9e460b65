"""Tests that a checkpoint either restores the state bitwise or is rejected, under kills and disk failures."""

import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from cases import in_release
from forked import Forked
from tiny_runs import events_of, tiny_config, tiny_trainer

from outlast.config import to_toml
from outlast.core.checkpoint import writer as write
from outlast.core.checkpoint.writer import write_checkpoint_files
from outlast.core.run_dir import checkpoint_files
from outlast.trainer.launching.worker import run_rank
from outlast.utils.files import atomic_fs
from tests.unit.core.checkpoint.test_checkpoint import Signalled
from tests.unit.core.checkpoint.test_checkpoint import handlers as handlers


def test_unwritable_stdout_does_not_stop_training(tmp_path: Path):
    config = tiny_config(tmp_path / "run")
    (tmp_path / "in.toml").write_text(to_toml(config))
    args = ["-m", "outlast.cli", "train", "--config", "in.toml"]
    assert Forked(args, Path("/dev/full"), None, os.environ, tmp_path).wait(60.0) == 0
    assert checkpoint_files.newest_step(config.job.run_dir) == 6


@pytest.mark.usefixtures("handlers")
@pytest.mark.parametrize(("grace_s", "code"), [(30.0, 143), (0.0, 3)])
@pytest.mark.timing
def test_stop_saves_within_the_grace_period_or_reports_the_loss(
    tmp_path: Path, capfd: Any, monkeypatch: pytest.MonkeyPatch, grace_s: float, code: int
):
    saving = {"interval": 100, "async_mode": "async", "stop_grace_s": grace_s}
    config = tiny_config(tmp_path, checkpoint=saving, job={"trainer": f"{Signalled.__module__}:Signalled"})
    if code == 3:  # the write outlasts the grace period
        monkeypatch.setattr(write, write_checkpoint_files.__name__, lambda *_: time.sleep(10.0))
    assert run_rank(config, "stopped") == code
    output, (end,) = capfd.readouterr().err, events_of(config, "exit")
    assert end["step"] == 2, "the current step is finished"
    if code == 143:
        assert (checkpoint_files.newest_step(tmp_path), output) == (2, "")
    else:
        assert output.endswith("couldn't be saved before exiting: restart to resume from the beginning\n")


@pytest.mark.parametrize("dies", [True, *in_release(False)])
def test_another_group_writes_the_final_checkpoint_only_if_the_writer_dies(tmp_path: Path, dies: bool):
    trainer = tiny_trainer(tiny_config(tmp_path))
    trainer._outlast_engine.step = 3
    begun = threading.Event()

    def other() -> None:
        with atomic_fs.staging_dir(checkpoint_files.checkpoint_path(tmp_path, 3)):
            begun.set()
            time.sleep(1.0)
            if not dies:
                checkpoint_files.checkpoint_path(tmp_path, 3).mkdir()

    writer = threading.Thread(target=other)
    writer.start()
    begun.wait()
    trainer._outlast_engine.coordinator.is_leader = not dies
    trainer._outlast_engine.finish(mark_done=False)
    assert not writer.is_alive() or checkpoint_files.checkpoint_steps(tmp_path) == [3]
    writer.join()
    assert [e["step"] for e in events_of(trainer.config, "checkpoint")] == [3] * dies
    assert bool(checkpoint_files.find_corruption(tmp_path, 3)) is not dies
