"""The list of a program's files at a checkpoint.

    RUN/written/manifests/TRAINING-STEP.json        the files at the checkpoint of a step
    RUN/written/manifests/TRAINING-STEP-end.json    the files when the program left a training that ended at that step

A manifest is written before its checkpoint. The last step needs both, because a program goes on writing after it.
"""

import json
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from outlast.config.store_urls import training_location
from outlast.core.run_dir import checkpoint_files, incomplete
from outlast.launch.outputs.records import version_of
from outlast.launch.outputs.restarts.storage import SMALL_BYTES
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic

MAX_BYTES = 256 << 20
_FILE_NAME = re.compile(r"(\d+)-(\d+)(-end)?\.json")


class Kind(StrEnum):
    """What a manifest says of a path."""

    FILE = "file"
    MODEL = "model"
    """A file with tensors."""
    LOG = "log"
    """A file that the program appends to, or holds open."""
    PREPARED = "prepared"
    """A file that only the code before training has written. A large one has no hash."""
    UNORDERED = "unordered"
    """A file whose changes have no place among the checkpoints, so that it keeps its newest contents."""
    SHARED = "shared"
    """A log that others write too. It is never moved or cut."""
    DIRECTORY = "directory"
    LINK = "link"
    DELETED = "deleted"
    """A path that each start has, and that the program has since deleted."""


RESULT_KINDS = (Kind.FILE, Kind.MODEL, Kind.LOG)
"""The files from training whose versions a resume restores."""


class Entry(NamedTuple):
    """One path of a manifest.

    Attributes:
        kind: What it is.
        num_bytes: The file's size. For a directory, 1 if it has any entry.
        mtime_ns: Its modification time on the host that wrote it.
        hash: The `hash_of_start` of its contents, if a resume restores those.
        is_stored: Whether the file belongs in the store.
        target: What a link leads to.
    """

    kind: Kind
    num_bytes: int = 0
    mtime_ns: int = 0
    hash: str = ""
    is_stored: bool = False
    target: str = ""

    def begins(self, path: Path) -> bool:
        """Return whether a file begins with this version's bytes."""
        with suppress(OSError):
            status = path.lstat()
            if self.num_bytes > SMALL_BYTES and (status.st_size, status.st_mtime_ns) == (self.num_bytes, self.mtime_ns):
                return True
            is_long_enough = path.is_file() and status.st_size >= self.num_bytes
            return is_long_enough and hash_of_start(path, self.num_bytes) == self.hash
        return False

    def equals(self, path: Path) -> bool:
        """Return whether a file has this version's bytes, and no others."""
        version = version_of(path)
        return version is not None and version.num_bytes == self.num_bytes and self.begins(path)


class ManifestId(NamedTuple):
    """The point of the run to which a manifest belongs. These sort in the order of the run."""

    training: int
    step: int
    is_end: bool = False

    @property
    def file_name(self) -> str:
        """The name of the manifest's file."""
        return f"{self.training}-{self.step}{'-end' if self.is_end else ''}.json"


@dataclass(frozen=True)
class Manifest:
    """A program's files at one point.

    Attributes:
        entries: The run's files by name.
        originals: The files that were there before the run, and that it has replaced or deleted.
        step_s: The mean duration of the steps that the process had made, which tells what repeating them would cost.
        nodes: The results on a group's other disks, by `NodeDisk.node` as a string; see `node_files`.
    """

    entries: Mapping[str, Entry] = field(default_factory=dict)
    originals: Mapping[str, Entry] = field(default_factory=dict)
    step_s: float = 0.0
    nodes: Mapping[str, Mapping[str, Entry]] = field(default_factory=dict)

    @property
    def all_entries(self) -> list[tuple[str, Entry]]:
        """The names and entries of the files on all disks."""
        return [item for entries in (self.entries, *self.nodes.values()) for item in entries.items()]

    @classmethod
    def parse(cls, data: bytes) -> "Manifest | None":
        """Return the manifest that a file holds, or None if that is damaged."""
        with suppress(ValueError, TypeError, AttributeError, KeyError, OverflowError):
            parts = bounded_json.loads(data, max_bytes=MAX_BYTES)
            nodes = {node: parse_entries(entries) for node, entries in parts.get("nodes", {}).items()}
            step_s = float(parts.get("step_s", 0.0))
            return cls(parse_entries(parts["entries"]), parse_entries(parts["originals"]), step_s, nodes)
        return None


