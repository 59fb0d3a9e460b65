"""Groups of several ranks with FSDP2: results are bitwise identical whichever rank is killed."""

from pathlib import Path
from typing import Any

import pytest
from cases import by_check
from holds import Hold
from runs import Launch, TrainerLaunch, groups_of

STEPS: dict[str, Any] = {"training__steps": 12, "model__n_layers": 2}


def test_single_ranks_and_then_an_entire_group_are_killed(tmp_path: Path) -> None:
    chaos = "kill rank at step 2; kill rank at step 5; kill g1 at step 8"
    # the run can't finish before the killed groups rejoin
    overrides: dict[str, Any] = {"fault_tolerance__min_replica_size": 3}
    overrides["parallelism__keep_gathered_mb"] = 0  # As with a large model, weights are gathered twice.
    run = TrainerLaunch(tmp_path / "run", 3, chaos, ranks=2, **overrides, training__min_unit_ms=100, **STEPS)
    report = run.same_bits(**STEPS)
    assert [i.kind for i in report.incidents].count("kill") == 3, "a rank's death kills its group"
    died = [e for e in run.events("died") if e["code"]]
    assert len(died) >= 3 and all(e["code"] == -9 for e in died)


def test_ranks_are_killed_at_any_moment_and_then_an_entire_group(tmp_path: Path) -> None:
    num_kills = by_check(2, full=10)
    last_kill_step = 13 * num_kills  # a step takes over 200 ms, so the kills strike while the groups train
    chaos = f"kill rank every 2500ms times {num_kills}; kill g1 at step {last_kill_step}"
    holds = [Hold(last_kill_step - 1, groups=3, deaths=num_kills), Hold(last_kill_step + 2, deaths=num_kills + 1)]
    length: dict[str, Any] = {"training__steps": last_kill_step + 4}
    run = Launch(tmp_path / "run", 3, chaos, ranks=2, holds=holds, training__min_unit_ms=200, **length)
    run.same_bits(timeout_s=400, **length)
    assert len(run.events("chaos")) == num_kills + 1
    assert len([e for e in run.events("died") if e["code"] == -9]) >= num_kills + 1


@pytest.mark.parametrize("repetition", range(by_check(2, full=20)))
@pytest.mark.timing
def test_groups_that_start_together_share_the_first_step(tmp_path: Path, repetition: int) -> None:
    run = Launch(tmp_path / "run", 2, ranks=2, training__steps=5, fault_tolerance__detection=4.0)
    run.same_bits(training__steps=5)
    assert not run.events("retry", "heal") and not [e for e in run.events("died") if e["code"]]
    assert groups_of(run.events("commit")[0]) == {0, 1}, "both groups take part in the first step"
