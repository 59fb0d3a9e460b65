"""Keeps code that runs only as a check from changing the program's files, by giving it temporary copies.

Restoring the files afterwards wouldn't do: the process may be killed first, the launcher uploads them meanwhile, and
other groups write the same ones. Only the calling thread is covered, and of native code only the savers named below.
"""

import builtins
import functools
import inspect
import io
import os
import shutil
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import safetensors.torch
import torch

from outlast.config.context.launch_context import launch_context
from outlast.core.run_dir.own_files import is_own_path
from outlast.errors import UserError
from outlast.launch.outputs.names import upwards
from outlast.programs.effects.open_files import hand_over
from outlast.utils.files.own_writes import is_own_write, own_writes
from outlast.utils.patching import assigned, replaced

_CACHING_MODULES = (
    *("importlib.", "_frozen_importlib", "tempfile."),
    *("torch._", "torch.hub.", "torch.utils.cpp_extension.", "triton.", "huggingface_hub.", "datasets."),
)
"""The files that these write aren't the program's results, and a compiler or other native code reads them."""
_INTERMEDIARIES = ("outlast.", "fsspec.", "filelock.")
"""Like the standard library, these write on behalf of their caller."""
_NATIVE_SAVERS = (
    (torch.serialization, "_open_zipfile_writer", 0, "name_or_buffer"),
    (torch.jit.RecursiveScriptModule, "save", 1, "f"),  # pyright: ignore[reportPrivateImportUsage]
    (safetensors.torch, "serialize_file", 1, "filename"),
)
"""The owner and the name of each function, and the position and the name of the argument that is the file."""
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
_CHANGED_ARGUMENTS = {"open": 1, "os.truncate": 1, "os.remove": 1, "os.rename": 2}
"""Audit events -> how many of their first arguments name a file that is changed."""

_active: list["_Diversion"] = []


@contextmanager
def diverting_writes(run_dir: Path, only: Collection[str] | None = None) -> Iterator[None]:
    """Context manager in which this thread writes, renames and removes only temporary copies of files.

    It reads what it has written, and a file that it has removed still seems to exist. Directories are real, but it may
    create one that exists. outlast's own files in the run directory are real too. Descriptors and memory maps that
    are still open at the end continue on the real files.

    Args:
        run_dir: The run directory.
        only: The absolute paths of the files to which that applies, if not to all.

    Raises:
        UserError: The code was about to change a file through a function that can't be diverted.
    """
    _install_audit_hook()
    with ExitStack() as stack:
        with own_writes():
            root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="outlast-"))).resolve()
        diversion = _Diversion(root, run_dir, only)
        stack.callback(diversion.redirect_open_files)
        stack.enter_context(assigned(launch_context, "is_diverted", diversion.diverts_save))
        _active.append(diversion)
        stack.callback(_active.remove, diversion)
        for owner, name, substitute in diversion.substitutes():
            stack.enter_context(replaced(owner, name, diversion.wrap(getattr(owner, name), substitute)))
        hdf5 = [(sys.modules["h5py.h5f"], "create", 0, "name")] if "h5py.h5f" in sys.modules else []
        for owner, name, position, keyword in (*_NATIVE_SAVERS, *hdf5):
            stack.enter_context(replaced(owner, name, diversion.wrap_saver(getattr(owner, name), position, keyword)))
        yield


@functools.cache
def _install_audit_hook() -> None:
    """Reject the changes that bypass the wrappers, as after `from os import remove`."""

    def on_event(event: str, args: tuple[Any, ...]) -> None:
        if not _active or event not in _CHANGED_ARGUMENTS or (event == "open" and not args[2] & _WRITE_FLAGS):
            return
        if _active[-1].diverts(args[0]):
            for path in map(_file_path, args[: _CHANGED_ARGUMENTS[event]]):
                if path and os.path.isfile(path):  # noqa: PTH113  (`Path` raises for some names)
                    raise UserError(
                        f"the script was about to change {path} in code that runs again, through a function that "
                        "outlast can't redirect: call it through its module, as in `os.remove(path)`"
                    )

    sys.addaudithook(on_event)


