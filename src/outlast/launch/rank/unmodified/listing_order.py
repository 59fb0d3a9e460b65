"""Gives a script's directory listings the order that they had at the run's first start, on any host.

A file system lists a directory in an order of its own, on which a seeded split of `glob("*.png")` depends. So this
module replaces `os.listdir` and `os.scandir`, which `glob`, `os.walk` and `pathlib` call. Imports don't call them.
Imports no torch, because every Python process that a rank starts imports this module.
"""

import glob
import json
import os
import socket
import sys
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Self

from outlast.core.run_dir.own_files import is_own_path
from outlast.launch.outputs.names import ASIDE_PREFIX
from outlast.launch.rank.unmodified.listing_record import ListingRecord, SharedListingRecord
from outlast.utils.files.download_caches import CACHING_PACKAGES, reported_caches
from outlast.utils.files.own_writes import is_own_write
from outlast.utils.files.writer_hooks import flush_hooks
from outlast.utils.user_sources import is_user_module

if TYPE_CHECKING:
    from outlast.config.context.launch_context import LaunchContext

_VARIABLE = "OUTLAST_RANK_LISTINGS"
"""Environment variable with the arguments of `follow_record`, for the interpreters that a rank starts."""
_HELPERS = ("os.", "glob.", "pathlib.", "fsspec.", "outlast.programs.loops.", "outlast.programs.data.")
"""The modules that list a directory for their callers. outlast's do so if a program's data is a lazy `Path.glob`."""
_UNORDERED = ("importlib", "importlib_metadata", "pkgutil", "pkg_resources", "shutil")
"""The packages that look for modules, or copy or delete a whole tree."""
_STDLIB = sysconfig.get_path("stdlib")

_record: ListingRecord


def order_listings(context: "LaunchContext") -> None:
    """Order the listings of this rank and its descendants, if a launcher has started it."""
    from outlast.config.context.placement import StandaloneLighthouse  # the descendants need neither
    from outlast.programs.records.script_start import read_start

    plan = context.plan
    if not plan.placement:
        return
    run_dir = Path(plan.config.job.run_dir).absolute()
    store = plan.config.checkpoint.store
    start = read_start(run_dir)
    is_shared = bool(start and start.shares_listings)
    can_agree = bool(store) or not isinstance(plan.placement, StandaloneLighthouse)
    launch = f"{plan.launched_at or socket.gethostname()}"
    pid = os.getpid()

    def is_training() -> bool:
        return context.has_begun and not context.is_between_trainings

    def may_propose() -> bool:
        return can_agree and os.getpid() == pid and not context.has_begun

    os.environ[_VARIABLE] = json.dumps([str(run_dir), launch, is_shared])
    if is_shared:
        _install(SharedListingRecord(run_dir, store, may_propose))
    else:
        _install(ListingRecord(run_dir, launch, is_training))


def follow_rank() -> None:
    """Order the listings of an interpreter that a rank has started, such as a loader's spawned worker."""
    if _VARIABLE in os.environ:
        follow_record(*json.loads(os.environ[_VARIABLE]))


def follow_record(run_dir: str, launch: str, is_shared: bool) -> None:
    """Order the listings of a process that isn't a rank. See `ListingRecord` for the arguments."""
    os.environ[_VARIABLE] = json.dumps([run_dir, launch, is_shared])
    if is_shared:
        _install(SharedListingRecord(Path(run_dir), "", may_propose=lambda: False))
    else:
        _install(ListingRecord(Path(run_dir), launch, is_training=lambda: True))


def _install(record: ListingRecord) -> None:
    global _record
    _record = record
    flush_hooks.append(record.flush)
    scandir = os.scandir
    for name, replacement in (("listdir", _ListDir(os.listdir)), ("scandir", _ScanDir(scandir))):
        setattr(os, name, replacement)
        os.supports_fd.add(replacement)
    globber: Any = getattr(glob, "_StringGlobber", None)
    if getattr(globber, "scandir", None) is scandir:  # Python 3.13's `Path.glob` has bound it already
        globber.scandir = os.scandir


