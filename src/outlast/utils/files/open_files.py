"""The files that this process has open. Imports no torch."""

import os
from contextlib import suppress
from pathlib import Path


def files_open_for_writing() -> set[Path]:
    """Return the resolved paths of the files that this process can write through a descriptor."""
    import fcntl  # not at the top: commands that run on Windows import this module

    paths = set[Path]()
    for link in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):  # it has been closed meanwhile
            if fcntl.fcntl(int(link.name), fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR):
                paths.add(link.readlink())
    return paths
