"""Moves a process's descriptors and memory maps between a real file and a temporary one.

They are looked up in the kernel's lists, because the program may have duplicated a descriptor, or closed it after
mapping the file. Only Linux lists memory maps.
"""

import ctypes
import fcntl
import mmap
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from outlast.utils.files.own_writes import own_writes
from outlast.utils.processes.shutdown import flush_files

_MAP_FIXED = 0x10


def hand_over(copy: Path, real: Path, is_in_place: bool) -> None:
    """Make whatever still writes to a copy, or has it mapped, use the real file, which keeps its contents.

    Args:
        copy: The copy, with no link in its path.
        real: The real file, which may be missing.
        is_in_place: Whether descriptors keep their positions. Otherwise they continue at the end of the real file.
    """
    descriptors = [*_writing_descriptors(copy)]
    maps = [*_shared_maps(copy)]
    if not (descriptors or maps):
        return
    is_in_place = is_in_place or bool(maps)
    real.parent.mkdir(parents=True, exist_ok=True)
    if is_in_place:
        _extend(real, copy)
    for addresses, protection, offset in maps:
        with real.open("r+b") as file:
            _map_at(addresses, protection, file.fileno(), offset)
    for descriptor in descriptors:
        new = os.open(real, os.O_RDWR | os.O_CREAT | (0 if is_in_place else os.O_APPEND), copy.stat().st_mode)
        fcntl.fcntl(new, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL))  # the program may seek
        os.lseek(new, os.lseek(descriptor, 0, os.SEEK_CUR) if is_in_place else os.fstat(new).st_size, os.SEEK_SET)
        os.dup2(new, descriptor, inheritable=os.get_inheritable(descriptor))
        os.close(new)


@contextmanager
def discarding_writes(files: Iterable[Path]) -> Iterator[None]:
    """Context manager in which nothing reaches some files through the descriptors that are open on them."""
    descriptors = [descriptor for file in files for descriptor in _writing_descriptors(file)]
    if not descriptors:
        yield
        return
    flush_files()
    with own_writes():
        sink = tempfile.TemporaryFile()  # noqa: SIM115  (unlike /dev/null, it accepts `fsync`)
    originals = {descriptor: os.dup(descriptor) for descriptor in descriptors}
    for descriptor in descriptors:
        os.dup2(sink.fileno(), descriptor, inheritable=os.get_inheritable(descriptor))
    try:
        yield
    finally:
        flush_files()
        for descriptor, original in originals.items():
            with suppress(OSError):  # the program has closed it
                if os.path.sameopenfile(descriptor, sink.fileno()):
                    os.dup2(original, descriptor, inheritable=os.get_inheritable(descriptor))
            os.close(original)
        sink.close()


def _writing_descriptors(file: Path) -> Iterator[int]:
    status = file.stat()
    for descriptor in (int(each.name) for each in Path("/dev/fd").iterdir()):
        with suppress(OSError):  # as for that of the listing
            is_writable = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY
            if is_writable and os.path.samestat(os.fstat(descriptor), status):
                yield descriptor


def _shared_maps(file: Path) -> Iterator[tuple[range, int, int]]:
    """Yield the addresses, the protection and the offset of each map of a file."""
    listing = Path("/proc/self/maps")
    for line in os.fsdecode(listing.read_bytes()).splitlines() if listing.exists() else ():
        addresses, permissions, offset, *_ = line.split()
        if line.endswith(f" {file}") and "s" in permissions:
            start, end = (int(each, 16) for each in addresses.split("-"))
            yield range(start, end), mmap.PROT_READ | (mmap.PROT_WRITE if "w" in permissions else 0), int(offset, 16)


def _extend(real: Path, copy: Path) -> None:
    """Give a file what its copy has beyond its end, such as the header of an array. A map must not exceed its file."""
    with open(os.open(real, os.O_RDWR | os.O_CREAT, 0o666), "r+b") as target, copy.open("rb") as source:  # noqa: PTH123
        source.seek(target.seek(0, os.SEEK_END))
        shutil.copyfileobj(source, target)


def _map_at(addresses: range, protection: int, descriptor: int, offset: int) -> None:
    """Replace the map at some addresses, to which arrays and tensors point. Python's `mmap` can't choose those."""
    call = ctypes.CDLL(None, use_errno=True).mmap
    call.restype = ctypes.c_void_p
    call.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64
    flags = mmap.MAP_SHARED | _MAP_FIXED
    if call(addresses.start, len(addresses), protection, flags, descriptor, offset) != addresses.start:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
