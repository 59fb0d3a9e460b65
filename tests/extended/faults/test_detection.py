"""Failure detection: silent, hung and dead groups are detected, and slow ones aren't mistaken for them."""

from pathlib import Path
from typing import Any

import pytest
from holds import Hold
from runs import Launch, TrainerLaunch, groups_of

from tests.system.faults.test_detection import HANG_TIMING, assert_only_the_hung_group_was_restarted


@pytest.mark.timing
def test_a_hung_trainer_is_restarted_and_one_that_holds_the_gil_is_waited_for(tmp_path: Path) -> None:
    (tmp_path / "run.2.1").write_text("holds the GIL")
    (tmp_path / "run.1.9").write_text("1e6")
    overrides: dict[str, Any] = {"job__trainer": "hangs:Hangs", "training__steps": 40}
    run = TrainerLaunch(tmp_path / "run", 3, **overrides, **HANG_TIMING)
    run.same_bits(**overrides)
    first_commits = [e for e in run.events("commit") if e["step"] == 1]
    assert [groups_of(e) for e in first_commits] == [{0, 1, 2}] * 3, "the slow group was waited for"
    assert_only_the_hung_group_was_restarted(run)


def test_no_group_is_killed_when_all_stall(tmp_path: Path) -> None:
    """All groups wait, as for a shared disk. Killing them would leave no peer to heal from."""
    trajectory: dict[str, Any] = {"training__steps": 10, "script__microbatches": 1}
    stall: dict[str, Any] = {"script__stall_step": 5, "script__stall_s": 8}
    run = Launch(tmp_path / "run", 2, **trajectory, **stall, fault_tolerance__process_group_timeout_ms=5000)
    run.same_bits(**trajectory)
    assert not [e for e in run.events("died") if e["code"]]


@pytest.mark.timing
def test_the_first_batch_of_a_new_size_may_be_slow(tmp_path: Path) -> None:
    """The last validation microbatch is smaller, and goes to g1 once g2 has left."""
    overrides: dict[str, Any] = {
        "job__trainer": "hangs:Compiles",
        "training__steps": 30,
        "training__local_batch_size": 2,
    }
    overrides |= {"training__global_batch_size": 12, "training__min_unit_ms": 50}
    overrides |= {"validation__enable": "true", "validation__interval": 1, "validation__samples": 11}
    run = TrainerLaunch(
        tmp_path / "run", 3, "leave g2 at step 5", **overrides, fault_tolerance__process_group_timeout_ms=3000
    )
    run.end_in_order()
    assert [e["group"] for e in run.events("died") if e["code"]] == [2], "only the group that left exited"


@pytest.mark.timing  # the others must commit within the 5 s of the evaluation
def test_other_groups_do_not_wait_for_a_long_evaluation(tmp_path: Path) -> None:
    overrides: dict[str, Any] = {"job__trainer": "hangs:Evaluates", "training__steps": 12, "metrics__evaluate_every": 5}
    holds = [Hold(4, groups=3), Hold(9, groups=3)]
    run = TrainerLaunch(tmp_path / "run", 3, holds=holds, **overrides, fault_tolerance__join_timeout_ms=1000)
    run.same_bits(**overrides)
    events = run.events()
    (long,) = (e for e in events if e["kind"] == "evaluation" and e["seconds"] > 4)
    name = f"g{long['group']}:{long['life']}"
    meanwhile = [e for e in events if e["kind"] == "commit" and e["step"] > 5 and e["t"] < long["t"]]
    assert meanwhile and not any(name in e["by"] for e in meanwhile), "the others continue"
    assert any(name in e["by"] for e in events if e["kind"] == "commit" and e["t"] > long["t"]), "it catches up"
    assert not [e for e in events if e["kind"] == "died" and e["code"]]
