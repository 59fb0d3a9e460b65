"""A launch that finds its run training on a host which it can't join."""

import os
import signal
from pathlib import Path

import pytest
from endings import command, ended, start
from holds import StepLimit
from runs import Shell, eventually

from outlast.core.store.checkpoint_store import CheckpointStore

ALONE = "--data-parallel 1"
POOL = f"{ALONE} --with-others --fault_tolerance.interface=lo"
DILOCO = f"{ALONE} --fault_tolerance.semi_sync_method=diloco --fault_tolerance.sync_steps=2"


def start_first(directory: Path, flags: str) -> tuple[Shell, StepLimit]:
    """Start a launch that is held after step 10 of 12."""
    limit, store = StepLimit(directory / "limit", 10), CheckpointStore(str(directory / "store"))
    first = start(directory / "a", flags, **limit.env)
    eventually(lambda: 8 in store.valid_steps(), "the first host uploads a checkpoint")
    return first, limit


def start_waiting(directory: Path, flags: str) -> Shell:
    """Start a launch that may repeat step 9 before it waits. Its report spells the same learning rate differently."""
    second = start(directory / "b", flags, OUTLAST_TOKEN="secret", WAIT_AT=9, LR="1e-2")
    eventually(lambda: "outlast launch: g0: " in second.output(), "the second host ends its group")
    assert "this host waits" in second.output()
    return second


def audit(directory: Path) -> None:
    assert (directory / "store/outputs/report-9.txt").read_text() == "lr None"
    assert "crash" not in ended(command(directory / "laptop", f"outlast audit {directory / 'store'}"))


def test_a_waiting_launch_continues_a_stopped_run(tmp_path: Path) -> None:
    first, _ = start_first(tmp_path, ALONE)
    assert "this host waits" not in ended(start(tmp_path / "another-run", LR=0.5), 2)
    second = start_waiting(tmp_path, POOL)
    eventually(lambda: "can't join this one" in first.output(), "the first host notices the second")
    os.kill(first.pid, signal.SIGTERM)
    ended(first, 143)
    output = ended(second)
    assert "resumed from step 10" in output and "0 restarts" in output
    audit(tmp_path)
    ended(start(tmp_path / "undisturbed", has_store=False))
    assert (tmp_path / "store/outputs/model.pt").read_bytes() == (tmp_path / "undisturbed/model.pt").read_bytes()


@pytest.mark.parametrize("flags", [ALONE, DILOCO], ids=["synchronous", "diloco"])
def test_a_waiting_launch_keeps_the_result_of_a_finished_run(tmp_path: Path, flags: str) -> None:
    first, limit = start_first(tmp_path, flags)
    second = start_waiting(tmp_path, flags)
    limit.release()
    ended(first)
    assert "resumed from step 12" in ended(second)
    audit(tmp_path)
    assert (tmp_path / "store/outputs/model.pt").read_bytes() == (tmp_path / "a/model.pt").read_bytes()


def test_a_waiting_launch_that_is_stopped_stores_nothing(tmp_path: Path) -> None:
    first, limit = start_first(tmp_path, ALONE)
    second = start_waiting(tmp_path, ALONE)
    os.kill(second.pid, signal.SIGTERM)
    assert "copied" not in ended(second, 143)
    assert 9 not in CheckpointStore(str(tmp_path / "store")).valid_steps()
    limit.release()
    ended(first)
    audit(tmp_path)
