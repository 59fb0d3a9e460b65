"""Rollbacks: a corrupt state is never checkpointed, and `checkpoint.load_step` resumes from an earlier step."""

import os
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from cases import in_full
from holds import Hold
from runs import TrainerLaunch, eventually, reference
from tiny_runs import digests_of, events_of, tiny_config, trained

from outlast.audit import audit
from outlast.core.checkpoint import state_dict
from outlast.core.checkpoint.sync import store_sync
from outlast.core.events import last_commit, read_events, rollback_log
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.errors import UserError
from outlast.trainer.launching.worker import run_rank
from tests.system.faults.test_rollback import (
    UNUSED,
    USED,
    assert_clean,
    digest_of,
    from_step,
    launch_with_flip,
    stop_at,
)

# --- A flipped bit ---------------------------------------------------------------------------------


@pytest.mark.parametrize("stopped", ["g*", *in_full("g0", "g1")])
def test_a_flipped_bit_is_not_checkpointed_at_a_stop(tmp_path: Path, stopped: str):
    run = launch_with_flip(tmp_path, f"0 24 {UNUSED} {stopped}", 2, training__min_unit_ms=30)
    assert_clean(run, 20)
    assert max(e["step"] for e in run.events("commit") if e["t"] < run.events("undo")[0]["t"]) < 30


def test_a_machine_that_keeps_diverging_does_not_stall_the_run(tmp_path: Path):
    run = launch_with_flip(
        tmp_path, f"1 24 {USED} always", 3, fault_tolerance__min_replica_size=2, training__min_unit_ms=30
    )
    assert_clean(run, 20, 0)  # the second time, all of its work is recomputed
    assert "diverged from its peers twice" in run.output()


def test_a_rollback_reaches_the_store(tmp_path: Path):
    """A new host must not resume from a step that a faulty host contributed to, even if the run directory is lost."""
    rules = {"store": str(tmp_path / "store")}
    first = trained(tiny_config(tmp_path / "first", checkpoint=rules))
    first._outlast_engine.checkpoints.record_rollback(rollback_log.Rollback("faulty host", 3, 1.0))
    assert checkpoint_files.checkpoint_steps(tmp_path / "first") == CheckpointStore(rules["store"]).valid_steps() == [2]
    second = tiny_config(tmp_path / "second", checkpoint=rules)
    trained(second)
    assert [e["step"] for e in events_of(second, "start")] == [2]
    assert CheckpointStore(rules["store"]).valid_steps() == [6, 4, 2], "a plain run's later checkpoints are valid again"


# --- checkpoint.load_step --------------------------------------------------------------------------


def weights_of(run_dir: Path) -> str:
    saved = state_dict.newest(run_dir)
    assert saved and saved.step == 6
    return digest_of(saved)


