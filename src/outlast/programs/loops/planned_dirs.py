"""Keeps a script's output in one directory, if each start names another that only training creates.

`launch/rank/unmodified/output_dirs.py` recognizes a directory by the call that creates it before training. A *planned*
one doesn't exist yet when the loop begins, so it is recognized by the variable that holds a path in it.
"""

import os
from collections.abc import Iterator, Mapping
from itertools import islice, takewhile
from pathlib import Path, PosixPath, PurePosixPath

from outlast.config.context.launch_context import launch_context
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import KEYED
from outlast.utils.files.own_writes import own_writes

_MAX_DEPTH = 3
_MAX_PATHS = 2000
_MAX_PATH_LENGTH = 4096

StoredDirs = Mapping[str, tuple[int, str]]
"""A variable's name -> how many levels above its path a directory is, and that directory."""


class PlannedDirs:
    """The directories that were missing when the loop began, and to which the script's initial values lead.

    Args:
        program: Has those values.
        stored: The result of `export` in the checkpoint, whose files have been restored.
    """

    @own_writes()  # or a file that the script creates there would count as a cache
    def __init__(self, program: TrackedProgram, stored: StoredDirs) -> None:
        self._stored = stored
        self._cwd = Path.cwd()
        self._missing = dict[str, list[Path]]()
        """By name, a path and those of its parents that were missing."""
        for name, value in initial_paths(program):
            path = Path(os.path.realpath(value))
            self._missing[name] = [*takewhile(lambda each: not os.path.lexists(each), (path, *path.parents))]

    def link_to_first(self) -> None:
        """Make each directory that this process names differently lead to the checkpoint's."""
        for name, (level, first) in self._stored.items():
            missing = self._missing.get(name, [])
            if level < len(missing) and (self._cwd / first).is_dir():
                launch_context.link_output_dir(missing[level], self._cwd / first)

    @own_writes()
    def export(self) -> StoredDirs:
        """Return those that training has created. No other value is stored, because it may be a secret."""
        created = dict(self._stored)
        for name, missing in self._missing.items():
            level = next((level for level, path in enumerate(missing) if os.path.isdir(path)), None)  # noqa: PTH112
            if level is not None:
                created[name] = level, str(missing[level].resolve()).removeprefix(f"{self._cwd}/")
        return created


def initial_paths(program: TrackedProgram) -> Iterator[tuple[str, Path]]:
    """Return the initial values near the script's variables that may be paths, with their names."""
    return islice(_all_initial_paths(program), _MAX_PATHS)


def _all_initial_paths(program: TrackedProgram) -> Iterator[tuple[str, Path]]:
    for entry in program.initial.entries.values():
        if entry.kind in KEYED and entry.contents and len(entry.owners) <= _MAX_DEPTH:
            for key, value in islice(entry.contents.items(), _MAX_PATHS // 4):  # a vocabulary mustn't use up the limit
                if type(key) is str and _may_be_path(value):
                    yield entry.name_of(key), Path(value)


def _may_be_path(value: object) -> bool:
    text = str(value) if type(value) in (PosixPath, PurePosixPath) else value
    return type(text) is str and 0 < len(text) < _MAX_PATH_LENGTH and text.isprintable()
