"""CPU limits of this process, from its affinity and cgroups, and thread scheduling. Imports no torch."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from outlast.errors import ConfigError

THREADS = "OUTLAST_THREADS"
"""Environment variable with a script's number of CPU threads."""


def usable_cores(root: Path = Path("/")) -> int:
    """Return the number of cores that this process can use, at least 1.

    A container's quota limits CPU time rather than cores, so it is rounded up: a quota of 2.5 gives 3.

    Args:
        root: The file system root under which /proc and the cgroup files are read.
    """
    quotas = [math.ceil(quota) for group in cgroup_dirs("cpu", root) for quota in _cpu_quota(group)]
    return max(1, min([len(os.sched_getaffinity(0)), *quotas]))


def standalone_thread_count() -> int:
    """Return the CPU thread count of a program that runs without the launcher: OUTLAST_THREADS, default 1.

    The default matches that of several replica groups, because the thread count affects rounding.

    Raises:
        ConfigError: OUTLAST_THREADS is invalid.
    """
    given = os.environ.get(THREADS, "1")
    if not given.isdecimal() or not 0 < int(given) <= 1024:
        raise ConfigError(f"{THREADS} is {given!r}: expected a number of threads from 1 to 1024")
    return int(given)


def deprioritize_gloo_threads() -> None:
    """Stop Gloo's network threads from preempting running threads, by moving them to SCHED_BATCH.

    Such a thread only tries a connection's lock, and polls again immediately if it is taken (`Pair::handleEvents`).
    When all cores are busy, it preempts the sender that holds the lock and spins until its time slice ends. Under
    SCHED_BATCH it gets the same share of CPU time, but doesn't preempt on wakeup (sched(7)).
    """
    for thread in Path("/proc/self/task").glob("*"):
        # The thread has exited, or a sandbox lacks scheduling policies. Only speed is affected.
        with suppress(OSError):
            is_gloo_thread = (thread / "comm").read_bytes() == b"gloo_tcp_loop\n"
            if is_gloo_thread and os.sched_getscheduler(int(thread.name)) == os.SCHED_OTHER:
                os.sched_setscheduler(int(thread.name), os.SCHED_BATCH, os.sched_param(0))


def cgroup_dirs(controller: str, root: Path = Path("/")) -> Iterator[Path]:
    """Yield the directories of this process's cgroups (v1 and v2) and of their visible ancestors.

    Args:
        controller: The cgroup controller, such as "cpu" or "memory".
        root: The file system root under which /proc and the cgroup files are read.
    """
    try:
        mounts = [line.split(" - ") for line in (root / "proc/self/mountinfo").read_text().splitlines()]
        groups = [line.split(":", 2) for line in (root / "proc/self/cgroup").read_text().splitlines()]
    except OSError:
        return
    for place, kind in mounts:
        _, _, _, top, mounted = place.split()[:5]
        name, _, options = kind.split()[:3]
        if name not in ("cgroup", "cgroup2") or (name == "cgroup" and controller not in options.split(",")):
            continue
        for _, controllers, path in groups:
            if controller not in controllers.split(",") if name == "cgroup" else controllers:
                continue
            inside = Path(path.removeprefix(top if top != "/" else "").lstrip("/"))
            for group in (inside, *inside.parents):
                yield root / mounted.lstrip("/") / group


def _cpu_quota(group: Path) -> Iterator[float]:
    """Yield a cgroup's CPU quota in cores, if it has one."""
    try:
        if (file := group / "cpu.max").exists():
            quota, period = file.read_text().split()
        else:
            quota, period = ((group / f"cpu.cfs_{name}_us").read_text() for name in ("quota", "period"))
        if int(quota) > 0:
            yield int(quota) / int(period)
    except (OSError, ValueError):
        pass  # the quota is "max", or the files don't exist
