"""A launch that finds its run training on a host which it can't join."""

import os
import signal
from pathlib import Path

import pytest
from endings import command, ended, start
from holds import Hold, hold_env
from runs import eventually

from outlast.state.storage.checkpoint_store import CheckpointStore

POOL = "--data-parallel 1 --with-others --fault_tolerance.interface=lo"


@pytest.mark.parametrize("flags", ["--data-parallel 1", POOL], ids=["alone", "pool"])
def test_a_second_launch_waits_and_then_finishes_the_run(tmp_path: Path, flags: str) -> None:
    store = tmp_path / "store"
    first = start(tmp_path / "a", **hold_env(Hold(10, groups=2)))
    eventually(lambda: 8 in CheckpointStore(str(store)).valid_steps(), "the first host uploads a checkpoint")
    assert "this host waits" not in ended(start(tmp_path / "another-run", LR=0.5), 2)

    second = start(tmp_path / "b", flags, OUTLAST_TOKEN="secret", WAIT_AT=9, LR="1e-2")
    eventually(lambda: "this host waits" in second.output(), "the second host notices the first")
    eventually(lambda: "g0: killed" in second.output(), "its group stops")
    eventually(lambda: "can't join this one" in first.output(), "the first host notices the second")
    os.kill(first.pid, signal.SIGTERM)
    ended(first, 143)

    output = ended(second)
    assert "resumed from step 10" in output and "0 restarts" in output
    for directory in (store / "outputs", tmp_path / "b"):  # the second host has spelled the same rate differently
        assert (directory / "report-9.txt").read_text() == "lr None"
    ended(command(tmp_path / "laptop", f"outlast audit {store}"))
    ended(start(tmp_path / "undisturbed", has_store=False))
    assert (store / "outputs/model.pt").read_bytes() == (tmp_path / "undisturbed/model.pt").read_bytes()
