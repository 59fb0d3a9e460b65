"""Reverses the renames of a user's files by the code before training, so that a start can make them again.

A script may move `out` to `out.bak` and create a new `out`. A restart must not take that one for the user's, and
replace the backup with it. Each file is recognized by its inode, so a kill may interrupt any function here.
"""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import Namer, parent_of, upwards
from outlast.launch.outputs.records import Rename
from outlast.launch.outputs.restarts.storage import Area, FileStorage


def reuses_names(history: History) -> bool:
    """Return whether the program has put something else at a path from which it has moved a user's file."""
    return any(_inode_of(each.source) not in (None, each.inode) for each in history.renames.values())


def backup_directories(journal: Journal, history: History) -> set[str]:
    """Return the names of the directories above the renamed files, except for those that a reversal fills again."""
    namer = Namer(journal)
    targets = (namer.name_of(rename.target) for rename in history.renames.values())
    sources = (namer.name_of(rename.source) for rename in history.renames.values())
    above_targets = {above for name in targets for above in upwards(parent_of(name))}
    return above_targets - {above for name in sources for above in upwards(name)}


def reverse_renames(journal: Journal, storage: FileStorage) -> None:
    """Give the user's files their first paths. What the program has put at one goes aside."""
    for rename in reversed(journal.read().renames.values()):
        if _inode_of(rename.target) == rename.inode:
            journal.note(replace(rename, is_reversed=True))
            _move(journal, storage, rename.target, rename.source, "aside")


def repeat_renames(journal: Journal, storage: FileStorage) -> None:
    """Make the reversed renames that the current start hasn't made again. What it has at a target is undone."""
    for rename in journal.read().renames.values():
        if rename.is_reversed:
            if _inode_of(rename.source) == rename.inode:
                _move(journal, storage, rename.source, rename.target, "undone")
            journal.note(replace(rename, is_reversed=False))


def with_inode_of_copy(rename: Rename, is_source_reused: bool) -> Rename:
    """Return a rename with the inode that its file has in a copy of the working directory.

    A move to another file system is such a copy.

    Args:
        rename: Has the paths in that copy.
        is_source_reused: Whether the program has created something at the first of them.
    """
    source = _inode_of(rename.source)
    target = _inode_of(rename.target)
    if rename.inode in (source, target):
        return rename
    if rename.is_reversed and source and not target:
        return replace(rename, inode=source)
    if not rename.is_reversed and target and (is_source_reused or not source):  # otherwise the rename has failed
        return replace(rename, inode=target)
    return rename


def _inode_of(path: str) -> int | None:
    with suppress(OSError):
        return os.lstat(path).st_ino
    return None


def _move(journal: Journal, storage: FileStorage, source: str, target: str, area: Area) -> None:
    """Rename a file. Another one that is in the way goes to an area."""
    with suppress(OSError):
        if os.path.lexists(target):
            storage.move(Path(target), area, Namer(journal).name_of(target))
        Path(target).parent.mkdir(parents=True, exist_ok=True)
        Path(source).rename(target)
