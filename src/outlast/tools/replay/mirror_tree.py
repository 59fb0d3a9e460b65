"""The directory tree of a copy-on-write view of the file system.

It starts as a symbolic link to `/`. Before a write, the directories on the way are replaced by real ones that hold
links, and the file by a copy.
"""

import os
import shutil
import stat
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path

from outlast.utils.files.download_caches import download_caches
from outlast.utils.user_program import Program

MAX_SEARCHED_FILES = 20_000
"""How many entries below a program's working directory are searched for its outputs, nearest first."""
MAX_COPIED_BYTES = 1 << 28
"""The total size of the outputs that are copied in advance, smallest first."""
_COMPILER_CACHES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR")


class MirrorTree:
    """A copy-on-write view of the file system. One process at a time may change it.

    Attributes:
        root: The view of `/`.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        with suppress(FileExistsError):
            root.symlink_to("/")

    def view_of(self, path: str | Path) -> Path:
        """Return the place of an absolute path in the view, unless it is there already."""
        return Path(path) if Path(path).is_relative_to(self.root) else self.root / Path(path).relative_to("/")

    def view_of_program(self, program: Program) -> Program:
        """Return a program that runs from within the view, so that paths derived from `__file__` stay there."""
        if program.module_root:
            return replace(program, module_root=str(self.view_of(program.module_root)))
        self.detach(script := self.view_of(program.target))
        return replace(program, target=str(script))

    def cache_environment(self, directory: str, writable: Sequence[str]) -> dict[str, str]:
        """Return the variables that move temporary files and read-only caches into the view, or beside its parent.

        Args:
            directory: The program's working directory.
            writable: The directories that the program may change.
        """
        paths = {"TMPDIR": tempfile.gettempdir(), "XDG_CACHE_HOME": "~/.cache"}
        paths |= download_caches()
        # These start empty, because compilers run in subprocesses, whose writes the view doesn't see.
        env = {name: str(self.root.parent.with_name(name)) for name in _COMPILER_CACHES if "/" not in writable}
        for name, value in paths.items():
            path = Path(directory, Path(value).expanduser()).resolve()
            if not any(map(path.is_relative_to, writable)):
                self.detach(view := self.view_of(path))
                env[name] = str(view)
        return env

    def detach(self, path: Path, keeps_contents: bool = True) -> None:
        """Replace each link on the way to a path in the view, and the path itself, by a real directory or file."""
        chain = [each for each in (*reversed(path.parents), path) if each.is_relative_to(self.root)]
        for link, child in zip(chain, [*chain[1:], None], strict=True):
            if not link.is_symlink():
                continue
            original = link.resolve()
            staged = self.root.with_suffix(".staged")
            if original.is_dir():
                staged.mkdir()
                for name in _entries(original, child):
                    (staged / name).symlink_to(original / name)
            elif original.is_file() and keeps_contents:
                shutil.copy2(original, staged)
            elif original.exists() and not original.is_file():  # a device or a pipe
                return
            link.unlink()
            with suppress(FileNotFoundError):
                staged.rename(link)

    def detach_outputs(self, directory: Path, since: float, skipped: Path) -> None:
        """Copy what a run may have written below a directory, because native code writes without notice.

        Args:
            directory: The program's working directory.
            since: The Unix time from which a modification may be the run's.
            skipped: The run directory.
        """
        found = islice(_walk(directory, {skipped.resolve(), self.root.parent}), MAX_SEARCHED_FILES)
        recent = [(s.st_size if stat.S_ISREG(s.st_mode) else 0, path) for path, s in found if s.st_mtime >= since]
        budget = MAX_COPIED_BYTES
        for size, path in sorted(recent):
            if (budget := budget - size) < 0:
                return
            with suppress(OSError):  # it can't be read, or a live run has removed it
                self.detach(self.view_of(path))


def _walk(top: Path, skipped: set[Path]) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the entries below a directory, breadth first, except for hidden ones and Python environments."""
    pending = deque([top])
    seen = set(skipped)
    while pending:
        with suppress(OSError), os.scandir(pending.popleft()) as entries:
            for path in (Path(entry.path) for entry in entries if not entry.name.startswith((".", "__pycache__"))):
                with suppress(OSError):
                    if not stat.S_ISDIR((status := path.stat()).st_mode):
                        yield path, status
                    elif (real := path.resolve()) not in seen and not _is_environment(path):
                        seen.add(real)
                        pending.append(path)
                        yield path, status


def _is_environment(directory: Path) -> bool:
    return (directory / "pyvenv.cfg").exists() or (directory / "conda-meta").exists()


def _entries(directory: Path, needed: Path | None) -> list[str]:
    """Return the names in a directory. If it can't be listed, return only that of the entry that is needed."""
    try:
        return [entry.name for entry in directory.iterdir()]
    except PermissionError:
        return [needed.name] if needed else []
