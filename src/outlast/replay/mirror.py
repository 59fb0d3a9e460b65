"""Runs a replayed program in a copy-on-write view of the file system, so that it reads its files but changes none.

Python's audit hooks report the writes. Those of native code are not seen, except for `torch.save` and safetensors.
"""

import builtins
import fcntl
import functools
import io
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from outlast.replay.mirror_tree import MirrorTree
from outlast.utils.import_hooks import when_imported

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
_CHANGES_CONTENTS = ("os.truncate", "os.chmod", "os.utime", "sqlite3.connect")
_ENTERS = ("os.mkdir", "os.chdir", "os.rmdir", "shutil.rmtree")
_CHANGES_ENTRIES = {"os.remove": slice(1), "os.rename": slice(2), "os.link": slice(1, 2), "os.symlink": slice(1, 2)}
"""Audit events -> their arguments that name a directory entry."""
_DESTROYS = ("open", "os.truncate", "os.remove", "os.rename", "shutil.rmtree")
_SHARED = re.compile(r"^/(dev|proc|sys)/|/(\.cache|\.triton|__pycache__|torchinductor_[^/]*)/")
"""Matches the paths of devices and caches, which are written in place."""


class Mirror:
    """Diverts one process's writes into a `MirrorTree`, which a replay's ranks share.

    Args:
        root: Where the view is kept. Its parent directory belongs to the replay.
        protected: A directory in which not even a new file may be created.
    """

    def __init__(self, root: Path, protected: Path) -> None:
        self._root, self._protected, self._started = root, protected.resolve(), time.time()
        self._inside = threading.local()
        self._redirected = set[Path]()
        self._tree = MirrorTree(root)
        self.written = set[Path]()
        """The files that the program has opened for writing, by their paths outside the view."""
        self.on_read: Callable[[Path], None] = lambda path: None
        """Called with the path outside the view of each file that the program opens for reading."""

    def enter(self, directory: str) -> None:
        """Make the view of a directory the working directory, and divert this process's writes from now on."""
        sys.addaudithook(self._on_event)
        builtins.open = io.open = self._diverting(io.open, 0, "file", mode_at=1)
        when_imported("torch", functools.partial(self._divert, "save", "f"))
        when_imported("safetensors.torch", functools.partial(self._divert, "save_file", "filename"))
        os.chdir(self._tree.view_of(directory))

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
            with self._exclusively():
                self._tree.detach(path.parent if is_entry else path, keeps_contents)
        elif destroys and self._is_precious(path):
            raise PermissionError(f"the program changes {path} although it isn't the leader: check run.is_leader first")

    def _divert(self, name: str, parameter: str, module: ModuleType) -> None:
        setattr(module, name, self._diverting(getattr(module, name), 1, parameter))

    def _diverting(self, function: Callable[..., Any], at: int, parameter: str, mode_at: int | None = None) -> Any:
        """Wrap a function whose argument number `at` names a file, so that it writes to the view of that file."""

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            mode = "w" if mode_at is None else str(args[mode_at] if len(args) > mode_at else kwargs.get("mode", "r"))
            if len(args) > at:
                args = (*args[:at], self._target(args[at], mode), *args[at + 1 :])
            elif parameter in kwargs:
                kwargs[parameter] = self._target(kwargs[parameter], mode)
            return function(*args, **kwargs)

        return call

    def _target(self, name: Any, mode: str) -> Any:
        """Return the file to open in place of the one that the program has named."""
        writes = bool(set(mode) & set("wax+"))
        if not (writes or self._redirected) or not (path := self._path(name)):
            return name
        if writes and not path.is_relative_to(self._root) and not path.is_dir() and self._is_precious(path):
            self._redirected.add(path)
        if path in self._redirected:
            name = str(path := self._tree.view_of(path))
        if writes:
            self._before_write("open", path, keeps_contents="w" not in mode)
        return name

    def _path(self, name: Any) -> Path | None:
        """Return a file name as an absolute path, or None if it is a descriptor or this class's own."""
        if getattr(self._inside, "is_set", False) or not isinstance(name, str | bytes | os.PathLike):
            return None
        return Path(os.path.abspath(os.fsdecode(name)))  # noqa: PTH100 (`resolve` would leave the view)

    def _outside(self, path: Path) -> Path:
        return "/" / path.relative_to(self._root) if path.is_relative_to(self._root) else path

    def _is_precious(self, path: Path) -> bool:
        """Return whether a path outside the view is in the recorded run, or holds data from before the replay."""
        if path.is_relative_to(self._root.parent):
            return False
        if path.resolve().is_relative_to(self._protected):
            return True
        try:
            status = path.stat()
        except OSError:
            return False
        return status.st_size > 0 and status.st_mtime < self._started and not _SHARED.search(f"{path}/")

    @contextmanager
    def _exclusively(self) -> Iterator[None]:
        self._inside.is_set = True
        try:
            with self._root.with_suffix(".lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                yield
        finally:
            self._inside.is_set = False
