"""DiLoCo's automatic outer setting, and a delayed synchronization without mixing, against plain PyTorch."""

import pytest

from outlast.core.semisync.outer_schedule import OuterSchedule, automatic_schedule, is_known_poor


@pytest.mark.parametrize("groups", [1, 2, 4, 8, 64])
def test_the_automatic_setting_grows_from_averaging_to_the_published_one(groups: int) -> None:
    schedules = [automatic_schedule(rounds, groups) for rounds in (1, 3, 10, 30, 100, 300, 1000, 10**6)]
    assert schedules[0] == OuterSchedule(1.0, 0.0)
    assert [s.momentum for s in schedules] == sorted(s.momentum for s in schedules)
    assert (schedules[-1].lr, schedules[-1].momentum) == ({1: 0.4, 2: 0.6, 4: 0.6}.get(groups, 0.8), 0.9)
    assert not any(is_known_poor(automatic_schedule(rounds, groups), rounds, groups) for rounds in range(1, 200))


@pytest.mark.parametrize("rounds", [1, 10, 100])
def test_a_short_run_of_one_group_is_plain_training(rounds: int) -> None:
    assert automatic_schedule(rounds, 1) == OuterSchedule(1.0, 0.0)