def parse_entries(values: Mapping[str, list[Any]]) -> dict[str, Entry]:
    """Return the entries in a manifest's JSON. Their names and hashes become paths, and a store is untrusted."""
    entries = dict[str, Entry]()
    for name, (kind, num_bytes, mtime_ns, hash, is_stored, target) in values.items():
        if {"", ".", ".."} & {*name.split("/")} or "\0" in name + target or not re.fullmatch("[0-9a-f]*", hash):
            raise ValueError(name)
        entries[name] = Entry(Kind(kind), int(num_bytes), int(mtime_ns), hash, bool(is_stored), str(target))
    return entries


def parse_ids(file_names: Iterable[str]) -> list[ManifestId]:
    """Return the ids of the manifests among some files, oldest first."""
    matches = filter(None, map(_FILE_NAME.fullmatch, file_names))
    return sorted(ManifestId(int(match[1]), int(match[2]), bool(match[3])) for match in matches)


def hash_of_start(path: Path, num_bytes: int) -> str:
    """Return a hash of a file's first bytes. For all of them, it is the hash that the store's index has."""
    hasher = xxhash.xxh3_128()
    extend_hash(hasher, path, 0, num_bytes)
    return hasher.hexdigest()


def extend_hash(hasher: xxhash.xxh3_128, path: Path, start: int, end: int) -> None:
    """Add a range of a file's bytes to a hash."""
    with path.open("rb") as file:
        file.seek(start)
        while data := file.read(min(SMALL_BYTES, end - file.tell())):
            hasher.update(data)


class Manifests:
    """The manifests in a run directory. It parses each only once.

    Args:
        run_dir: The run directory of the program's first training.
    """

    def __init__(self, run_dir: str) -> None:
        self._run_dir = run_dir
        self.directory = Path(run_dir, "written", "manifests")
        self._parsed = dict[ManifestId, tuple[object, Manifest | None]]()

    def ids(self) -> list[ManifestId]:
        """Return the ids of all manifests, oldest first."""
        ids = list[ManifestId]()
        with suppress(FileNotFoundError):
            ids = parse_ids(os.listdir(self.directory))
        for id in {*self._parsed} - {*ids}:  # another process has removed it
            self._parsed.pop(id, None)
        return ids

    def read(self, id: ManifestId) -> Manifest | None:
        """Return a manifest, or None if it is missing or damaged."""
        path = self.directory / id.file_name
        try:
            status = path.stat()
            version = status.st_ino, status.st_mtime_ns
            parsed_version, manifest = self._parsed.get(id, (None, None))
            if parsed_version != version:
                manifest = Manifest.parse(path.read_bytes())
                self._parsed[id] = version, manifest
        except FileNotFoundError:
            return None
        return manifest

    def all(self) -> list[Manifest]:
        """Return all manifests, oldest first."""
        return [manifest for id in self.ids() if (manifest := self.read(id))]

    def write(self, id: ManifestId, manifest: Manifest, is_stored: bool = False) -> None:
        """Add or replace a manifest. Raises `OSError` if the disk is full."""
        self.directory.mkdir(parents=True, exist_ok=True)
        write_atomic(self.directory / id.file_name, json.dumps(vars(manifest), separators=(",", ":")))
        if not is_stored:
            self.unsent_marker(id).touch()

    def remove(self, id: ManifestId) -> None:
        """Delete a manifest."""
        self.unsent_marker(id).unlink(missing_ok=True)
        (self.directory / id.file_name).unlink(missing_ok=True)
        self._parsed.pop(id, None)

    def unsent_marker(self, id: ManifestId) -> Path:
        """Return the file that exists until the store has a manifest."""
        return self.directory / f"{id.file_name}.unsent"

    def checkpoint_steps(self, training: int) -> list[int]:
        """Return the steps of a training's checkpoints on this disk."""
        return checkpoint_files.checkpoint_steps(training_location(self._run_dir, training))

    def resume_step(self, training: int) -> int:
        """Return the step of the oldest checkpoint on this disk from which a training may resume next, or 0."""
        run_dir = training_location(self._run_dir, training)
        newest = max(checkpoint_files.checkpoint_steps(run_dir), default=0)
        if not (checkpoint_files.read_metadata(run_dir, newest) or {}).get(incomplete.LOST):
            return newest
        return incomplete.resume_step(checkpoint_files.usable_checkpoints(run_dir))


manifests_of = cache(Manifests)
"""Returns the object that a rank's threads share for a run directory, so that only one of them parses a manifest."""
