"""Hosts that share only a bucket finish a run once, with an undisturbed run's results, whatever happens to them.

`SOAK_SEEDS=3,10-12` selects seeds, and `SOAK_NO_FORK=1` starts each host as a new interpreter. A seed's directory keeps
each launcher's output and disk, `timeline.txt`, and in `points-and-writes.txt` every step and every write to the store.
"""

import fcntl
import multiprocessing
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from cases import by_check
from forked import PRELOAD
from soak.checks import find_problems, summarize
from soak.pool import ARGUMENTS, OTHER_ARGUMENTS, Pool
from soak.schedule import SEEDS, STEPS, Schedule, draw_schedule

from outlast.events import from_ranges

SELECTED_SEEDS = sorted(from_ranges(os.environ.get("SOAK_SEEDS", "")))


@pytest.fixture(scope="module", autouse=True)
def preloaded_modules(request: pytest.FixtureRequest) -> None:
    """Import once what each host would, unless other tests share the fork server and might depend on what it lacks."""
    if all(item.path == request.path for item in request.session.items):
        modules = ["s3fs", "outlast.api.run", "outlast.audit.report", "outlast.launch.script_rank"]
        multiprocessing.get_context("forkserver").set_forkserver_preload([*PRELOAD, *modules])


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


@pytest.fixture(scope="session")
def earlier_run(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return a function that returns the directory of an earlier run, which it records once for all workers."""
    base = tmp_path_factory.getbasetemp()
    base = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base

    def directory_of(name: str) -> Path:
        directory = base / f"soak-{name.replace(' ', '-')}"
        with directory.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (directory / "disk").exists():
                shutil.rmtree(directory, ignore_errors=True)
                directory.mkdir()
                record_run(name, directory)
        return directory

    return directory_of


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", SELECTED_SEEDS or by_check([14, 17], full=SEEDS))
def test_a_pool_finishes_once_with_the_results_of_an_undisturbed_run(seed, earlier_run, tmp_path, request):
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
