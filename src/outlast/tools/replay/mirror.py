"""Runs a replayed program in a copy-on-write view of the file system, so that it reads its files but changes none.

Python's audit hooks report the writes. Those of native code are not seen, and are left for `sandbox` to deny.

An overlay mount would see all writes, but it needs user namespaces, which clusters often forbid.
"""

import builtins
import fcntl
import functools
import io
import multiprocessing
import os
import posix
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from outlast.tools.replay.mirror_tree import MirrorTree
from outlast.tools.replay.sandbox import SYSTEM_DIRS
from outlast.utils.files.own_writes import own_writes
from outlast.utils.import_hooks import when_imported
from outlast.utils.processes.start_methods import fork_by_default

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_CHANGES_CONTENTS = ("os.truncate", "os.chmod", "os.utime", "os.setxattr", "sqlite3.connect")
_ENTERS = ("os.mkdir", "os.chdir", "os.rmdir", "shutil.rmtree")
_CHANGES_ENTRIES = {"os.remove": slice(1), "os.rename": slice(2), "os.link": slice(1, 2), "os.symlink": slice(1, 2)}
"""Audit events -> their arguments that name a directory entry."""
_DESTROYS = ("open", "os.truncate", "os.chmod", "os.utime", "os.remove", "os.rename", "shutil.rmtree")
_DIVERTED: dict[str, dict[str, dict[str, str]]] = {
    "io": {"open": {"file": "r", "mode": ""}},
    "os": {
        "open": {"path": "r", "flags": ""},
        **{name: {"path": "a"} for name in ("mkdir", "chmod", "utime", "setxattr")},
        **{name: {"src": "r", "dst": "a"} for name in ("rename", "replace", "link")},
        "symlink": {"src": "", "dst": "a"},
        **{name: {"path": "r"} for name in ("stat", "lstat", "access", "listdir", "scandir", "chdir")},
        **{name: {"path": "r"} for name in ("listxattr", "getxattr")},
        **{name: {"path": "r"} for name in ("remove", "unlink", "rmdir")},  # only the view's own can be removed
    },
    "shutil": {"rmtree": {"path": "r"}},
    "tempfile": {"_mkstemp_inner": {"dir": "a/"}},
    "torch": {"save": {"obj": "", "f": "w"}},
    "torch.jit": {"save": {"m": "", "f": "w"}},
    "safetensors.torch": {"save_file": {"tensors": "", "filename": "w"}},
}
"""Module -> function -> its first parameters -> the mode of that file, with "/" for a directory, or "" if it is none.
"""