class _Replacement:
    """Stands for a function of `os`. Like that, it is pickled by name, and doesn't become a method in a class."""

    def __init__(self, function: Callable[[Any], Any]) -> None:
        self.__wrapped__ = function
        self.__name__ = self.__qualname__ = function.__name__
        self.__module__ = "os"

    def __reduce__(self) -> str:
        return self.__name__


class _ListDir(_Replacement):
    def __call__(self, path: Any = None) -> list[Any]:
        names = self.__wrapped__(path)
        caller = _calling_module(sys._getframe().f_back)
        if _is_outlast(caller):
            return names
        return _in_order(path, caller, names, names)


class _ScanDir(_Replacement):
    def __call__(self, path: Any = None) -> Any:
        caller = _calling_module(sys._getframe().f_back)
        if _is_outlast(caller):
            return self.__wrapped__(path)
        with self.__wrapped__(path) as iterator:  # even the first entry depends on all names
            entries = list(iterator)
        return _Entries(iter(_in_order(path, caller, [entry.name for entry in entries], entries)))


class _Entries:
    """The result of `os.scandir`."""

    def __init__(self, entries: Iterator[Any]) -> None:
        self._entries = entries

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Drop the remaining entries."""
        self._entries = iter(())


def _calling_module(frame: FrameType | None) -> str:
    """Return the name of the module for which a frame lists a directory."""
    while frame:
        name = str(frame.f_globals.get("__name__"))
        if not f"{name}.".startswith(_HELPERS):
            return name
        frame = frame.f_back
    return ""


def _is_outlast(module: str) -> bool:
    return module.startswith("outlast.") and not is_user_module(module)


def _in_order(path: Any, caller: str, names: list[Any], entries: list[Any]) -> list[Any]:
    """Return a directory's entries in the run's order, given their names, which are all strings or all bytes."""
    if not names:
        return entries
    joined = b"/".join(names) if isinstance(names[0], bytes) else os.fsencode("/".join(names))
    encoded = joined.split(b"/")  # much faster than encoding each name
    prefix = os.fsencode(ASIDE_PREFIX)
    if prefix in joined:
        entries = [entry for entry, name in zip(entries, encoded, strict=True) if not name.startswith(prefix)]
        encoded = [name for name in encoded if not name.startswith(prefix)]
    if len(entries) < 2 or caller.partition(".")[0] in _UNORDERED:
        return entries
    directory = os.path.realpath(f"/proc/self/fd/{path}" if isinstance(path, int) else os.fsdecode(path or "."))
    if not _may_hold_data(f"{directory}/", caller):
        return entries
    found = sorted(range(len(encoded)), key=encoded.__getitem__)
    positions = _record.positions(os.fsencode(directory), [encoded[index] for index in found], found)
    ordered = list(entries)
    for index, position in zip(found, positions, strict=True):
        ordered[position] = entries[index]
    return ordered


def _may_hold_data(directory: str, caller: str) -> bool:
    """Return False for the system's directories, and for a library's look at code, a checkpoint or its cache."""
    if is_own_write():  # the caller is unknown if one of the `_HELPERS` lists a directory for outlast itself
        return False
    if directory.startswith(("/proc/", "/sys/", "/dev/")) and not directory.startswith("/dev/shm/"):
        return False
    if is_user_module(caller):  # it may read a dataset from a cache or a package
        return True
    if "/site-packages/" in directory or "/dist-packages/" in directory or directory.startswith(f"{_STDLIB}/"):
        return False
    if is_own_path(directory.removesuffix("/"), os.path.realpath(_record.run_dir)):  # as torch loads a checkpoint
        return False
    caches = reported_caches() if caller.partition(".")[0] in CACHING_PACKAGES else []
    return not directory.startswith(tuple(f"{os.path.realpath(cache)}/" for cache in caches))
