"""Tests that a checkpoint either restores the state bitwise or is rejected, under kills and disk failures."""

import os
import random
import signal
import sys
import threading
import time
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from cases import in_full
from forked import Forked
from runs import tiny_disk
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained

from outlast.audit import audit
from outlast.config import to_toml
from outlast.core.checkpoint import state_dict
from outlast.core.checkpoint import writer as write
from outlast.core.events import EventTail, read_events
from outlast.core.run_dir import checkpoint_files
from outlast.trainer import Trainer
from outlast.trainer.config import Config, load_config
from outlast.trainer.launching.worker import run_rank
from outlast.utils.files import atomic_fs
from tests.unit.core.checkpoint.test_checkpoint import FILES, flip, make_state, save, stop_after
from tests.unit.core.checkpoint.test_checkpoint import handlers as handlers
from tests.unit.core.checkpoint.test_checkpoint import reference_digests as reference_digests

# --- Stop and resume -------------------------------------------------------------------------------


def wait_for_commit(config: Config, step: int, life: str = "") -> None:
    """Wait until a run, or the given incarnation of it, has committed a step."""
    tail, until = EventTail(config.job.run_dir), time.monotonic() + 60
    while not any(e["kind"] == "commit" and e["step"] >= step and life in e["life"] for e in tail.read()):
        assert time.monotonic() < until
        time.sleep(0.01)


def die_after(config: Config, step: int, life: str) -> None:
    """SIGKILL this process after a step. An outside observer might react only after the run has finished."""
    wait_for_commit(config, step, life)
    os.kill(os.getpid(), signal.SIGKILL)


def test_killed_and_resumed_run_matches_the_uninterrupted_run(tmp_path: Path, reference_digests: dict[int, str]):
    """The kill can land anywhere; steps committed after the newest checkpoint are recomputed identically."""
    slow = tiny_config(tmp_path, training={"min_unit_ms": 30.0})
    for step in (1, 3, 4):
        pid = os.fork()
        if not pid:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
            threading.Thread(target=die_after, args=(slow, step, f"life{step}"), daemon=True).start()
            os._exit(run_rank(slow, f"life{step}"))
        assert os.waitpid(pid, 0)[1] == signal.SIGKILL
    config = tiny_config(tmp_path)  # min_unit_ms doesn't affect the weights
    trained(config)
    assert digests_of(config) == reference_digests
    assert len(events_of(config, "start")) == 4


def test_the_command_finishes_its_step_when_asked_to_stop(tmp_path: Path, reference_digests: dict[int, str]):
    config = tiny_config(tmp_path / "run", checkpoint={"interval": 100}, training={"min_unit_ms": 400.0})
    (tmp_path / "in.toml").write_text(to_toml(config))
    args, out, err = ["-m", "outlast.cli", "train", "--config", "in.toml"], tmp_path / "out", tmp_path / "err"
    process = Forked(args, out, err, os.environ, tmp_path)
    wait_for_commit(config, 1)
    os.kill(process.pid, signal.SIGTERM)
    assert (process.wait(60.0), err.read_text()) == (143, "")
    assert "stopping after this step" in out.read_text()
    (end,) = events_of(config, "exit")
    step = checkpoint_files.newest_step(config.job.run_dir)
    assert (end["code"], end["step"]) == (143, step)
    assert step in range(1, 6)
    trained(tiny_config(tmp_path / "run"))
    assert digests_of(config) == reference_digests


