"""Reverses the renames of a user's files by the code before training, so that a start can make them again.

A script may move `out` to `out.bak` and create a new `out`. A restart must not take that one for the user's, and
replace the backup with it. Each file is recognized by its inode, so a kill may interrupt any function here.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal


def reuses_names(history: History) -> bool:
    """Return whether the program has put something else at a path from which it has moved a user's file."""
    return any(_inode_of(each.source) not in (None, each.inode) for each in history.renames.values())


def reverse_renames(journal: Journal, hide: Callable[[str], object]) -> None:
    """Give the user's files their first paths. `hide` moves away what the program has put at one."""
    renames = [each for each in journal.read().renames.values() if _inode_of(each.target) == each.inode]
    journal.note(*(replace(each, is_reversed=True) for each in renames))
    for rename in reversed(renames):
        if os.path.lexists(rename.source):
            hide(rename.source)
        _move(rename.target, rename.source)


def repeat_renames(journal: Journal) -> None:
    """Make the reversed renames that the current start hasn't made again."""
    for rename in journal.read().renames.values():
        if rename.is_reversed:
            if _inode_of(rename.source) == rename.inode:
                _move(rename.source, rename.target)
            journal.note(replace(rename, is_reversed=False))


def _inode_of(path: str) -> int | None:
    with suppress(OSError):
        return os.lstat(path).st_ino
    return None


def _move(source: str, target: str) -> None:
    """Rename a file, unless that would replace another."""
    with suppress(OSError):
        if not os.path.lexists(target):
            Path(target).parent.mkdir(parents=True, exist_ok=True)
            Path(source).rename(target)
