"""The names that a program's files have below `STORE/outputs`.

Paths and names are strings here and in `selection`, because a `Path` for each of 10,000 files is too slow.
"""

import os
import re
import shlex
from collections.abc import Collection, Iterator
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

from outlast.config.context.rank_plan import OutputLocation

OUTSIDE, LOGS = "_root", "_logs"
"""The directories in the store for files outside the working directory, and for the logs of the ranks."""
APPENDED, CHUNKS, FINISHED, PARTIAL = "_appended/", "_chunks/", "_finished/", "_partial/"
"""The directories in the store that hold no outputs; see `transfer` and `log_chunks`."""
_RESERVED = (f"{OUTSIDE}/", f"{LOGS}/", APPENDED, CHUNKS, FINISHED, PARTIAL)
RESTARTS = "_restarts"
"""The subdirectory for the files that later processes wrote before training, under names that were taken."""
ASIDE_PREFIX = ".outlast-aside-"
"""The prefix of a directory that holds a run's files on another file system; see `restarts/storage.py`."""
TEMPORARY_MARK = "outlast_"
"""With `TEMPORARY_DIGITS` after it, this is in the name of what a script has created with `tempfile`."""
TEMPORARY_DIGITS = 12
_TEMPORARY_ROOT = re.compile(rf".*?{TEMPORARY_MARK}[0-9a-f]{{{TEMPORARY_DIGITS}}}[^/]*")
SHARED_MEMORY = "/dev/shm"
"""The directory among the devices that holds ordinary files."""
RUN_LOGS = ("logs/g*.log", "tensorboard/**/*")
RUN_FILES = (*RUN_LOGS, "profile/**/*", "wandb/offline-*/**/*", "samples.md")
"""What the launcher and the built-in trainer write into the run directory, besides checkpoints and events."""


def _real_path(path: str) -> str:
    return os.path.realpath(path)


class Namer:
    """Gives a program's files their names. It resolves each directory once, so use it only briefly."""

    def __init__(self, location: OutputLocation) -> None:
        self._prefix = location.cwd.removesuffix("/") + "/"
        self._resolve = cache(_real_path)
        self._excluded = location.excluded

    def is_excluded(self, path: str) -> bool:
        """Return whether `checkpoint.exclude` covers a path."""
        return bool(self._excluded and (root_of(path, self._excluded) or root_of(self._resolved(path), self._excluded)))

    def _resolved(self, path: str) -> str:
        directory, _, base = path.rpartition("/")
        return f"{self._resolve(directory or '/').removesuffix('/')}/{base}"

    def name_of(self, path: str) -> str:
        """Return a path's name among the outputs. A symbolic link has its own name, and not that of its target."""
        for each in (self._resolved(path), path):
            name = each.removeprefix(self._prefix)
            if each.startswith(self._prefix) and not name.startswith(_RESERVED):
                return name
        return f"{OUTSIDE}{path}"


def path_of(location: OutputLocation, name: str) -> Path:
    """Return the local path that corresponds to an output's name. It may be anywhere."""
    return Path(path_string_of(location, name))


def path_string_of(location: OutputLocation, name: str) -> str:
    """Return `path_of` as a string, for code that handles each of the program's files."""
    first, _, rest = name.partition("/")
    if first == OUTSIDE:
        return os.path.join("/", rest)  # noqa: PTH118
    if first == LOGS:
        return os.path.join(location.run_dir, "logs", rest)  # noqa: PTH118
    return os.path.join(location.cwd, name)  # noqa: PTH118


def is_excluded(location: OutputLocation, name: str) -> bool:
    """Return whether `checkpoint.exclude` covers an output."""
    return bool(location.excluded) and Namer(location).is_excluded(path_string_of(location, name))


def exclude_option(names: Collection[str]) -> str:
    """Return the flag that excludes some outputs."""
    paths = (name.removeprefix(OUTSIDE) if name.startswith(f"{OUTSIDE}/") else name for name in sorted(names))
    return f"--checkpoint.exclude {shlex.quote(','.join(paths))}"


def is_run_file(name: str) -> bool:
    """Return whether an output's name is that of a file in the run directory, rather than one of the program's."""
    return any(fnmatch(name, pattern.replace("**/", "")) for pattern in RUN_FILES if not pattern.startswith("logs/"))


def temporary_root(path: str) -> str | None:
    """Return the script's own temporary file or directory that a path is or lies in, if any."""
    match = TEMPORARY_MARK in path and _TEMPORARY_ROOT.match(path)
    return match[0] if match else None


def parent_of(path: str) -> str:
    """Return the directory of a path or a name, which is "" at the top."""
    return path.rpartition("/")[0]


def upwards(path: str) -> Iterator[str]:
    """Yield a path or a name, and then each directory above it except for the top."""
    while path:
        yield path
        path = path.rpartition("/")[0]


def root_of(path: str, roots: Collection[str]) -> str | None:
    """Return the innermost of some paths or names that is equal to another one or above it, or None."""
    while path and roots:
        if path in roots:
            return path
        path = path.rpartition("/")[0]
    return None
