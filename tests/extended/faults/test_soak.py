"""Hosts that share only a bucket finish a run once, with an undisturbed run's results, whatever happens to them.

`SOAK_SEEDS=3,10-12` selects seeds, and `SOAK_NO_FORK=1` starts each host as a new interpreter. A seed's directory keeps
each launcher's output and disk, `timeline.txt`, and in `points-and-writes.txt` every step and every write to the store.
"""

import os
from functools import partial
from pathlib import Path

import pytest
from cases import by_check
from shared_session import shared_directory
from soak.checks import find_problems, summarize
from soak.pool import ARGUMENTS, OTHER_ARGUMENTS, Pool
from soak.schedule import SEEDS, STEPS, Schedule, draw_schedule

from outlast.core.events import from_ranges

SELECTED_SEEDS = sorted(from_ranges(os.environ.get("SOAK_SEEDS", "")))


def record_run(name: str, directory: Path) -> None:
    """Run one of `STALE_DISKS`. The finished one is also the undisturbed run with which each seed is compared."""
    with Pool.made(directory) as pool:
        if name == "finished":
            pool.run(Schedule(hosts=2), {})
            assert (problems := find_problems(pool, None)) == [], f"the undisturbed run in {directory}: {problems}"
            (host,) = (host for host in pool.hosts if host.reached_at("after the loop"))
        elif name == "unfinished":
            host = pool.run_and_stop(STEPS - 4, ARGUMENTS)
        else:
            host = pool.run_and_stop(STEPS + 10, OTHER_ARGUMENTS)
    (directory / "disk").symlink_to(host.disk.name)


def earlier_run(name: str) -> Path:
    """Return the directory of an earlier run, which is recorded once for all workers."""
    return shared_directory("soak", name, partial(record_run, name))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", SELECTED_SEEDS or by_check([14, 17], full=SEEDS))
def test_a_pool_finishes_once_with_the_results_of_an_undisturbed_run(seed, tmp_path, request):
    pytest.importorskip("s3fs", reason="s3fs isn't installed")
    schedule = draw_schedule(seed)
    print(f"seed {seed}: {schedule}")
    reference = earlier_run("finished")
    stale_disks = {
        fault.target: earlier_run(fault.target) / "disk" for fault in schedule.faults if fault.kind == "stale"
    }
    with Pool.made(tmp_path) as pool:
        pool.run(schedule, stale_disks)
        problems = find_problems(pool, reference)
    request.node.user_properties.append(("summary", f"soak seed {seed}: {summarize(pool, problems)}"))
    if problems:
        lines = [*problems, "", f"SOAK_SEEDS={seed}: {schedule}", *pool.timeline, f"The logs are in {tmp_path}"]
        pytest.fail("\n".join(lines), pytrace=False)
