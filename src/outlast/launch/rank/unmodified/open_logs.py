"""Keeps a log or a result in the run's first file, if each process gives it another name, as with a timestamp."""

import stat
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from outlast.config.context.launch_context import launch_context
from outlast.launch.outputs.journal import Journal, note
from outlast.launch.outputs.names import temporary_root
from outlast.launch.outputs.records import Write
from outlast.programs.effects.open_files import hand_over
from outlast.utils.files.open_files import files_open_for_writing, writing_descriptors
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.log import logger
from outlast.utils.processes.shutdown import flush_files


@own_writes()
def open_logs() -> set[Path]:
    """Return the resolved paths of the files that the script has created, and holds open only for writing."""
    write_only = set[Path]()
    for link in writing_descriptors():
        with suppress(OSError):  # it has been closed meanwhile
            if not link.lstat().st_mode & stat.S_IRUSR:  # the link's permissions are those of the descriptor
                write_only.add(link.readlink())
    return {path for path in _created_files(write_only) if not temporary_root(str(path))}


@own_writes()
def continue_first_logs(first: Collection[Path]) -> None:
    """Make the open logs write to those of the first process, whose names may come from an untrusted store."""
    for new, old in pair_renamed(open_logs(), {*first}):
        exists = old.exists() or old.is_symlink()
        if old.name.startswith(".") or (exists and (old.is_symlink() or not _created_files({old}))):
            continue
        flush_files()
        if exists:
            hand_over(new, old, is_in_place=False)
            new.unlink()
        else:  # the arrival gives it the checkpoint's rows
            new.rename(old)
            note(Write(str(old), "log", in_training=False, replaces=True, is_owned=True))
        _link(new, old)


@own_writes()
def link_to_first_file(name: str, first: Path) -> None:
    """Make a name lead to one of the run's files beside it. That file's path may come from an untrusted store."""
    old = first.resolve()
    new = old.with_name(name)
    if first.is_symlink() or new.is_symlink() or not (old.is_file() and _created_files({old})):
        return
    if new.exists() and not _is_from_this_start(new):
        return
    with suppress(FileExistsError):  # another rank has done the same
        new.unlink(missing_ok=True)
        _link(new, old)
        # A checkpoint may have the new name in a variable, so a new host needs the link too.
        note(Write(str(new), in_training=False, replaces=True, is_owned=True))


def _is_from_this_start(path: Path) -> bool:
    """Return whether a file is one that this start has completed before training, such as its settings."""
    journal = Journal.of_this_program()
    assert journal
    history = journal.read()
    prepared = (history.preparing | history.prepared.keys()) - history.written_in_training
    is_prepared = any(Path(each).resolve() == path for each in prepared if each.endswith(f"/{path.name}"))
    return is_prepared and bool(_created_files({path})) and path not in files_open_for_writing()


def _link(new: Path, old: Path) -> None:
    new.symlink_to(old.name)
    logger.info(f"outlast: {new} is now a link to {old}, with which the run began")


def pair_renamed(own: set[Path], first: set[Path]) -> list[tuple[Path, Path]]:
    """Pair the paths that only one of two processes has, if no further one has their directory and extension."""
    groups = defaultdict[tuple[Path, str], list[Path]](list)
    for path in (*(own - first), *(first - own)):
        groups[path.parent, path.suffix].append(path)
    pairs = [paths for paths in groups.values() if len(paths) == 2]
    return [(new, old) for new, old in pairs if new in own and old in first]


def owned_paths() -> set[str]:
    """Return the paths of the files that this run has created, unless peers may be using them."""
    location = launch_context.plan.files
    if not (location and launch_context.is_only_group):
        return set()
    return Journal(**vars(location)).read().owned


def _created_files(paths: set[Path]) -> set[Path]:
    """Return those of some resolved paths that are among the `owned_paths`."""
    names = {path.name for path in paths}
    return paths & {Path(path).resolve() for path in owned_paths() if path.rpartition("/")[2] in names}
