"""Bringing a host's disk to the state in which the previous leader has left the program's files.

A deletion counts if its step is among those that the new leader has. Otherwise the program will come to it again, so
the file is downloaded, and is an output again.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.disk import describe_file
from outlast.launch.outputs.history import History
from outlast.launch.outputs.index import OutputIndex, time_after
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.log_chunks import stored_outputs
from outlast.launch.outputs.names import APPENDED, path_of, upwards
from outlast.launch.outputs.records import NO_POINT, Point, Takeover, Transfer, version_of
from outlast.launch.outputs.restore import FileRestorer, restore_logs
from outlast.launch.outputs.transfer import is_sent
from outlast.utils.files.own_writes import own_writes


@own_writes()
def take_over(
    journal: Journal, index: OutputIndex, point: Point, has_other_hosts: bool, is_cancelled: Callable[[], bool]
) -> FileRestorer | None:
    """Prepare a host for leading the steps after a point. The driver's errors propagate.

    Returns:
        The restorer with its findings, or None if this host had all files already.
    """
    own = journal.read().launch.takeover
    has_other_led = has_other_hosts and not (own and own.lacking is not None and own.time_s >= index.taken_over_s)
    if own and not has_other_led:  # another may have led so briefly that the index doesn't show it yet
        journal.note(replace(own, time_s=time_after(own.time_s)))
    undeleted = index.deleted_after(point)
    if not (has_other_led or undeleted):
        return None
    _, step = point
    restorer = FileRestorer(journal, index, step, is_cancelled, undeleted)
    max_bytes = journal.read().max_restore_bytes
    max_bytes -= restorer.restore(max_bytes) if step else 0
    for name in undeleted:
        _undelete(journal, index, name)
    if has_other_led:
        restore_logs(journal, is_cancelled, max_bytes, replaces=True)
        objects = RemoteFS(f"{journal.store}/outputs").files()
        history = journal.read()
        for name in history.transfers.keys() - undeleted:
            if index.is_deleted(name) and not (name in objects and APPENDED + name in objects):
                _repeat_deletion(journal, history, index, name)
        logs = (name for name in stored_outputs(objects) if APPENDED + name in objects)
        lacking = [name for name in logs if name not in history.log_transfers]
        journal.note(Takeover(time_after(index.taken_over_s), lacking))
    return restorer


def _undelete(journal: Journal, index: OutputIndex, name: str) -> None:
    """List a stored version that this host has as uploaded after its deletion."""
    version = index.uploads[name][-1]
    path = path_of(journal, name)
    if version_of(path) == version.file_version:
        version = replace(version, time_s=time_after(index.deletion_time(name)))
        journal.note(Transfer(name, version.file_version, path.stat().st_ctime_ns, version))


def _repeat_deletion(journal: Journal, history: History, index: OutputIndex, name: str) -> None:
    """Delete this host's unchanged copy of a file that another host's program has deleted, and the directories too."""
    path = path_of(journal, name)
    file = describe_file(path)
    if not file or not is_sent(file._replace(name=name), history) or index.deletion_point(name) == NO_POINT:
        return
    with suppress(OSError):
        path.unlink()
        directories = [*upwards(name)][1:]
        while directories and not index.deleted_at.keys().isdisjoint(directories):
            path_of(journal, directories.pop(0)).rmdir()
