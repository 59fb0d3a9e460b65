"""End-to-end fault tests with real processes and signals.

Groups are killed, paused or added, and every step of the run must be bitwise identical to that of an uninterrupted run
(`BaseLaunch.same_bits`).
"""

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from cases import in_release
from runs import (
    UNITS,
    BaseLaunch,
    Launch,
    Process,
    TrainerLaunch,
    eventually,
    groups_of,
    settings,
    tiny_disk,
)

from outlast.core.events import from_ranges
from outlast.core.run_dir.checkpoint_files import newest_step
from outlast.launch.console.lost_time import is_routine_retry

STEPS = 20


@pytest.mark.parametrize(
    ("launch", "mode"),
    [
        pytest.param(Launch, {"data_parallel": 2}, id="script"),
        *in_release(
            pytest.param(Launch, {"data_parallel": 0}, id="exact"), pytest.param(TrainerLaunch, {}, id="trainer")
        ),
    ],
)
@pytest.mark.essential
def test_a_kill_a_pause_a_lost_lighthouse_and_a_stop_change_no_bit(
    tmp_path: Path, launch: type[BaseLaunch], mode: dict[str, Any]
) -> None:
    run = launch(tmp_path / "run", 2, held=True, training__steps=STEPS, training__min_unit_ms=20, **mode)
    run.wait_ready(0, 1)
    run.wait_step(2)

    run.wait_back(1, run.kill(1))
    assert [e for e in run.events("heal") if e["group"] == 1 and e["step"] >= 2], "it copied its peer's state"

    survivors = run.pid_of(0), run.pid_of(1)
    paused_at, paused = time.time(), run.kill(0, signal.SIGSTOP)
    run.wait_step(run.step() + 2)
    eventually(
        lambda: [e for e in run.events("commit") if e["t"] > paused_at and groups_of(e) == {1}],
        "g1 trains without the paused group",
    )
    os.kill(paused, signal.SIGCONT)
    run.wait_commits(0, 2, after=time.time())

    os.kill(lighthouse := run.lighthouse_pid(), signal.SIGKILL)
    eventually(lambda: run.lighthouse_pid() != lighthouse, "a new lighthouse")
    restarted_at = time.time()
    for group in (0, 1):
        run.wait_commits(group, 2, after=restarted_at)
    assert (run.pid_of(0), run.pid_of(1)) == survivors, "neither the pause nor the lighthouse cost a process"

    run.wait_step(run.step() + 1)
    os.kill(run.pid, signal.SIGTERM)
    run.end_in_order(143)
    stopped_at, stopped_step = time.time(), run.step()
    assert newest_step(run.run_dir) == stopped_step, "no step was lost"

    resumed = launch(run.run_dir, 1, training__steps=STEPS, training__min_unit_ms=20, **mode)
    resumed.same_bits(training__steps=STEPS)
    assert min(e["step"] for e in resumed.events("commit") if e["t"] > stopped_at) == stopped_step + 1


@pytest.mark.parametrize(
    ("launch", "mode"),
    [
        pytest.param(Launch, {"data_parallel": UNITS}, id="script"),
        *in_release(pytest.param(TrainerLaunch, {}, id="trainer")),
    ],
)
@pytest.mark.timing  # the shares follow measured speeds, and one kill must strike inside a microbatch
def test_groups_join_fail_and_all_die(tmp_path: Path, launch: type[BaseLaunch], mode: dict[str, Any]) -> None:
    length: dict[str, Any] = {"training__steps": 30}
    run = launch(tmp_path / "run", 2, held=True, training__min_unit_ms=160, checkpoint__interval=5, **length, **mode)
    run.wait_step(2)
    assert "added g2" in run.join()  # one more than expected
    run.wait_ready(0, 1, 2)
    thirds = [UNITS // 3] * 3

    def is_shared_evenly() -> bool:
        return thirds in [[len(from_ranges(u)) for u in e["by"].values()] for e in run.events("commit")]

    run.advance_with(2, is_shared_evenly, "the three groups share the work evenly once their speeds are known")

    # Make an attempt fail: kill g2 while it still has a microbatch to compute. A kill that comes late may break the
    # all-reduce instead, whose error names no group.
    for _ in range(5):
        run.advance_with(2, lambda: is_in_a_step(run, 2), "g2 begins a step")
        since, pid = run.events()[-1]["t"], run.kill(2)
        run.wait_back(2, pid)
        retries = [e for e in run.events("retry") if e["group"] != 2 and e["t"] > since and not is_routine_retry(e)]
        if retries and retries[0]["cause"].startswith("g2: "):
            break
    else:
        pytest.fail(f"no retry names the killed group: {run.events('retry')}")
    assert retries[0]["held"], "survivors keep the microbatches they computed"

    since = run.events()[-1]["t"]  # two of the three groups die and rejoin
    for group, pid in [(group, run.kill(group)) for group in (0, 1)]:
        run.wait_back(group, pid)
    assert {e["group"] for e in run.events("died") if e["t"] > since} == {0, 1}, "the third group survived"

    run.advance_with(2, lambda: newest_step(run.run_dir), "a checkpoint")
    since = run.events()[-1]["t"]  # all groups die at once, and resume from the checkpoint
    for group, pid in [(group, run.kill(group)) for group in (0, 1, 2)]:
        run.wait_back(group, pid)
    loads = [e for e in run.events("checkpoint") if e["action"] == "load" and e["t"] > since]
    assert {e["group"] for e in loads} == {0, 1, 2} and min(e["step"] for e in loads) >= 5

    joined = run.join(4)  # more groups than microbatches
    run.wait_ready(*range(7))
    run.wait_commits(6)
    run.same_bits(**length)
    full = [e for e in run.events("commit") if len(groups_of(e)) == 7]
    assert [0, *[1] * UNITS] in [sorted(len(from_ranges(units)) for units in e["by"].values()) for e in full]
    if launch is TrainerLaunch:  # the launcher doesn't know how many microbatches a script has
        assert "1 of the groups are spares" in joined
        assert "groups outnumber microbatches by 1: spares" in run.output()


def is_in_a_step(run: BaseLaunch, group: int) -> bool:
    """Return whether a group still has a microbatch to compute."""
    events = [e for e in run.events("plan", "unit", "commit") if e["group"] == group]
    return events[-1]["kind"] == "plan" and events[-1]["exchange"]


def test_a_full_disk_is_detected_at_startup(tmp_path: Path) -> None:
    with tiny_disk(tmp_path / "disk", "256k") as disk:
        args = [*settings(), f"--job.run_dir={disk}/run"]
        for run in [Process(tmp_path / command, command, *args) for command in ("launch", "train")]:
            assert f"run directory {disk}/run can't be written: No space left on device" in run.refusal(1)
