"""End-to-end fault tests with real processes and signals.

Groups are killed, paused, added or rejected, and every step of the run must be bitwise identical to that of an
uninterrupted single process (`TrainerLaunch.same_bits`). The long tests are in `test_faults_long.py`.
"""

from pathlib import Path
from typing import Any

import pytest
from runs import (
    UNITS,
    Process,
    TrainerLaunch,
    eventually,
    groups_of,
    settings,
    tiny_disk,
)

from outlast.events import from_ranges
from outlast.state.storage.checkpoint_files import newest_step


@pytest.mark.timing
def test_groups_join_fail_and_all_die(tmp_path: Path) -> None:
    overrides: dict[str, Any] = {"training__steps": 50}
    run = TrainerLaunch(tmp_path / "run", 2, training__min_unit_ms=160, checkpoint__interval=5, **overrides)
    run.wait_step(2)
    assert "added g2" in run.join()  # one more than expected
    thirds = [UNITS // 3] * 3

    def is_shared_evenly() -> bool:
        return thirds in [[len(from_ranges(u)) for u in e["by"].values()] for e in run.events("commit")]

    eventually(is_shared_evenly, "the three groups share the work evenly once their speeds are known")

    # Make an attempt fail: kill g2 while it still has a microbatch to compute.
    retry = None
    while retry is None:
        eventually(lambda: is_in_a_step(run, 2), "g2 begins a step")
        since, pid = run.events()[-1]["t"], run.kill(2)
        run.wait_back(2, pid)
        retry = next((e for e in run.events("retry") if e["group"] != 2 and e["t"] > since), None)
    assert retry["held"] and retry["cause"].startswith("g2: "), "survivors keep the microbatches they computed"

    since = run.events()[-1]["t"]  # two of the three groups die and rejoin
    for group, pid in [(group, run.kill(group)) for group in (0, 1)]:
        run.wait_back(group, pid)
    assert {e["group"] for e in run.events("died") if e["t"] > since} == {0, 1}, "the third group survived"

    eventually(lambda: newest_step(run.run_dir), "a checkpoint")
    since = run.events()[-1]["t"]  # all groups die at once, and resume from the checkpoint
    for group, pid in [(group, run.kill(group)) for group in (0, 1, 2)]:
        run.wait_back(group, pid)
    loads = [e for e in run.events("checkpoint") if e["action"] == "load" and e["t"] > since]
    assert {e["group"] for e in loads} == {0, 1, 2} and min(e["step"] for e in loads) >= 5

    assert "1 of the groups are spares" in run.join(4)  # more groups than microbatches
    run.wait_commits(6)
    run.same_bits(**overrides)
    full = [e for e in run.events("commit") if len(groups_of(e)) == 7]
    assert [0, *[1] * UNITS] in [sorted(len(from_ranges(units)) for units in e["by"].values()) for e in full]
    assert "groups outnumber microbatches by 1: spares" in run.output()


def is_in_a_step(run: TrainerLaunch, group: int) -> bool:
    """Return whether a group still has a microbatch to compute."""
    events = [e for e in run.events("plan", "unit", "commit") if e["group"] == group]
    return events[-1]["kind"] == "plan" and events[-1]["exchange"]


def test_a_full_disk_is_detected_at_startup(tmp_path: Path) -> None:
    with tiny_disk(tmp_path / "disk", "256k") as disk:
        args = [*settings(), f"--job.run_dir={disk}/run"]
        for run in [Process(tmp_path / command, command, *args) for command in ("launch", "train")]:
            assert f"run directory {disk}/run can't be written: No space left on device" in run.refusal(1)