@pytest.mark.usefixtures("handlers")
def test_setting_changes_must_be_allowed_and_are_recorded(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    """Changes the learning rate mid-run, past the newest checkpoint, then extends the finished run."""
    first = tiny_trainer(tiny_config(tmp_path))
    first.begin()
    for _ in range(5):  # the newest checkpoint is from step 4
        first.train_step()

    slower = {"optimizer": {"lr": 1e-3}}
    assert run_rank(tiny_config(tmp_path, **slower), "refused") == 2
    assert "optimizer.lr = 0.003, this run has 0.001" in (output := capsys.readouterr().err)
    assert output.endswith("--allow-change optimizer.lr\n")
    assert run_rank(tiny_config(tmp_path, checkpoint={"allow_change": ("optimizer.lr",)}, **slower), "slower") == 0

    longer = {**slower, "training": {"steps": 8}}
    assert run_rank(tiny_config(tmp_path, **longer), "refused2") == 2
    assert "training.steps = 6, this run has 8" in capsys.readouterr().err
    allowed = {"allow_change": ("training.steps",)}
    assert run_rank(tiny_config(tmp_path, checkpoint=allowed, **longer), "longer") == 0

    changes = [[4, "optimizer.lr", 3e-3, 1e-3], [6, "training.steps", 6, 8]]
    assert state_dict.SavedCheckpoint.read(tmp_path, 8).meta["changes"] == changes
    verdict = audit(read_events(tmp_path))
    assert (verdict.broken, verdict.finished, verdict.committed_steps) == ((), True, 8)
    assert [note for note in verdict.notes if "deliberately changed" in note] == [
        "after step 4 the run continued with deliberately changed settings: optimizer.lr from 0.003 to 0.001",
        "after step 6 the run continued with deliberately changed settings: training.steps from 6 to 8",
    ]
    kept = load_config(tmp_path / "config.toml")
    assert (kept.training.steps, kept.optimizer.lr, kept.checkpoint.allow_change) == (8, 1e-3, ())
    assert run_rank(tiny_config(tmp_path, **longer), "again") == 0, "nothing is left to do"

    longest = {**slower, "training": {"steps": 12}}
    interrupted = tiny_trainer(tiny_config(tmp_path, checkpoint=allowed, **longest))
    interrupted.begin()
    for _ in range(2):
        interrupted.train_step()
    assert checkpoint_files.newest_step(tmp_path) == 10
    assert run_rank(tiny_config(tmp_path, **longest), "resumed") == 0, "the checkpoint already has the change"
    assert checkpoint_files.newest_step(tmp_path) == 12


# --- Damage ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", FILES)
def test_damaged_checkpoint_is_skipped_and_reported(tmp_path: Path, reference_digests: dict[int, str], name: str):
    config = tiny_config(tmp_path)
    stop_after(config, 4)
    file = checkpoint_files.checkpoint_path(tmp_path, 4) / name
    flip(file, file.stat().st_size // 2, 3)
    trained(config)
    (skipped,) = [e for e in events_of(config, "checkpoint") if e["action"] == "skip"]
    assert skipped["step"] == 4 and (name in skipped["why"] or str(file.parent) in skipped["why"])
    assert [e["step"] for e in events_of(config, "checkpoint") if e["action"] == "load"] == [2]
    assert digests_of(config) == reference_digests
    assert not checkpoint_files.find_corruption(tmp_path, 4)  # rewritten


@pytest.mark.parametrize("moment", ["file_sha256", "_check_layout"])
def test_checkpoint_pruned_while_being_read_falls_back_to_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str
):
    """A rejoining group may read a checkpoint that the running groups are removing."""
    config = tiny_config(tmp_path)
    stop_after(config, 4)
    where: Any = checkpoint_files if moment == "file_sha256" else state_dict
    original_function = getattr(where, moment)

    def others_prune(*args: Any) -> Any:
        done = original_function(*args)
        if checkpoint_files.checkpoint_path(tmp_path, 4).exists():
            atomic_fs.remove(checkpoint_files.checkpoint_path(tmp_path, 4))
        return done

    monkeypatch.setattr(where, moment, others_prune)
    trainer = tiny_trainer(config)
    trainer.begin()
    assert trainer.step == 2
    assert not [e for e in events_of(config, "checkpoint") if e["action"] == "skip"], "nothing was damaged"


# --- Killed writers --------------------------------------------------------------------------------


def save_and_die(directory: Path, step: int, at_line: int) -> int:
    """Fork a child that saves and kills itself before executing line number `at_line`, and return its pid."""
    pid = os.fork()
    if pid:
        os.waitpid(pid, 0)
        return pid
    left = at_line

    def trace(frame: FrameType, event: str, arg: Any) -> Any:
        nonlocal left
        if frame.f_code.co_filename not in (checkpoint_files.__file__, write.__file__, atomic_fs.__file__):
            return None
        left -= event == "line"
        if left <= 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace

    try:
        sys.settrace(trace)
        save(directory, step, make_state(step), {"step": step}, keep=1)
    finally:
        os._exit(0)


def test_writer_killed_at_any_line_leaves_an_intact_checkpoint(tmp_path: Path):
    """The old checkpoint stays until the new one is complete, and leftovers are eventually removed."""
    taken: set[int] = set()
    for i, at_line in enumerate([*range(1, 130, 6), 10**6]):
        directory = tmp_path / str(i)
        save(directory, 2, make_state(2), {"step": 2}, keep=1)
        save_and_die(directory, 4, at_line)
        newest = state_dict.newest(directory)
        assert newest is not None
        assert state_dict.digest(newest.tensors()) == state_dict.digest(make_state(newest.step))
        taken.add(newest.step)
        # a partial checkpoint never has a final name
        assert checkpoint_files.checkpoint_steps(directory)[0] == newest.step
        save(directory, 6, make_state(6), {"step": 6}, keep=1)
        assert [p.name for p in checkpoint_files.checkpoints_dir(directory).iterdir()] == ["step-00000006"]
    assert taken == {2, 4}


def test_final_evaluation_is_visible_as_a_write_in_progress(tmp_path: Path):
    """Otherwise the other groups would write the final checkpoint without the evaluation, and exit."""

    class ObservingTrainer(Trainer):
        def evaluate(self) -> dict[str, float]:
            return {"at work": atomic_fs.writer_progress(checkpoint_files.checkpoints_dir(tmp_path))}

    config = tiny_config(tmp_path)
    trained(config, ObservingTrainer)
    (last,) = events_of(config, "evaluation")
    assert (last["step"], last["values"]) == (6, {"at work": 1})
    assert len(list(checkpoint_files.checkpoints_dir(tmp_path).iterdir())) == 3, "no staging directory remains"


# --- Asynchronous checkpoints ----------------------------------------------------------------------


def test_async_checkpoint_holds_the_state_of_its_step(tmp_path: Path, reference_digests: dict[int, str]):
    """Later steps modify the weights in place while the checkpoint is being written."""
    config = tiny_config(tmp_path, checkpoint={"interval": 1, "async_mode": "async"})
    trained(config)
    assert digests_of(config) == reference_digests
    steps = checkpoint_files.checkpoint_steps(tmp_path)
    assert steps[0] == 6 and len(steps) > 1
    for step in steps:
        saved = state_dict.SavedCheckpoint.read(tmp_path, step)
        assert (state_dict.digest(saved.tensors()), saved.meta["step"]) == (reference_digests[step], step)


@pytest.mark.parametrize("kills", [6, *in_full(40)])
def test_kills_at_random_moments_of_checkpointing(tmp_path: Path, kills: int):
    """A run that checkpoints every step and is killed repeatedly always resumes from an intact checkpoint."""
    slow = {"steps": 10_000, "min_unit_ms": 1.0}
    config = tiny_config(tmp_path, training=slow, checkpoint={"interval": 1, "keep_latest_k": 2, "async_mode": "async"})
    moments, before = random.Random(8), 0
    for life in range(kills):
        pid = os.fork()
        if not pid:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
            os._exit(run_rank(config, f"life{life}"))
        until = time.monotonic() + 60
        while (checkpoint_files.checkpoint_steps(tmp_path) or [0])[0] <= before:
            assert time.monotonic() < until
            time.sleep(0.002)
        time.sleep(moments.random() * 0.05)
        os.kill(pid, signal.SIGKILL)
        assert os.waitpid(pid, 0)[1] == signal.SIGKILL
        steps = checkpoint_files.checkpoint_steps(tmp_path)
        assert not any(checkpoint_files.find_corruption(tmp_path, step) for step in steps), (
            "every visible checkpoint is intact"
        )
        assert steps[0] > before
        before = steps[0]
    assert [e["step"] for e in events_of(config, "checkpoint") if e["action"] == "load"] == [
        e["step"] for e in events_of(config, "start")[1:]
    ]
    digests_of(config)  # asserts that recomputed steps are bitwise identical
    trainer = tiny_trainer(config)
    trainer.begin()
    assert trainer.step == before
    trainer.train_step()
    trainer.finish()
    names = sorted(p.name for p in checkpoint_files.checkpoints_dir(tmp_path).iterdir())
    assert names == [f"step-{step:08d}" for step in (before, before + 1)], "leftovers of killed writers are removed"


# --- Retention -------------------------------------------------------------------------------------


@pytest.mark.parametrize(("keep", "left"), [(1, [6]), (2, [6, 5]), (0, [6, 5, 4, 3, 2, 1])])
def test_newest_checkpoints_are_kept(tmp_path: Path, keep: int, left: list[int]):
    trained(tiny_config(tmp_path, checkpoint={"interval": 1, "keep_latest_k": keep}))
    assert checkpoint_files.checkpoint_steps(tmp_path) == left
    assert all(not checkpoint_files.find_corruption(tmp_path, step) for step in left)


def test_older_checkpoints_are_removed_when_the_disk_is_full(tmp_path: Path):
    with tiny_disk(tmp_path / "disk", "1600k") as disk:  # a checkpoint takes 488 KB
        config = tiny_config(disk / "run", checkpoint={"interval": 2, "keep_latest_k": 3}, training={"steps": 12})
        trained(config)
        output = [e["why"] for e in events_of(config, "checkpoint") if e["action"] == "fail"]
        assert output and all("older checkpoints were removed to free disk space" in why for why in output)
        assert checkpoint_files.newest_step(config.job.run_dir) == 12