class Mirror:
    """Diverts one process's writes into a `MirrorTree`, which a replay's ranks share.

    Args:
        root: Where the view is kept. Its parent directory belongs to the replay.
        protected: A directory in which not even a new file may be created.
        writable: The directories that are written in place, except for `protected`.
    """

    denial = "the program changes {} although it isn't the leader: check run.is_leader first"
    """The error for a write that would destroy a file outside the view."""

    def __init__(self, root: Path, protected: Path, writable: Sequence[str] = ()) -> None:
        self._root = root
        self._protected = protected.resolve()
        self._writable = writable
        self._inside = threading.local()
        self._tree = MirrorTree(root)
        self.written = set[Path]()
        """The files that the program has opened for writing, by their paths outside the view."""
        self.on_read: Callable[[Path], None] = lambda path: None
        """Called with the path outside the view of each file that the program opens for reading."""

    def enter(self, directory: str) -> None:
        """Make the view of a directory the working directory, and divert this process's writes from now on."""
        # Loader workers create sockets there, and the view of TMPDIR may exceed the 107 bytes of a socket's path.
        short_path = f"/proc/{os.getpid()}/fd/{os.open(self._root.parent, os.O_PATH)}"
        vars(multiprocessing.current_process())["_config"]["tempdir"] = short_path
        fork_by_default()  # any other child would run the script's top level again, without the hooks below
        sys.addaudithook(self._on_event)
        for module in _DIVERTED:
            when_imported(module, self._divert)
        builtins.open = io.open
        os.chdir(self._tree.view_of(directory))

    def copy_into_view(self, path: str) -> str:
        """Return the path that a write to a file changes, at which the file now is if it exists."""
        target: str = self._target(path, "a")
        self._before_write("open", target, keeps_contents=True)
        return target

    def _on_event(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open" and args[2] & _WRITE_FLAGS:
            self._before_write(event, args[0], keeps_contents=not args[2] & os.O_TRUNC)
        elif event == "open" and (path := self._path(args[0])):
            self.on_read(self._outside(path))
        elif event in _CHANGES_CONTENTS or event in _ENTERS:
            self._before_write(event, args[0], keeps_contents=True)
        elif event in _CHANGES_ENTRIES:
            for name in args[_CHANGES_ENTRIES[event]]:
                self._before_write(event, name, keeps_contents=True, is_entry=True)

    def _before_write(self, event: str, name: Any, keeps_contents: bool, is_entry: bool = False) -> None:
        """Prepare a path in the view for a write.

        Raises:
            PermissionError: The write would destroy a file outside the view.
        """
        if not (path := self._path(name)):
            return
        self.written.add(self._outside(path))
        destroys = event in _DESTROYS and not (event == "open" and path.is_dir())  # which makes a temporary file
        if path.is_relative_to(self._root):
            with self._unobserved(), self._open_lock() as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                self._tree.detach(path.parent if is_entry else path, keeps_contents)
        elif destroys and self._is_read_only(path) and path.exists():
            raise PermissionError(self.denial.format(path))

    @own_writes()  # or a restart would put the file aside
    def _open_lock(self) -> io.TextIOWrapper:
        return self._root.with_suffix(".lock").open("w")

    def _divert(self, module: ModuleType) -> None:
        for name, parameters in _DIVERTED[module.__name__].items():
            if not (original := getattr(module, name, None)):  # such as torch.jit.save since PyTorch 2.16
                continue
            setattr(module, name, wrapper := self._diverting(original, parameters))
            for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
                if original in functions:
                    functions.add(wrapper)

    def _diverting(self, function: Callable[..., Any], parameters: dict[str, str]) -> Any:
        """Wrap a function so that it writes to the view of a file, and finds what was written there."""

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            given = dict(zip(parameters, args, strict=False)) | kwargs
            if "mode" in parameters:
                mode = given.get("mode")
            elif given.get("flags", 0) & _WRITE_FLAGS:
                mode = "a"
            else:
                mode = ""
            if all(value is None for key, value in kwargs.items() if key.endswith("dir_fd")):
                given |= {k: self._target(v, mode or parameters[k]) for k, v in given.items() if parameters.get(k)}
            first = [given.pop(key) for key in [*parameters][: len(args)]]
            return function(*first, *args[len(first) :], **given)

        return call

    def _target(self, name: Any, mode: str) -> Any:
        """Return the file to use in place of the one that the program has named."""
        if not (path := self._path(name)):
            return name
        writes = bool(set(mode) & set("wax+"))
        with suppress(OSError):  # the fast path, through functions that aren't wrapped
            if not writes and os.path.samestat(posix.stat(f"{self._root}{path}"), posix.stat(path)):
                return name
        with self._unobserved():
            view = self._tree.view_of(path)
            is_written = writes or (os.path.lexists(view) and view.resolve().is_relative_to(self._root))
            if is_written and self._is_read_only(path) and ("/" in mode or not path.is_dir()):
                name = str(path := view)
        if mode == "w":  # native code raises no audit event
            self._before_write("open", path, keeps_contents=False)
        return name

    def _path(self, name: Any) -> Path | None:
        """Return a file name as an absolute path, or None if it is a descriptor or this class's own."""
        if getattr(self._inside, "is_set", False) or not isinstance(name, str | bytes | os.PathLike):
            return None
        return Path(os.path.abspath(os.fsdecode(name)))  # noqa: PTH100 (`resolve` would leave the view)

    def _outside(self, path: Path) -> Path:
        return "/" / path.relative_to(self._root) if path.is_relative_to(self._root) else path

    def _is_read_only(self, path: Path) -> bool:
        """Return whether a path must not be written in place."""
        is_device = any(map(path.is_relative_to, SYSTEM_DIRS)) and not path.is_relative_to("/dev/shm")
        if is_device or path.is_relative_to(self._root.parent):
            return False
        real = path.resolve()
        return real.is_relative_to(self._protected) or not any(map(real.is_relative_to, self._writable))

    @contextmanager
    def _unobserved(self) -> Iterator[None]:
        self._inside.is_set = True
        try:
            yield
        finally:
            self._inside.is_set = False
