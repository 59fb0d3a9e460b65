"""What an integration records and asks about its trainer's own checkpoints. Without a store, nothing is recorded."""

import glob
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from outlast.launch.outputs.disk import files_in, has_foreign_file
from outlast.launch.outputs.journal import Journal, note
from outlast.launch.outputs.names import root_of
from outlast.launch.outputs.records import Checkpoint, Directory, Finding, version_of

_completed = set[str]()
"""The checkpoints that this process's trainer has written."""


@contextmanager
def writing(path: str | Path) -> Iterator[None]:
    """Context manager in which a trainer writes a checkpoint's directory. What goes there later is the script's."""
    _completed.discard(_absolute(path))
    yield
    _completed.add(_absolute(path))


def on_write(path: str) -> None:
    """Record a file as a result if the script is about to add it to a checkpoint, as a callback may."""
    if root_of(path, _completed):
        note(Checkpoint(path, "addition"))


def note_location(directory: str | Path, pattern: str) -> None:
    """Record a glob pattern for the trainer's checkpoints in a directory, where this run's replace another run's."""
    note(Directory(_absolute(directory), checkpoint_pattern=f"{glob.escape(os.path.realpath(directory))}/{pattern}"))


def note_best(path: str | Path, training: int, callback: str = "") -> None:
    """Record that a checkpoint is now the best one of a training or of its callback, in place of the previous one."""
    if journal := Journal.of_this_rank():
        journal.note(Checkpoint(_absolute(path), "best", training=training, callback=callback))


def note_only_weights(path: str | Path) -> None:
    """Record that a checkpoint has no training state, which makes it a result."""
    note(Checkpoint(_absolute(path), "only weights"))


def note_irreplaceable(path: str | Path) -> None:
    """Record that no other host could rebuild a best checkpoint."""
    note(Checkpoint(_absolute(path), "irreplaceable"))


def adopt(path: str | Path) -> None:
    """Record that a checkpoint is known to be this run's, even if it was written before this launch."""
    for file in files_in(Path(_absolute(path))):
        note(Finding(str(file), "adopted", version_of(file)))


def note_lost(file: str | Path, training: int, is_best: bool) -> None:
    """Record that this host has ended training without a file of a best checkpoint or, if it has none, its last one."""
    note(Checkpoint(_absolute(file), "lost best" if is_best else "lost last", training=training))


def is_incomplete(path: str | Path) -> bool:
    """Return whether an earlier host has written a file of a checkpoint that this host hasn't received."""
    journal = Journal.of_this_rank()
    outdated = journal.read().launch.outdated if journal else {}
    below = (file for file in outdated if Path(file).resolve().is_relative_to(Path(path).resolve()))
    return any(version_of(file) == outdated[file] for file in below)


def is_missing(file: str | Path) -> bool:
    """Return whether outputs are copied to a store, and this host lacks this run's newest version of a file."""
    if not (journal := Journal.of_this_rank()):
        return False
    path = Path(_absolute(file))
    return not path.exists() or has_foreign_file(path, journal.read()) or is_incomplete(path)


def _absolute(path: str | Path) -> str:
    return os.path.abspath(path)  # noqa: PTH100 (`resolve` would follow links)
