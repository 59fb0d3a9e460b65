"""The fault schedules of the soak test, which is in `tests/extended/faults/test_soak.py`."""

from soak.schedule import END_POINTS, KINDS, ROLES, SEEDS, STALE_DISKS, draw_schedule


def test_the_schedules_cover_each_fault_during_training_and_near_the_end():
    schedules = [*map(draw_schedule, SEEDS)]
    assert schedules == [*map(draw_schedule, SEEDS)] and len({*schedules}) == len(SEEDS)
    assert {schedule.hosts for schedule in schedules} == {2, 3}
    faults = [fault for schedule in schedules for fault in schedule.faults]
    late = [fault for fault in faults if fault.at in END_POINTS]
    assert {fault.at for fault in late} == {*END_POINTS}
    for some in (late, [fault for fault in faults if fault not in late]):
        assert {fault.kind for fault in some} == {*KINDS}
        assert {"restart", "freeze", "cut both"} <= {fault.kind for fault in some if fault.duration is None}
    assert {fault.target for fault in faults} == {*ROLES, *STALE_DISKS, "old", "empty"}
    for role in ("leader", "lighthouse"):
        assert {fault.kind for fault in faults if fault.target == role} == {*KINDS} - {"lose all", "stale"}
