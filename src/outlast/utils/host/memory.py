"""Available memory and malloc tuning. Imports no torch."""

import ctypes
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

from outlast.utils.host.cpu_cores import cgroup_dirs


def physical_memory() -> int:
    """Return the bytes of memory that this machine has."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def available_memory(root: Path = Path("/")) -> int:
    """Return the bytes that can be allocated without swapping or exceeding a cgroup limit.

    Args:
        root: The file system root under which /proc and the cgroup files are read.
    """
    lines = (root / "proc/meminfo").read_text().splitlines()
    free = next(int(line.split()[1]) * 1024 for line in lines if line.startswith("MemAvailable:"))
    return max(0, min([free, *(left for group in cgroup_dirs("memory", root) for left in _cgroup_headroom(group))]))


def _cgroup_headroom(group: Path) -> Iterator[int]:
    """Yield the bytes left under a cgroup's memory limit, if it has one. Inactive page cache counts as free."""
    names = ("memory.max", "memory.current", "inactive_file")
    if not (group / names[0]).exists():
        names = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
    try:
        limit, used = (int((group / name).read_text()) for name in names[:2])
        counts = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        yield limit - used + int(counts[names[2]])
    except (OSError, ValueError, KeyError):
        pass  # the limit is "max", or the files don't exist


def retain_freed_memory() -> None:
    """Make glibc's malloc retain freed memory (see `mallopt(3)`). Does nothing with other C libraries.

    Every step frees and allocates the same sizes, so each page returned to the kernel would cause a page fault later.
    """
    libc = ctypes.CDLL(None)
    mallopt = getattr(libc, "mallopt", None)
    # Old glibc rejects this value, and setting only the trim threshold would make things worse.
    if mallopt is not None and mallopt(_M_MMAP_THRESHOLD, _RETAINED_BYTES):
        mallopt(_M_TRIM_THRESHOLD, _RETAINED_BYTES)
        _advise_huge_pages(libc, _RETAINED_BYTES * 7 // 8)


def _advise_huge_pages(libc: ctypes.CDLL, num_bytes: int) -> None:
    """Request transparent huge pages for the next `num_bytes` of the heap, to reduce TLB misses.

    The heap is grown by a block that is freed untouched, so it uses no memory, and the advice stays with its addresses.
    glibc's tunable for this is read only at program start.
    """
    libc.malloc.restype = ctypes.c_void_p
    if block := libc.malloc(ctypes.c_size_t(num_bytes)):
        page = block - block % mmap.PAGESIZE
        libc.madvise(ctypes.c_void_p(page), ctypes.c_size_t(num_bytes), MADV_HUGEPAGE)
        libc.free(ctypes.c_void_p(block))


_RETAINED_BYTES = 1 << 30
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # malloc.h
MADV_HUGEPAGE = 14  # sys/mman.h; Python builds from old systems lack this constant
