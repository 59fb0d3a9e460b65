"""Copies of small files that the program rewrites so often that they would change during each upload."""

import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from outlast.launch.outputs.copy_requests import last_step_end_ns
from outlast.launch.outputs.disk import describe_file
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.selection import LocalFile

MAX_BYTES = 4 << 20
MAX_FILES = 32
QUIET_NS = 20_000_000
"""For how long a file must be unchanged. The disk's clock is too coarse to show a write just after a step's end."""
NUM_ATTEMPTS = 5


@contextmanager
def snapshots_of(journal: Journal, files: Iterable[LocalFile]) -> Iterator[dict[str, tuple[LocalFile, Path]]]:
    """Context manager that copies the small files that changed last, and yields their states and copies by name."""
    small = sorted((file for file in files if file.version.num_bytes <= MAX_BYTES), key=lambda file: -file.ctime_ns)
    snapshots = dict[str, tuple[LocalFile, Path]]()
    with ExitStack() as stack:
        for file in small[:MAX_FILES]:
            with suppress(OSError):  # then the file itself is uploaded
                copy = Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
                if copied := _copy_if_complete(journal, file, copy):
                    snapshots[file.name] = copied, copy
        yield snapshots


def _copy_if_complete(journal: Journal, file: LocalFile, copy: Path) -> LocalFile | None:
    """Copy a file's given version, which is complete, or that of a later step which has ended. Return its state."""
    for _ in range(NUM_ATTEMPTS):
        found = describe_file(Path(file.path))
        if not found or (found.is_private and not file.is_private):  # only `selection` may admit a private file
            return None
        current = file._replace(version=found.version, ctime_ns=found.ctime_ns)
        if current == file or current.ctime_ns <= min(last_step_end_ns(journal), time.time_ns() - QUIET_NS):
            shutil.copyfile(file.path, copy)
            if describe_file(Path(file.path)) == found:
                return current
        time.sleep(QUIET_NS / 1e9)
    return None
