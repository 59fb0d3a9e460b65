"""The files that processes have open. Imports no torch."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

FileId = tuple[int, int]
"""The device and the inode of a file."""
_FLAGS = re.compile(r"^flags:\s*([0-7]+)", re.MULTILINE)
_PENDING_SIGNALS = re.compile(rb"^ShdPnd:\s*([0-9a-f]+)", re.MULTILINE)


def files_open_for_writing() -> set[Path]:
    """Return the resolved paths of the files that this process can write through a descriptor."""
    paths = set[Path]()
    for link in writing_descriptors():
        with suppress(OSError):  # it has been closed meanwhile
            paths.add(link.readlink())
    return paths


def files_with_writers() -> set[FileId]:
    """Return the files that any process can write through a descriptor, as far as this user can see."""
    processes = (name for name in os.listdir("/proc") if name.isdecimal() and not _is_killed(name))
    return {id for process in processes for link in writing_descriptors(process) if (id := file_id(link))}


def _is_killed(process: str) -> bool:
    """Return whether a process has got SIGKILL. It keeps its descriptors until it has released its memory."""
    with suppress(OSError):
        pending = _PENDING_SIGNALS.search(Path("/proc", process, "status").read_bytes())
        if pending:
            return bool(int(pending[1], 16) & (1 << (signal.SIGKILL - 1)))
    return False


def writing_descriptors(process: str = "self") -> Iterator[Path]:
    """Yield the entries of `/proc` for the descriptors through which a process can write."""
    with suppress(OSError):  # it has exited, or is another user's
        for link in [*Path("/proc", process, "fd").iterdir()]:
            with suppress(OSError):
                flags = _FLAGS.search((link.parent.with_name("fdinfo") / link.name).read_text())
                if flags and int(flags[1], 8) & (os.O_WRONLY | os.O_RDWR):
                    yield link


def mapped_files() -> set[str]:
    """Return the resolved paths of the files that this process can write through its memory."""
    with suppress(OSError):
        maps = [line.split(maxsplit=5) for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()]
        return {fields[-1] for fields in maps if fields[1] == "rw-s"}
    return set()


def file_id(path: Path) -> FileId | None:
    """Return the id of the file to which a path leads, if there is one."""
    with suppress(OSError):
        status = path.stat()
        return status.st_dev, status.st_ino
    return None
