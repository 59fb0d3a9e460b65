"""The store's copies of the manifests, and of the versions that they name and the outputs no longer have.

    STORE/files/manifests/NAME    see `manifest`
    STORE/files/versions/HASH     a file that begins with the version that has this hash

A version gets there before its output is replaced or removed, and stays until a newer checkpoint is stored.
"""

import tempfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from outlast.config.store_urls import training_location
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.read_retries import read_if_usable, read_with_retries
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.errors import UserError
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import path_of
from outlast.launch.outputs.places import RestorePlaces
from outlast.launch.outputs.records import FilesStored, Point, Role
from outlast.launch.outputs.redaction import without_secrets
from outlast.launch.outputs.restarts.manifest import (
    MAX_BYTES,
    Entry,
    Kind,
    Manifest,
    ManifestId,
    Manifests,
    manifests_of,
    parse_ids,
)
from outlast.launch.outputs.restarts.retention import hashes_in, live_manifests, prune_disk
from outlast.launch.outputs.restarts.storage import SMALL_BYTES, FileStorage

MANIFESTS = "files/manifests"
VERSIONS = "files/versions"
MAX_MANIFESTS = 16
"""If a training has more in the store, those whose checkpoints are gone are removed."""
NUM_PREFETCHED = 3
"""The number of each training's newest manifests that a launcher downloads."""


class VersionUploader:
    """Uploads the versions that a host keeps. It makes no request unless there is a new one.

    Args:
        journal: This host's journal.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._storage = FileStorage(journal)
        self._manifests = Manifests(journal.run_dir)
        self._handled = set[tuple[Path, int, str]]()

    def upload(self, is_cancelled: Callable[[], bool]) -> None:
        """Give the store each kept version that a resume may need. The driver's errors propagate."""
        kept = self._storage.files_in("kept")
        originals = self._storage.files_in("original")
        if not (kept or originals):
            return
        remote = RemoteFS(self._journal.store, is_cancelled)
        for manifest in live_manifests(self._journal, self._manifests):
            for name, entry in manifest.all_entries:
                if entry.is_stored and entry.hash in kept:
                    self._upload(remote, name, entry, kept[entry.hash])
            for name, entry in manifest.originals.items():
                if entry.is_stored and name in originals:
                    self._upload(remote, name, entry, originals[name])

    def _upload(self, remote: RemoteFS, name: str, entry: Entry, place: Path) -> None:
        with suppress(FileNotFoundError):  # a newer checkpoint has made it needless
            key = place, place.stat().st_mtime_ns, entry.hash
            if key in self._handled:
                return
            target = f"{VERSIONS}/{entry.hash}"
            if (remote.size(target) or -1) < entry.num_bytes:
                if self._is_output(remote, name, entry):
                    remote.copy(f"outputs/{name}", target)
                else:
                    with without_secrets(place, is_log=entry.kind is Kind.LOG) as source:
                        remote.put(source, target)
            self._handled.add(key)

    def _is_output(self, remote: RemoteFS, name: str, entry: Entry) -> bool:
        """Return whether a large version is still among the outputs, so that the store can copy it by itself."""
        if entry.num_bytes <= SMALL_BYTES or remote.size(f"outputs/{name}") != entry.num_bytes:
            return False
        index = OutputIndex.read(self._journal.store)
        version = self._journal.read().uploaded.get(name)
        if not version or version.time_s < index.upload_time(name):
            version = index.stored(name)
        if not version or version.hash != entry.hash:
            return False
        return all(each.time_s <= version.time_s for each in index.replacements.get(name, ()))


def upload_manifests(journal: Journal, manifests: Manifests) -> None:
    """Upload the manifests that this host has written since the last call. The driver's errors propagate."""
    remote = RemoteFS(journal.store)
    for id in manifests.ids():
        with suppress(FileNotFoundError):  # it has been uploaded, or a newer checkpoint has made it needless
            if (marker := manifests.unsent_marker(id)).exists():
                remote.publish(f"{MANIFESTS}/{id.file_name}", (manifests.directory / id.file_name).read_bytes())
                marker.unlink()


def unstored_files(journal: Journal, manifest: Manifest) -> list[str]:
    """Return a manifest's results whose versions the store lacks, apart from logs. The driver's errors propagate."""
    results = [(name, entry) for name, entry in manifest.all_entries if entry.kind in (Kind.FILE, Kind.MODEL)]
    if not any(entry.is_stored for _, entry in results):
        return []
    index = OutputIndex.read(journal.store)
    versions = RemoteFS(journal.store).files(VERSIONS)
    lacking = list[str]()
    for name, entry in results:
        output = index.stored(name)
        is_output = output is not None and output.is_copy_of(entry.hash) and not index.is_deleted(name)
        is_needed = entry.is_stored and name not in index.for_resume
        if is_needed and not is_output and f"{VERSIONS}/{entry.hash}" not in versions:
            lacking.append(name)
    return sorted(lacking)


