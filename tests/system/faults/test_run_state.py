"""Checkpoints are the source of truth for a run's settings, its best step and the ownership of its store."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tiny_runs import tiny_config, tiny_trainer

from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_identity import fork_between
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.errors import UnsavedError
from outlast.trainer.config import Config
from tests.system.faults.test_rollback import stop_at


@pytest.mark.parametrize(("warmup", "warns"), [(6, False), (24, True)])
def test_a_warm_up_longer_than_the_run_warns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], warmup: int, warns: bool
):
    tiny_trainer(tiny_config(tmp_path, lr_scheduler={"warmup_steps": warmup})).begin()
    assert ("reaches only 25% of optimizer.lr" in capsys.readouterr().out) == warns


def in_store(run_dir: Path, store: str, seed: int = 0, lr: float = 3e-3) -> Config:
    rules = {"store": store, "keep_latest_k": 1, "allow_change": ("optimizer.lr",) if lr != 3e-3 else ()}
    return tiny_config(run_dir, training={"seed": seed}, optimizer={"lr": lr}, checkpoint=rules)


def test_a_store_that_another_run_takes_over_is_not_written_to(tmp_path: Path):
    store = str(tmp_path / "store")
    first = tiny_trainer(in_store(tmp_path / "first", store))
    first.begin()
    shutil.rmtree(store)
    stop_at(in_store(tmp_path / "second", store, seed=1), 2)
    before = RemoteFS(store).files()
    while first.more():
        first.train_step()
    with pytest.raises(UnsavedError, match="belongs to another run"):
        first.finish()
    assert RemoteFS(store).files() == before and checkpoint_files.newest_step(tmp_path / "first") == 6


@given(st.lists(st.sampled_from("ab"), min_size=2, max_size=6), st.lists(st.sampled_from("ab"), min_size=2, max_size=6))
def test_checkpoints_are_of_one_run_if_all_common_steps_had_the_same_settings(one: list[str], other: list[str]):
    def metadata(rates: list[str]) -> dict[str, Any]:
        """Return the checkpoint metadata of a run that computed step n with `rates[n]`."""
        changes = [[n, "lr", rates[n], rates[n + 1]] for n in range(len(rates) - 1) if rates[n] != rates[n + 1]]
        return {"step": len(rates) - 1, "trajectory": {"lr": rates[-1]}, "changes": changes}

    same = all(a == b for a, b in zip(one, other, strict=False))
    assert (not fork_between(metadata(one), metadata(other))) == same


def test_a_fingerprint_entry_that_a_resume_dropped_is_no_fork():
    older, newer = {"step": 2, "trajectory": {"lr": 1, "ranks": 2}}, {"step": 4, "trajectory": {"lr": 1}}
    assert not fork_between(older, newer) and not fork_between(newer, older)
    assert fork_between({**older, "step": 6}, newer) == "ranks = 2 there and None here"
