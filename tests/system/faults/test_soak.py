"""Hosts that share only a bucket finish a run once, with an undisturbed run's results, whatever happens to them.

`SOAK_SEEDS=3,10-12` selects seeds, and `SOAK_NO_FORK=1` starts each host as a new interpreter. A seed's directory keeps
each launcher's output and disk, `timeline.txt`, and in `points-and-writes.txt` every step and every write to the store.
"""

import multiprocessing

import pytest
from forked import PRELOAD
from soak.schedule import END_POINTS, KINDS, ROLES, SEEDS, STALE_DISKS, draw_schedule


@pytest.fixture(scope="module", autouse=True)
def preloaded_modules(request: pytest.FixtureRequest) -> None:
    """Import once what each host would, unless other tests share the fork server and might depend on what it lacks."""
    if all(item.path == request.path for item in request.session.items):
        modules = ["s3fs", "outlast.api.run", "outlast.audit.report", "outlast.launch.script_rank"]
        multiprocessing.get_context("forkserver").set_forkserver_preload([*PRELOAD, *modules])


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
