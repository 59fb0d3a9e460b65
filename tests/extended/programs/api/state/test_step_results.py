"""A step whose gradient a group doesn't have still shows the script real numbers."""

import math
from pathlib import Path

import pytest
from reported_steps import FRONT_ENDS, PAUSE_STEP, STEPS, seen

from outlast.core.events import read_events
from tests.extended.core.semisync.test_resume_verification import DILOCO, launch


def are_real(numbers: list[float]) -> bool:
    return len(numbers) > 1 and all(0 < number < math.inf for number in numbers)


@pytest.mark.parametrize("words", ["pause", "pause forget"])
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_group_that_falls_behind_sees_the_result_of_its_step(tmp_path: Path, front_end: str, words: str) -> None:
    launch(tmp_path, front_end, "--data-parallel=2", words=words)
    events, leader, paused = read_events(tmp_path / "run"), seen(tmp_path, 0), seen(tmp_path, 1)
    assert sum(event["kind"] == "start" for event in events) == 2, "a group has crashed"
    assert any(event["kind"] == "heal" and event["copied"] for event in events)
    assert all(map(are_real, paused.values())), paused
    if words == "pause" and front_end != "lightning":  # which leaves that step
        assert paused[PAUSE_STEP] == pytest.approx(leader[PAUSE_STEP])


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_inner_steps_without_data_repeat_the_last_result(tmp_path: Path, front_end: str) -> None:
    launch(tmp_path, front_end, "--data-parallel=2", "--fault_tolerance.min_replica_size=2", *DILOCO)
    for steps in (seen(tmp_path, 0), seen(tmp_path, 1)):
        assert len(steps) == STEPS and all(map(are_real, steps.values())), steps


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_an_idle_step_without_an_earlier_result_computes_one(tmp_path: Path, front_end: str) -> None:
    launch(tmp_path, front_end, "--data-parallel=1", *DILOCO, words="idle")
    assert are_real(seen(tmp_path, 0)[STEPS])