class _Diversion:
    """The temporary copies below a directory, and the functions that use them. Each takes the original one first."""

    def __init__(self, root: Path, run_dir: Path, only: Collection[str] | None) -> None:
        self._root = root
        # Removing or renaming a directory would affect the files in it.
        self._covered = None if only is None else {above for path in only for above in upwards(path)}
        self._run_dir = str(_file_path(run_dir))
        self._thread = os.getpid(), threading.get_ident()
        self._is_busy = False
        self._files = weakref.WeakSet[IO[Any]]()
        self._updated_in_place = set[int]()
        """The inodes of the copies that were opened for that, rather than to be extended."""

    @property
    def is_in_effect(self) -> bool:
        """Whether the present call is one of the checked code, rather than of another thread or of this class."""
        return self in _active and not self._is_busy and self._thread == (os.getpid(), threading.get_ident())

    def diverts(self, *names: Any, dir_fd: int | None = None) -> bool:
        """Return whether the present call, which names some files, is the checked code's and not outlast's."""
        if not self.is_in_effect or is_own_write() or not any(self._covers(name, dir_fd) for name in names):
            return False
        # The caller is the cheaper test, and decides for most of the calls that importing a library makes.
        return _is_called_by_program() and not is_own_path(str(_file_path(names[0])), self._run_dir)

    def diverts_save(self, name: Any) -> bool:
        """Return whether native code is given a copy in place of a file, whoever calls it."""
        return self.is_in_effect and self._covers(name)

    def _covers(self, name: Any, dir_fd: int | None = None) -> bool:
        if self._covered is None:
            return True
        if dir_fd is not None:  # as in `shutil.rmtree`
            name = Path(f"/proc/self/fd/{dir_fd}").readlink() / os.fsdecode(name)
        return str(_file_path(name)) in self._covered

    def substitutes(self) -> Iterator[tuple[Any, str, Callable[..., Any]]]:
        """Yield the owner and the name of each of Python's functions for files, with the method that stands in."""
        yield from ((module, "open", self._open) for module in (builtins, io))
        yield os, "open", self._open_descriptor
        yield os, "mkdir", self._make_directory
        yield from ((os, name, self._read) for name in ("stat", "lstat", "listxattr", "getxattr") if hasattr(os, name))
        yield from (
            (os, name, self._modify) for name in ("truncate", "chmod", "utime", "setxattr") if hasattr(os, name)
        )
        yield from ((os, name, self._move) for name in ("rename", "replace"))
        yield from ((os, name, self._remove) for name in ("remove", "unlink", "rmdir"))
        yield from ((os, name, self._link) for name in ("link", "symlink"))

    def wrap(self, original: Callable[..., Any], substitute: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that calls `substitute` for the checked code, and `original` for any other."""

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            names = args[:2] if substitute in (self._move, self._link) else args[:1]
            if not self.diverts(*names or [None], dir_fd=kwargs.get("dir_fd")):
                return original(*args, **kwargs)
            with replaced(self, "_is_busy", True):
                return substitute(original, *args, **kwargs)

        return call

    def wrap_saver(self, original: Callable[..., Any], position: int, keyword: str) -> Callable[..., Any]:
        """Like `wrap`, for a function that hands a file's name to native code, whoever calls it."""

        def call(*args: Any, **kwargs: Any) -> Any:
            if not self.diverts_save(kwargs[keyword] if keyword in kwargs else args[position]):
                return original(*args, **kwargs)
            with replaced(self, "_is_busy", True):
                if keyword in kwargs:
                    return original(*args, **kwargs | {keyword: self._writable(kwargs[keyword])})
                return original(*args[:position], self._writable(args[position]), *args[position + 1 :], **kwargs)

        return call

    def redirect_open_files(self) -> None:
        """Make the files that stay open, such as a log that is opened at its first use, continue the real ones."""
        for file in [*self._files]:
            with suppress(OSError, ValueError):  # as if it is closed
                file.flush()
        for copy in filter(Path.is_file, self._root.rglob("*")):
            is_in_place = copy.stat().st_ino in self._updated_in_place
            hand_over(copy, "/" / copy.relative_to(self._root), is_in_place)

    def _copy_of(self, name: Any) -> Path | None:
        path = _file_path(name)
        if path is None or path.is_relative_to(self._root):
            return path
        return self._root / path.relative_to("/") if self._covers(path) else None

    def _readable(self, name: Any) -> Any:
        copy = self._copy_of(name)
        return str(copy) if copy and copy.is_file() else name

    def _writable(self, name: Any, keeps_contents: bool = False) -> Any:
        if not (copy := self._copy_of(name)):
            return name
        copy.parent.mkdir(parents=True, exist_ok=True)
        if keeps_contents and not copy.exists() and Path(os.fsdecode(name)).is_file():
            shutil.copyfile(name, copy)
        return bytes(copy) if isinstance(name, bytes) else str(copy)

    def _open(self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("opener"):  # it decides which file that is
            with replaced(self, "_is_busy", False):
                self._files.add(opened := original(file, mode, *args, **kwargs))
                return opened
        if not set(mode) & set("wax+"):
            return original(self._readable(file), mode, *args, **kwargs)
        opened = original(self._writable(file, keeps_contents=not set(mode) & set("wx")), mode, *args, **kwargs)
        if _file_path(file):  # the program may open it again under its name, when the copy is gone
            buffer = getattr(opened, "buffer", opened)
            getattr(buffer, "raw", buffer).name = os.fspath(file)
        self._files.add(opened)
        if "r" in mode:
            self._updated_in_place.add(os.fstat(opened.fileno()).st_ino)
        return opened

    def _open_descriptor(self, original: Callable[..., int], path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        if kwargs.get("dir_fd") is not None or not _file_path(path):
            return original(path, flags, *args, **kwargs)
        if not flags & _WRITE_FLAGS:
            return original(self._readable(path), flags, *args, **kwargs)
        descriptor = original(self._writable(path, keeps_contents=True), flags, *args, **kwargs)
        if not flags & (os.O_APPEND | os.O_TRUNC):
            self._updated_in_place.add(os.fstat(descriptor).st_ino)
        return descriptor

    def _read(self, original: Callable[..., Any], path: Any = None, *args: Any, **kwargs: Any) -> Any:
        return original(self._readable(path) if kwargs.get("dir_fd") is None else path, *args, **kwargs)

    def _modify(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        copy = self._copy_of(path)
        if not copy or copy.is_file():
            original(copy or path, *args, **kwargs)

    def _move(self, _: Callable[..., None], src: Any, dst: Any, **__: Any) -> None:
        source = self._copy_of(src) if self._covers(src) else _file_path(src)
        if source and source.exists():
            with suppress(OSError):  # the destination may be a directory that only seems to have been removed
                shutil.move(source, self._writable(dst))
        self._remove(_, src)

    def _remove(self, _: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        if dir_fd is None and (copy := self._copy_of(path)) and copy.is_file():
            copy.unlink()

    def _link(self, *_: Any, **__: Any) -> None:
        """Make no link, because a real one could lead to a file of the check."""

    def _make_directory(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        try:
            original(path, *args, **kwargs)
        except FileExistsError:  # this code has created it when it first ran, or has only seemed to remove it
            if not Path(os.fsdecode(path)).is_dir():
                raise


def _file_path(name: Any) -> Path | None:
    """Return the absolute path of a file, or None for a descriptor, an open file or a device."""
    if not isinstance(name, str | bytes | os.PathLike):
        return None
    path = Path(os.path.abspath(os.fsdecode(name)))  # noqa: PTH100  (`resolve` would call the wrappers)
    is_device = any(map(path.is_relative_to, ("/dev", "/proc", "/sys"))) and not path.is_relative_to("/dev/shm")
    return None if is_device else path


def _is_called_by_program() -> bool:
    """Return whether the standard library is running on behalf of code whose files may be results."""
    frame = inspect.currentframe()
    while frame:
        module = f"{frame.f_globals.get('__name__')}."
        if not module.startswith(_INTERMEDIARIES):
            if module.startswith(_CACHING_MODULES):
                return False
            if module.partition(".")[0] not in sys.stdlib_module_names:
                return True
        frame = frame.f_back
    return True