@pytest.fixture(scope="module")
def branched(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The final digest of a run that stopped at step 2 and continued at a lower learning rate."""
    run_dir = tmp_path_factory.mktemp("branched")
    stop_at(tiny_config(run_dir), 2)
    trained(from_step(run_dir, -1))
    return weights_of(run_dir)


def test_load_step_retrains_the_end_of_a_finished_run_and_keeps_the_old_checkpoints(tmp_path: Path, branched: str):
    trained(tiny_config(tmp_path))
    before = weights_of(tmp_path)
    stop_at(from_step(tmp_path, 2), 3)
    assert checkpoint_files.checkpoint_steps(tmp_path) == [3, 2] and not checkpoint_files.done_marker(tmp_path)
    (archive,) = (tmp_path / "rolled-back").iterdir()
    assert weights_of(archive) == before
    config = from_step(tmp_path, 2)
    trained(config)
    assert events_of(config, "start")[-1]["step"] == 3, "repeating the command keeps its progress"
    assert weights_of(tmp_path) == branched != before
    trained(from_step(tmp_path, 2, lr=3e-3))
    assert weights_of(tmp_path) == before, "with other settings it takes effect again"
    trained(config)
    assert weights_of(tmp_path) == branched


def test_load_step_on_a_new_machine_rolls_back_the_store(tmp_path: Path, branched: str):
    store = str(tmp_path / "store")
    trained(tiny_config(tmp_path / "first", checkpoint={"store": store}))
    stop_at(from_step(tmp_path / "second", 2, store=store), 3)
    assert CheckpointStore(store).steps().keys() == {2, 3}
    (archive,) = (tmp_path / "store/rolled-back").iterdir()
    assert CheckpointStore(str(archive)).valid_steps() == [6, 4]
    third = from_step(tmp_path / "third", 2, store=store)
    trained(third)
    assert events_of(third, "start")[0]["step"] == 3 and weights_of(tmp_path / "third") == branched


def test_load_step_tells_a_failed_download_from_a_missing_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    store = str(tmp_path / "store")
    trained(tiny_config(tmp_path / "first", checkpoint={"store": store}))
    with pytest.raises(UserError, match=r"has no intact checkpoint .* \(2, 4, 6\)"):
        trained(from_step(tmp_path / "second", 3, store=store))

    trained(tiny_config(tmp_path / "third", checkpoint={"store": store}))  # downloads only the newest checkpoint
    monkeypatch.setattr(store_sync, "TRIES_S", ())
    monkeypatch.setattr(CheckpointStore, "fetch", Mock(side_effect=ConnectionResetError))
    with pytest.raises(UserError, match=r"couldn't be downloaded .* try again, .* \(4, 6\)"):
        trained(from_step(tmp_path / "third", 2, store=store))
    assert not CheckpointStore(store).rollbacks()


def test_groups_apply_load_step_once_through_kills(tmp_path: Path):
    run_dir = tmp_path / "run"
    TrainerLaunch(run_dir, 1, checkpoint__interval=10, checkpoint__keep_latest_k=0).same_bits()
    changed: dict[str, Any] = {"optimizer__lr": 1e-4, "checkpoint__allow_change": "optimizer.lr"}
    rules: dict[str, Any] = {"checkpoint__interval": 10, "checkpoint__load_step": 20}
    holds = [Hold(38, groups=2, deaths=2)]
    run = TrainerLaunch(run_dir, 2, chaos="kill all at step 36", held=True, holds=holds, **changed, **rules)
    run.wait_ready(0, 1)
    run.allow(35)
    eventually(lambda: checkpoint_files.newest_step(run_dir) == 30, "the new checkpoint of step 30")
    run.release()
    run.end_in_order()
    report = audit(read_events(run_dir))
    assert report.finished and report.broken == () and report.final_digest != reference().final_digest
    assert len(run.events("died")) > 2 and len({u.machine for u in rollback_log.read_all(run_dir)}) == 1
    assert [e["step"] for e in run.events("start")][1:] == [20, 20, 30, 30]
    assert last_commit(run_dir) == 50


# --- Checkpoints, not the done marker, decide whether a run is finished ----------------------------


@pytest.mark.parametrize("damage", ["truncated", *in_full("flipped", "deleted")])
def test_a_run_whose_last_checkpoint_is_lost_is_not_finished(tmp_path: Path, damage: str):
    config = tiny_config(tmp_path)
    trained(config)
    assert checkpoint_files.confirmed_end(tmp_path, config.checkpoint)
    (tensors,) = checkpoint_files.checkpoint_path(tmp_path, 6).glob("*.safetensors")
    data = tensors.read_bytes()
    if damage == "deleted":
        shutil.rmtree(tensors.parent)
    else:
        tensors.write_bytes(data[:-1] + (b"" if damage == "truncated" else bytes([data[-1] ^ 1])))
    assert checkpoint_files.confirmed_end(tmp_path, config.checkpoint) is None
    if not (pid := os.fork()):  # `run_rank` installs signal handlers
        os._exit(run_rank(config, "again"))
    assert os.waitpid(pid, 0)[1] == 0
    assert weights_of(tmp_path) == digests_of(config)[6]
    assert checkpoint_files.confirmed_end(tmp_path, config.checkpoint)
