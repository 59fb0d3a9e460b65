"""Downloads the versions of a manifest that this disk lacks. `outputs/places.py` says where a file may go."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Self

from outlast.core.events import rollback_log
from outlast.core.store.client.read_retries import read_with_retries
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.disk import describe_file
from outlast.launch.outputs.index import OutputIndex, describe_lost, hash_output
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.log_chunks import Chunk, stored_outputs
from outlast.launch.outputs.log_transfer import MAX_CHUNK_BYTES, hash_of, hash_of_upload
from outlast.launch.outputs.names import APPENDED, LOGS, is_run_file, path_of
from outlast.launch.outputs.places import RestorePlaces
from outlast.launch.outputs.records import Abandoned, Arrived, LogTransfer, Transfer
from outlast.launch.outputs.redaction import is_redacted
from outlast.launch.outputs.restarts.arrival import Arrival
from outlast.launch.outputs.restarts.manifest import RESULT_KINDS, Entry, Kind, Manifest, hash_of_start
from outlast.launch.outputs.restarts.ownership import RunFiles
from outlast.launch.outputs.restarts.stored_versions import VERSIONS
from outlast.launch.outputs.restore import FileRestorer, download_outputs, restore_logs, within_limit
from outlast.launch.outputs.verification import OutputVerifier, damaged_error
from outlast.utils.background import run_briefly
from outlast.utils.messages.log import logger


class StoredFiles:
    """What a store has of a program's files at one time. The driver's errors propagate from all methods.

    Args:
        journal: This host's journal.
        step: The step of the checkpoint at which a start arrives.
        listed: The names in its manifest.
        is_cancelled: Returns whether to give up.

    Attributes:
        names: The program's files among the outputs.
        has_finished: Whether a launch has completed the run.
        redacted: The entries that take the place of those whose stored versions have turned out to be redacted.
        barred: The results that this host lacks, and that `outputs/places.py` doesn't let it have.
    """

    def __init__(self, journal: Journal, step: int, listed: Collection[str], is_cancelled: Callable[[], bool]) -> None:
        self._journal = journal
        self._step = step
        self._is_cancelled = is_cancelled
        self._index = OutputIndex.read(journal.store)
        objects = RemoteFS(f"{journal.store}/outputs").files()
        stored = stored_outputs(objects)
        # The program may have a directory such as `wandb` too, under the name of the built-in trainer's.
        own_dirs = {name.partition("/")[0] for name in listed}
        run_files = {name for name in stored if is_run_file(name) and name.partition("/")[0] not in own_dirs}
        self._outputs = {name: stored[name] for name in stored.keys() - run_files if not name.startswith(f"{LOGS}/")}
        self._logs = {name for name in self._outputs if APPENDED + name in objects}
        self.names = {*self._outputs}
        self.has_finished = bool(self._index.published)
        self.redacted = dict[str, Entry]()
        self.barred = set[str]()
        self._objects = objects

    @classmethod
    def read(
        cls, journal: Journal, step: int, listed: Collection[str], is_cancelled: Callable[[], bool], is_required: bool
    ) -> Self | None:
        """Return what a store has. Unless that `is_required`, return None in an outage.

        Raises:
            StorageError: The store can't be read.
        """
        read = partial(cls, journal, step, listed, is_cancelled)
        return read_with_retries(journal.store, read) if is_required else run_briefly(read)

    def entries(self) -> dict[str, Entry]:
        """Return entries for the stored files of a checkpoint that has no manifest."""
        kinds = {name: Kind.SHARED if name in self._logs else Kind.UNORDERED for name in self._outputs}
        return {name: Entry(kind, is_stored=True) for name, kind in kinds.items() if not self._index.is_deleted(name)}

    def later_than(self, manifest: Manifest, observed: Collection[str]) -> list[str]:
        """Return the files that the run has uploaded, and that it didn't have at a manifest's checkpoint.

        Args:
            manifest: The manifest.
            observed: The files that the program was seen to write, of which a manifest can miss none.
        """
        later = list[str]()
        for name in self._outputs.keys() - manifest.entries.keys():
            version = self._index.stored(name)
            # The search for what other programs have written may have found an earlier file only since.
            if name in self._logs or name in observed or (version and not version.existed_at(self._step)):
                later.append(name)
        return later

    def abandoned(self, manifest: Manifest) -> list[Abandoned]:
        """Return the versions that a host has failed to upload, and had written after a manifest's checkpoint."""
        records = list[Abandoned]()
        for name, version in self._index.awaited.items():
            entry = manifest.entries.get(name)
            if version.step >= self._step and version.mtime_ns > (entry.mtime_ns if entry else 0):
                records.append(Abandoned(name, version.time_s))
        return records

    def continue_logs(self, manifest: Manifest, max_bytes: float) -> None:
        """Get the logs that no checkpoint decides, and let this host's other files replace later stored ones."""
        journal = self._journal
        history = journal.read()
        shared = {name for name, entry in manifest.entries.items() if entry.kind is Kind.SHARED}
        own = self._logs - shared - RunFiles.of(journal, history).shared
        sizes = {name: self._outputs[name][-1].end for name in own}
        logs = list[LogTransfer]()
        for name, size in sizes.items():
            sent = history.log_transfers.get(name)
            entry = manifest.entries.get(name)
            if not sent or sent.num_bytes != size:  # another host has stored more, and this one's log replaces that
                logs.append(LogTransfer(name, size, ""))
            elif entry and MAX_CHUNK_BYTES < entry.num_bytes < size and entry.equals(path := path_of(journal, name)):
                logs.append(replace(sent, cut_bytes=entry.num_bytes, cut_hash=hash_of_upload(path, entry.num_bytes)))
        journal.note(Arrived(max(map(self._index.upload_time, self._index.uploads), default=0.0)), *logs)
        with suppress(Exception):  # the uploads then keep the stored logs under other names
            restore_logs(journal, self._is_cancelled, max_bytes, excluded=own)

    def download(self, arrival: Arrival, needed: Mapping[str, Entry], max_bytes: float) -> set[str]:
        """Install the versions that the store has of some entries, and return their names.

        Raises:
            DataError: The store has lost or changed a result since its upload.
        """
        journal = self._journal
        places = RestorePlaces(journal, journal.read(), listed=needed)
        newest_first = sorted(filter(places.allows, needed), key=lambda name: -needed[name].mtime_ns)
        versions = RemoteFS(journal.store).files(VERSIONS) if newest_first else {}
        sources = {name: chunks for name in newest_first if (chunks := self._source_of(name, needed[name], versions))}
        names_by_object = defaultdict[str, list[str]](list)  # files with equal contents have one version
        for name in within_limit(sources, sources, max_bytes):
            names_by_object[sources[name][0].name].append(name)
        installed = set[str]()
        unsuitable = set[str]()
        damaged = set[str]()

        def receive(key: str, file: Path) -> None:
            for name in names_by_object[key]:
                is_last = name == names_by_object[key][-1]
                is_intact = self._install(arrival, name, needed[name], file, key == f"outputs/{name}", is_last)
                (installed if is_intact else unsuitable).add(name)
                if not is_intact and key == f"outputs/{name}" and self._verifier().is_damaged(name, file):
                    damaged.add(name)

        def download() -> None:
            pending = {key: sources[names[0]] for key, names in names_by_object.items() if names[-1] not in installed}
            download_outputs(journal, journal.store, pending, receive, self._is_cancelled)

        read_with_retries(journal.store, download)
        gone = needed.keys() & self._verifier().absent(self._outputs)
        if broken := [name for name in (damaged | gone) - installed if _is_result(needed[name])]:
            raise damaged_error(broken)
        lacking = needed.keys() - installed
        FileRestorer(journal, self._index, self._step, bool).note_outdated(lacking & self._outputs.keys())
        self.barred = {name for name in needed.keys() - {*newest_first} if _is_missed(journal, name, needed[name])}
        unavailable = (name for name in newest_first if name not in sources or name in unsuitable)
        if lost := sorted(name for name in unavailable if _is_missed(journal, name, needed[name])):
            logger.warning(describe_lost(lost))
        return installed

    def _verifier(self) -> OutputVerifier:
        rollbacks = rollback_log.read_all(self._journal.run_dir)
        return OutputVerifier(self._journal.store, self._index, rollbacks, self._objects)

    def _install(self, arrival: Arrival, name: str, entry: Entry, file: Path, is_output: bool, is_last: bool) -> bool:
        """Give a path a downloaded file, and return whether that was the right one."""
        journal = self._journal
        if entry.hash and not entry.begins(file):
            if not self._is_redacted_version(name, entry, file, is_output):
                return False
            if entry.kind is Kind.PREPARED and path_of(journal, name).is_file():
                return True  # this start has written the file with its own secret, and may read that back
            entry = entry._replace(hash=hash_of_start(file, entry.num_bytes))
            self.redacted[name] = entry
        if not entry.hash:
            if self._verifier().is_damaged(name, file):
                return False
            if version := self._index.stored(name):
                entry = entry._replace(mtime_ns=version.mtime_ns)
        num_bytes = file.stat().st_size
        is_log = is_output and name in self._logs
        if is_log:
            journal.note(LogTransfer(name, num_bytes, hash_of(file, num_bytes)))
        arrival.install(name, entry, file, is_disposable=is_last)
        installed = describe_file(path_of(journal, name))
        if is_output and installed and installed.version.num_bytes == num_bytes:
            downloaded_s = None if is_log else self._index.upload_time(name)
            journal.note(Transfer(name, installed.version, installed.ctime_ns, downloaded_s=downloaded_s))
        return True

    def _is_redacted_version(self, name: str, entry: Entry, file: Path, is_output: bool) -> bool:
        """Return whether a download differs from an entry because the store has it without its secrets."""
        if not is_redacted(file) or file.stat().st_size < entry.num_bytes:
            return False
        if not is_output or name in self._logs:  # nothing has the hash of such a copy
            return True
        version = self._index.stored(name)
        return bool(version and version.is_copy_of(entry.hash) and version.hash == hash_output(file))

    def _source_of(self, name: str, entry: Entry, versions: Mapping[str, int]) -> list[Chunk]:
        """Return the chunks of the file that has an entry's version, named from the top of the store."""
        key = f"{VERSIONS}/{entry.hash}"
        if versions.get(key, -1) >= entry.num_bytes:
            return [Chunk(0, versions[key], key)]
        if not entry.is_stored and self._index.is_deleted(name):  # such as a former best checkpoint
            return []
        chunks = self._outputs.get(name, [])
        if not chunks or (entry.hash and chunks[-1].end < entry.num_bytes):
            return []
        return [chunk._replace(name=f"outputs/{chunk.name}") for chunk in chunks]


def _is_result(entry: Entry) -> bool:
    """Return whether an entry is a result that belongs in the store, other than a log."""
    return entry.is_stored and entry.kind in RESULT_KINDS and entry.kind is not Kind.LOG


def _is_missed(journal: Journal, name: str, entry: Entry) -> bool:
    """Return whether the program lacks a result that belongs in the store."""
    is_result = entry.is_stored and entry.kind in RESULT_KINDS
    return is_result and not path_of(journal, name).exists()
