"""Fault injection at named points of a training loop, for the scripts that tests run.

The environment variable MOMENTS lists the faults in order. `GROUP:STEP:POINT` kills the group at that point, in that
step or a later one, and `GROUP:STEP:POINT:SECONDS` pauses it. Each fault waits until the victim of the previous one has
recovered. STRUCK names the directory for the marker files that record which faults have happened.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

FAULT_DIR = Path(os.environ.get("STRUCK", "."))
MARKERS = [FAULT_DIR / fault for fault in os.environ.get("MOMENTS", "").split()]


def mark(path: str | Path) -> None:
    """Touch a file in a way that outlast doesn't observe, so that no restart undoes it."""
    with suppress(FileExistsError):
        os.mknod(path, 0o644)
    os.utime(path)


def inject_fault(replica_id: int, step: int, point: str) -> None:
    """Inject the next fault if it is due at this point. The arguments are those of `is_due`."""
    if marker := is_due(replica_id, step, point):
        if pause_s := marker.name.split(":")[3:]:
            time.sleep(float(pause_s[0]))
        else:
            os.kill(os.getpid(), signal.SIGKILL)


def is_due(replica_id: int, step: int, point: str) -> Path | None:
    """If the next fault is due at this point, record that it has happened, and return its marker file.

    Args:
        replica_id: The number of this group.
        step: The current step.
        point: The name of this point in the loop.
    """
    if MARKERS or "STRUCK" in os.environ:  # Otherwise the working directory may be the repository.
        mark(FAULT_DIR / f"g{replica_id}")
    marker = next((marker for marker in MARKERS if not marker.exists()), None)
    if marker is None:
        return None
    group, first_step, fault_point, *_ = marker.name.split(":")
    if int(group) != replica_id or step < int(first_step) or fault_point != point:
        return None
    previous = MARKERS[MARKERS.index(marker) - 1]
    alive_marker = FAULT_DIR / f"g{previous.name[0]}"
    if marker != MARKERS[0] and alive_marker.stat().st_mtime_ns <= previous.stat().st_mtime_ns:
        return None
    mark(marker)
    return marker
