"""What a launcher finds out about its disk before its first start: which files are the run's, and which no longer are.

A run may have been on this disk under another journal, as when a container gets a new host name or the directory has
moved, and anybody may have written at its paths since.
"""

import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from outlast.errors import ConfigError
from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import CLOCK_TICK_NS, HEARTBEAT_S, Journal, Neighbor
from outlast.launch.outputs.names import OUTSIDE, is_excluded, path_of, root_of, upwards
from outlast.launch.outputs.records import Directory, Finding, Finished, Record, Role, Write, version_of
from outlast.launch.outputs.restarts.arrival import rename_foreign
from outlast.launch.outputs.restarts.manifest import RESULT_KINDS, Entry, Kind, Manifest
from outlast.launch.outputs.restarts.ownership import RunFiles, is_file, is_prepared
from outlast.launch.outputs.restarts.renames import with_inode_of_copy
from outlast.launch.outputs.restarts.storage import FileStorage, is_directory
from outlast.utils.messages.formatting import join_some

_SLACK_NS = round(2e9 * HEARTBEAT_S)


def adopt_journal(journal: Journal, neighbor: Neighbor) -> None:
    """Record the files that another journal of this run has, and that this one doesn't know."""
    other = neighbor.history
    known = journal.read()
    other_cwd = neighbor.cwd

    def here(path: str) -> str:  # the working directory may have moved
        return journal.cwd + path.removeprefix(other_cwd) if root_of(path, [other_cwd]) else path

    records = list[Record]()
    for path in other.created_dirs:
        if here(path) not in known.created_dirs:
            records.append(Directory(here(path), "new", is_created=True, in_training=path not in other.prepared_dirs))
    for path in other.owned:
        if here(path) in known.owned:
            continue
        if is_prepared(path, other, version_of(here(path))):
            records.append(Write(here(path), in_training=False, is_owned=True))
        else:
            records.append(Role(here(path), "result"))
            if path in other.logs or path in other.tensor_files:
                records.append(Write(here(path), "log" if path in other.logs else "tensors"))
            if path in other.preparing:  # what is at that path is an interrupted start's, and not another job's
                records.append(Write(here(path), in_training=False))
    records += [Role(path, "consulted") for path in {*map(here, other.consulted)} - known.consulted]
    records += [Role(path, "unordered") for path in {*map(here, other.unordered)} - known.unordered]
    records += [Role(path, "shared") for path in {*map(here, other.shared)} - known.shared]
    records += [Role(path, "consumed") for path in {*map(here, other.consumed)} - known.consumed]
    records += [Role(path, "original") for path in {*map(here, other.originals)} - known.originals]
    created = other.owned | other.created_dirs
    known_sources = {rename.source for rename in known.renames.values()}
    for rename in other.renames.values():
        moved = replace(rename, source=here(rename.source), target=here(rename.target))
        if moved.source in known_sources:
            continue
        if rename.target not in created:  # otherwise the program may have replaced the user's file
            moved = with_inode_of_copy(moved, is_source_reused=rename.source in created)
        records.append(moved)
    if other.has_finished:
        records.append(Finished())
    journal.note(*records)


def adopt_manifests(journal: Journal, manifests: Sequence[Manifest]) -> set[str]:
    """Record the files that no journal knows, but that have a manifest's contents.

    Returns:
        The names of the other files at the run's paths in the working directory, which the first start didn't see.
    """
    files = RunFiles.of(journal, journal.read())
    adopted = set[str]()
    foreign = set[str]()
    for name, versions in _versions_by_name(manifests).items():
        path = path_of(journal, name)
        originals = (each.originals[name] for each in manifests if name in each.originals)
        if name in files or name in files.shared or not is_file(path) or any(each.equals(path) for each in originals):
            continue
        if is_excluded(journal, name):
            continue
        is_log = versions[-1].kind is Kind.LOG
        if any(entry.equals(path) for entry in versions):
            adopted.add(name)
            journal.note(Role(str(path), "result"), *([Write(str(path), "log")] if is_log else []))
        elif not (is_log or name.startswith(f"{OUTSIDE}/")):
            foreign.add(name)
            journal.note(Finding(str(path), "foreign", version_of(path)))
    created = {name for each in manifests for name, entry in each.entries.items() if entry.kind is Kind.DIRECTORY}
    above_adopted = {above for name in adopted for above in upwards(name)}
    for name in (created & above_adopted) - files.directories:
        if is_directory(path := path_of(journal, name)):
            journal.note(Directory(str(path), "new", is_created=True))
    return foreign


def disown_replaced(
    journal: Journal, storage: FileStorage, manifests: Sequence[Manifest], siblings: Sequence[Neighbor]
) -> None:
    """Give up the run's files that somebody has changed while no launcher of the run was here.

    Such a log is shared from now on, and any other file gets another name.

    Raises:
        ConfigError: One of them is a model. Nothing is changed then.
    """
    history = journal.read()
    files = RunFiles.of(journal, history)
    versions = _versions_by_name(manifests)
    periods = [*_active_periods(history, None)]
    for sibling in siblings:
        periods += _active_periods(sibling.history, sibling.changed_ns)

    def is_replaced(name: str) -> bool:
        path = path_of(journal, name)
        with suppress(OSError):
            status = path.lstat()
            if not stat.S_ISREG(status.st_mode) or any(start <= status.st_ctime_ns <= end for start, end in periods):
                return False
            # Mounting a volume can change the first time of a file that is unchanged. A copy may keep the second.
            is_newer = status.st_mtime_ns > min(periods)[0] and not any(
                a <= status.st_mtime_ns <= b for a, b in periods
            )
            is_older = name in versions and status.st_mtime_ns < min(entry.mtime_ns for entry in versions[name])
            return (is_newer or is_older) and not any(entry.equals(path) for entry in versions.get(name, ()))
        return False

    replaced = sorted(filter(is_replaced, files.results - files.unordered))
    if models := [name for name in replaced if name in files.models]:
        raise ConfigError(
            f"something else has replaced {join_some(models)} since this run saved it, such as the script without "
            "outlast: to train on from there, start a new run in another directory or store; to continue this one, "
            "move that away"
        )
    for name in replaced:
        if name in files.logs:
            journal.note(Role(str(path_of(journal, name)), "shared"))
        else:
            rename_foreign(journal, path_of(journal, name))
    for name in files.prepared & storage.files_in("original").keys():
        if is_replaced(name):  # as when the user edits a config that the script reads and writes back
            storage.copy(path_of(journal, name), "original", name)


def _versions_by_name(manifests: Sequence[Manifest]) -> dict[str, list[Entry]]:
    versions = dict[str, list[Entry]]()
    for manifest in manifests:
        for name, entry in manifest.entries.items():
            if entry.kind in RESULT_KINDS:
                versions.setdefault(name, []).append(entry)
    return versions


def _active_periods(history: History, changed_ns: int | None) -> Iterator[tuple[int, float]]:
    """Yield the times between which a journal's launchers have run. Without `changed_ns`, one still does."""
    ends = [launch.idle_from_ns for launch in history.launches[1:]]
    last_end = float("inf") if changed_ns is None else changed_ns + _SLACK_NS
    for launch, end in zip(history.launches, (*ends, last_end), strict=False):
        yield launch.time_ns - CLOCK_TICK_NS, end