def on_checkpoint_stored(journal: Journal, point: Point) -> None:
    """Remove what only earlier checkpoints need, if the store has a new one's files. The driver's errors propagate."""
    manifests = manifests_of(journal.run_dir)
    current = [manifest for id in manifests.ids() if id[:2] == point and (manifest := manifests.read(id))]
    if not manifests.ids() or (current and unstored_files(journal, current[-1])):
        return
    journal.note(FilesStored(*point))
    prune_disk(journal, FileStorage(journal), manifests)
    prune_store(journal, manifests, point[0])


def prune_store(journal: Journal, manifests: Manifests, training: int) -> None:
    """Remove the versions and manifests that no stored checkpoint needs. The driver's errors propagate."""
    remote = RemoteFS(journal.store)
    objects = remote.files("files")
    needed = hashes_in(live_manifests(journal, manifests))
    for name in objects:
        directory, _, hash = name.rpartition("/")
        if directory == VERSIONS and hash not in needed:
            remote.remove(name)
    ids = [id for id in _ids_among(objects) if id.training == training]
    if len(ids) > MAX_MANIFESTS:
        steps = CheckpointStore(training_location(journal.store, training)).steps()
        for id in ids:
            if id.step not in steps and id.step < max(steps, default=0):
                remote.remove(f"{MANIFESTS}/{id.file_name}")


def read_manifest(journal: Journal, id: ManifestId) -> Manifest | None:
    """Return a stored manifest, if there is one. The driver's errors propagate."""
    with suppress(FileNotFoundError):
        return Manifest.parse(RemoteFS(journal.store).read(f"{MANIFESTS}/{id.file_name}", MAX_BYTES))
    return None


def _fetch_manifest(journal: Journal, manifests: Manifests, id: ManifestId) -> Manifest | None:
    if manifest := read_manifest(journal, id):
        manifests.write(id, manifest, is_stored=True)
    return manifest


def fetch_first_manifest(journal: Journal, manifests: Manifests, ids: Iterable[ManifestId]) -> Manifest | None:
    """Download the first of some manifests that the store has. Raises `StorageError` if that can't be read."""
    for id in ids:
        if manifest := read_if_usable(journal.store, partial(_fetch_manifest, journal, manifests, id)):
            return manifest
    return None


def fetch_newest_manifests(journal: Journal, manifests: Manifests) -> None:
    """Download those of each training's newest manifests that this host lacks. The driver's errors propagate."""
    ids = _ids_among(RemoteFS(journal.store).files(MANIFESTS))
    known = manifests.ids()
    for training in {id.training for id in ids}:
        for id in [id for id in ids if id.training == training][-NUM_PREFETCHED:]:
            if id not in known:
                _fetch_manifest(journal, manifests, id)


def fetch_originals(journal: Journal, storage: FileStorage, manifests: Iterable[Manifest]) -> None:
    """Download the files that the run has started from, unless this host has them. The driver's errors propagate."""
    originals = {name: entry for each in manifests for name, entry in each.originals.items() if entry.is_stored}
    places = RestorePlaces(journal, journal.read())
    for name, entry in originals.items():
        if storage.find("original", name) or entry.equals(path_of(journal, name)) or not places.allows(name):
            continue
        with tempfile.TemporaryDirectory(dir=journal.file.parent) as staging, suppress(FileNotFoundError):
            RemoteFS(journal.store).get(f"{VERSIONS}/{entry.hash}", file := Path(staging, "original"))
            if entry.equals(file):
                storage.move(file, "original", name)
                journal.note(Role(str(path_of(journal, name)), "original"))


def fetch_version(journal: Journal, storage: FileStorage, hash: str) -> Path | None:
    """Return a kept version, which is downloaded if this host lacks it. Raises `OSError` if the store can't be read."""

    def download() -> None:
        with tempfile.TemporaryDirectory(dir=journal.file.parent) as staging, suppress(FileNotFoundError):
            RemoteFS(journal.store).get(f"{VERSIONS}/{hash}", file := Path(staging, "version"))
            storage.move(file, "kept", hash)

    if not storage.find("kept", hash):
        try:
            read_with_retries(journal.store, download)
        except UserError as e:
            raise OSError(str(e)) from None
    return storage.find("kept", hash)


def _ids_among(objects: Iterable[str]) -> list[ManifestId]:
    return parse_ids(name.removeprefix(f"{MANIFESTS}/") for name in objects)
