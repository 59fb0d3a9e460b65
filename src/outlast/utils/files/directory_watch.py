"""Notifications of the changes in some directories, and of whether this process has made them. Imports no torch.

inotify reports the changes, but not who has made them. fanotify tells any process which are its own, since Linux 5.13.
But Docker forbids it by default, and some file systems lack it.
"""

import ctypes
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

_CHANGES = 0x2 | 0x80 | 0x100
"""MODIFY, MOVED_TO and CREATE, which have the same values in both interfaces."""
_MOVED_TO = 0x80
_FAN_INIT_FLAGS = 0x1 | 0x2 | 0xC00
"""FAN_CLOEXEC, FAN_NONBLOCK and FAN_REPORT_DFID_NAME."""
_FAN_MARK_ADD = 0x1
_FAN_ENTRIES = 0x0800_0000 | 0x4000_0000
"""FAN_EVENT_ON_CHILD and FAN_ONDIR."""
_AT_FDCWD = -100
_INOTIFY_EVENT = struct.Struct("iI4xI")
"""The watch, the mask, and the size of the name that follows."""
_FANOTIFY_EVENT = struct.Struct("I16xi12xI4x")
"""The event's size, the process, and the size of the directory's handle, which the entry's name follows."""
_BUFFER_BYTES = 64 << 10


@dataclass
class Change:
    """What has happened to one entry of a directory since the last reading.

    Attributes:
        is_own: Whether this process has written it, or None if the kernel doesn't say.
        is_renamed: Whether a file was renamed to it.
    """

    is_own: bool | None
    is_renamed: bool = False


class DirectoryWatch:
    """Follows the entries of some directories, without their subdirectories."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._inotify: int = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._fanotify = self._open_fanotify()
        self._directories = dict[int, str]()
        self._with_writers = set[int]()
        """The watches whose directories fanotify follows too."""
        self._last_own_names = set[str]()

    def _open_fanotify(self) -> int:
        return self._libc.fanotify_init(_FAN_INIT_FLAGS, os.O_RDONLY)

    def add(self, directory: str) -> None:
        """Follow a directory from now on, if it exists and the kernel allows that."""
        path = os.fsencode(directory)
        watch = self._libc.inotify_add_watch(self._inotify, path, _CHANGES)
        if watch < 0:
            return
        self._directories.setdefault(watch, directory)
        mask = ctypes.c_uint64(_CHANGES | _FAN_ENTRIES)
        if self._libc.fanotify_mark(self._fanotify, _FAN_MARK_ADD, mask, _AT_FDCWD, path) == 0:
            self._with_writers.add(watch)

    def read(self) -> dict[str, Change]:
        """Return the changes since the last call, by path."""
        events = [*self._events()]
        # Another thread may write between the two readings, so an event of fanotify can be one call ahead.
        new_names = {*self._own_names()}
        own_names = new_names | self._last_own_names
        self._last_own_names = new_names - {name for _, _, name in events}
        changes = dict[str, Change]()
        for watch, mask, name in events:
            if name and watch in self._directories:
                is_own = name in own_names if watch in self._with_writers else None
                change = changes.setdefault(f"{self._directories[watch]}/{name}", Change(is_own))
                change.is_renamed |= bool(mask & _MOVED_TO)
        return changes

    def _events(self) -> Iterator[tuple[int, int, str]]:
        data = _read_all(self._inotify)
        offset = 0
        while offset < len(data):
            watch, mask, name_bytes = _INOTIFY_EVENT.unpack_from(data, offset)
            offset += _INOTIFY_EVENT.size
            yield watch, mask, _name_in(data[offset : offset + name_bytes])
            offset += name_bytes

    def _own_names(self) -> Iterator[str]:
        data = _read_all(self._fanotify)
        offset = 0
        while offset + _FANOTIFY_EVENT.size <= len(data):
            num_bytes, pid, handle_bytes = _FANOTIFY_EVENT.unpack_from(data, offset)
            if pid == os.getpid():
                yield _name_in(data[offset + _FANOTIFY_EVENT.size + handle_bytes : offset + num_bytes])
            offset += num_bytes


def _read_all(descriptor: int) -> bytes:
    data = b""
    with suppress(OSError):  # the queue is empty, or the kernel has refused to create it
        while chunk := os.read(descriptor, _BUFFER_BYTES):
            data += chunk
    return data


def _name_in(padded: bytes) -> str:
    return os.fsdecode(padded.partition(b"\0")[0])
