"""A remote store for a run's checkpoints, such as a bucket. Imports no torch.

    STORE/checkpoints/step-00000050/    the files of `RUN/checkpoints/step-00000050/`; `manifest.json` is written last
    STORE/rollbacks/HASH.json           one line of the run's rollback log (see `outlast.core.events.rollback_log`)
    STORE/rolled-back/TAG/              checkpoints that `checkpoint.load_step` superseded, laid out as a store

A checkpoint without a manifest is ignored, and downloads are verified against the manifest's hashes. The other files
have their hash in their name, so that two groups can upload the same step at once without overwriting each other.
"""

import hashlib
import re
import shutil
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

from outlast.core.events import rollback_log
from outlast.core.events.rollback_log import Rollback
from outlast.core.lifecycle.commit_id import NO_COMMIT, CommitId
from outlast.core.run_dir import checkpoint_files, incomplete
from outlast.core.run_dir.checkpoint_files import MANIFEST
from outlast.core.run_dir.job_description import JOB
from outlast.core.run_dir.rollback import archive_of
from outlast.core.run_dir.run_identity import Metadata
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import install_dir, staging_dir

Files = dict[str, int]
"""File name -> size in bytes."""

_SUMMARY_KEYS = (
    "step",
    "round",
    "trajectory",
    "changes",
    "barred",
    "trusted",
    "retained",
    "losses",
    "gpu",
    "ends",
    JOB,
    checkpoint_files.INTERIM,
    incomplete.LOST,
    incomplete.STEP_S,
    incomplete.NON_FINITE,
)
"""The checkpoint metadata that is needed to identify a stored checkpoint's run, and to decide whether to keep it."""

_DOWNLOADED = ".downloaded"
"""The directory, beside the local checkpoints, in which a download that failed leaves its files for the next one."""


class CheckpointStore:
    """A remote checkpoint store.

    Args:
        address: An fsspec URL or a directory. See `RemoteFS` for the errors that methods raise.
    """

    def __init__(self, address: str) -> None:
        self._remote = RemoteFS(address)
        self.address = self._remote.address
        self.damaged: set[int] = set()
        """Steps whose stored checkpoint doesn't match its manifest."""
        self.unreadable: dict[int, str] = {}
        """Step -> problem, for the checkpoints whose manifest or metadata the last call of `steps` found damaged."""
        self._seen: dict[int, tuple[Files, Metadata]] = {}
        """Step -> files and metadata of complete checkpoints, so that unchanged ones are read only once."""
        self._rollbacks: dict[str, list[Rollback]] = {}

    def checkpoint_url(self, step: int) -> str:
        """Return the URL of a step's checkpoint."""
        return f"{self.address}/{_prefix(step)}"

    def steps(self) -> dict[int, Metadata | None]:
        """Return step -> metadata for every step with files in the store; None where they are incomplete or damaged."""
        self.unreadable = {}
        return {step: self._read_metadata(step, names) for step, names in self._files().items()}

    def valid_steps(self) -> list[int]:
        """Return the steps of the complete checkpoints that were not rolled back, newest first."""
        return sorted(valid_checkpoints(self.steps(), self.rollbacks()), reverse=True)

    def newest_commit(self) -> CommitId:
        """Return the commit of the newest checkpoint among `valid_steps`, or `NO_COMMIT`."""
        return max(map(CommitId.of, valid_checkpoints(self.steps(), self.rollbacks()).values()), default=NO_COMMIT)

    def _read_metadata(self, step: int, names: Files) -> Metadata | None:
        if step in self.damaged or MANIFEST not in names:
            return None
        if step not in self._seen or self._seen[step][0] != names:
            try:
                metadata = self._verified_metadata(step, names)
            except FileNotFoundError:
                return None  # being deleted
            except ValueError as e:  # or partly written: not every store writes files atomically
                self.unreadable[step] = f"{self.checkpoint_url(step)}: {e}"
                return None
            summary = {key: metadata[key] for key in _SUMMARY_KEYS if key in metadata}
            if isinstance(metadata.get("plain"), dict):  # which objects a script has saved shows how it reads its data
                summary["plain"] = dict.fromkeys(metadata["plain"])
            self._seen[step] = names, summary
        return self._seen[step][1]

    def _verified_metadata(self, step: int, names: Files) -> dict[str, Any]:
        """Return a stored checkpoint's metadata. Raise `ValueError` unless its manifest matches the listed files."""

        def read(name: str) -> bytes:
            return self._remote.read(_prefix(step) / name, names[name] + 1)  # without a limit, s3fs asks for the size

        if names[MANIFEST] > bounded_json.MAX_BYTES:
            raise ValueError(f"{MANIFEST} has {names[MANIFEST]:,} bytes, expected at most {bounded_json.MAX_BYTES:,}")
        try:
            manifest = checkpoint_files.check_manifest(bounded_json.loads(read(MANIFEST)))
        except ValueError as e:
            raise ValueError(f"{MANIFEST} is damaged ({e})") from None
        for file, entry in manifest["files"].items():
            if names.get(_stored_name(file, entry)) != entry["bytes"]:
                raise ValueError(f"{file:.60} is missing, or its size differs from the manifest")
        data = read(_stored_name("state.json", manifest["files"]["state.json"]))
        return checkpoint_files.parse_metadata(data, manifest)

    def rollbacks(self) -> list[Rollback]:
        """Return the rollbacks that are logged in the store."""
        for name, size in self._remote.files("rollbacks").items():
            if not self._rollbacks.get(name) and size <= bounded_json.MAX_BYTES:
                self._rollbacks[name] = rollback_log.parse(self._remote.read(name))
        return [rollback for logged in self._rollbacks.values() for rollback in logged]

    def log_rollbacks(self, rollbacks: Collection[Rollback]) -> list[Rollback]:
        """Add rollbacks to the remote store's log, which hides the checkpoints they invalidate. Return the log."""
        logged = {rollback.machine: rollback for rollback in self.rollbacks()}
        for rollback in rollbacks:
            if rollback.machine not in logged:
                name = hashlib.sha256(rollback.machine.encode()).hexdigest()[:16]
                self._remote.write(f"rollbacks/{name}.json", rollback_log.to_line(rollback).encode())
                logged[rollback.machine] = rollback
        return list(logged.values())

    def discard(self, step: int, rollback: Rollback) -> None:
        """Remove a rolled-back checkpoint from the store, archiving it if `checkpoint.load_step` was the cause."""
        if archive := archive_of(rollback.machine):
            for name in sorted(self._files().get(step, {}), key=lambda name: name == MANIFEST):
                self._remote.copy(_prefix(step) / name, archive / _prefix(step) / name)
        self.remove(step)

    def _files(self) -> dict[int, Files]:
        found: dict[int, Files] = {}
        for path, size in self._remote.files(checkpoint_files.checkpoints_dir("")).items():
            if match := re.search(r"/step-(\d{8,})/([^/]+)$", path):
                found.setdefault(int(match[1]), {})[match[2]] = size
        return found

    def send(self, directory: Path, step: int) -> int:
        """Upload a checkpoint and return its size in bytes. The manifest, which marks it as complete, goes last.

        A checkpoint that the store has of that step stays intact until the new manifest replaces its own.

        Raises:
            FileNotFoundError: The local checkpoint was deleted or replaced meanwhile, among other causes.
        """
        manifest = checkpoint_files.read_manifest(directory)
        files = manifest["files"]
        replaced = self._listed_files(step)
        shutil.rmtree(directory.with_name(_DOWNLOADED), ignore_errors=True)  # the run has gone on without them
        prefix = _prefix(step)
        sizes = {_stored_name(name, entry): entry["bytes"] for name, entry in files.items()}
        uploaded = {} if step in self.damaged else self._files().get(step, {})  # skip files that were already uploaded
        self._remote.put_files(
            {
                f"{prefix}/{stored}": directory / name
                for name, entry in files.items()
                if uploaded.get(stored := _stored_name(name, entry)) != entry["bytes"]
            }
        )
        uploaded = self._files().get(step, {})
        if truncated := [name for name, size in sizes.items() if uploaded.get(name) != size]:
            raise OSError(
                f"{self.checkpoint_url(step)}/{truncated[0]} has {uploaded.get(truncated[0], 0)} bytes after it was "
                f"written, expected {sizes[truncated[0]]}: the upload was truncated"
            )
        manifest_data = (directory / MANIFEST).read_bytes()
        if bounded_json.loads(manifest_data) != manifest:
            raise FileNotFoundError(f"{directory} was replaced during its upload")
        if self._has_later_round(step, uploaded, directory):  # another host has stored it meanwhile
            return sum(sizes.values())
        self._remote.publish(prefix / MANIFEST, manifest_data)
        self._seen.pop(step, None)
        self.damaged.discard(step)
        for name in replaced - sizes.keys():
            self._remote.remove(prefix / name)
        return sum(sizes.values())

    def _has_later_round(self, step: int, names: Files, directory: Path) -> bool:
        """Return whether a step's stored files are a checkpoint of a later round than the local one."""
        stored = self._read_metadata(step, names)
        if not (stored and stored.get("round")):
            return False
        return stored["round"] > checkpoint_files.read_metadata_in(directory).get("round", 0)

    def _listed_files(self, step: int) -> set[str]:
        """Return the names of the files in a step's stored checkpoint, if `steps` has last seen a complete one."""
        if step in self.damaged or step not in self._seen:
            return set()
        try:
            files = bounded_json.loads(self._remote.read(_prefix(step) / MANIFEST))["files"]
        except FileNotFoundError:
            return set()
        return {_stored_name(name, entry) for name, entry in files.items()}

    def matches_local(self, directory: Path, step: int) -> bool:
        """Return whether a local directory holds an intact copy of the stored checkpoint."""
        if checkpoint_files.find_corruption_in(directory, step):
            return False
        return self._remote.read(_prefix(step) / MANIFEST) == (directory / MANIFEST).read_bytes()

    def remove(self, step: int) -> None:
        """Delete a checkpoint from the remote store, manifest first so that it stops counting as complete."""
        for name in sorted(self._files().get(step, {}), key=lambda name: name != MANIFEST):
            self._remote.remove(_prefix(step) / name)

    def fetch(self, run_dir: str | Path, step: int, check_metadata: Callable[[dict[str, Any]], object]) -> list[str]:
        """Download a checkpoint into a run directory, and install it if it is intact.

        Args:
            run_dir: The run directory.
            step: The step of the checkpoint.
            check_metadata: Called with the parsed `state.json` before the rest is downloaded. Raises if it is from
                another run.

        Returns:
            One message per corrupt file, or an empty list on success.
        """
        final = checkpoint_files.checkpoint_path(run_dir, step)
        with staging_dir(final) as directory:
            if problems := self.fetch_into(directory, step, check_metadata):
                self.damaged.add(step)
                return problems
            checkpoint_files.sync_files(directory)
            install_dir(directory, final, MANIFEST)
        return []

    def fetch_into(self, directory: Path, step: int, check_metadata: Callable[[dict[str, Any]], object]) -> list[str]:
        """Download a checkpoint's files into an existing directory, on any system. See `fetch`."""
        try:
            self._remote.get(_prefix(step) / MANIFEST, directory / MANIFEST)
            files = checkpoint_files.read_manifest(directory)["files"]
            self._remote.get(_prefix(step) / _stored_name("state.json", files["state.json"]), directory / "state.json")
            check_metadata(checkpoint_files.read_metadata_in(directory))
        except (ValueError, KeyError, TypeError) as e:
            return [f"{self.checkpoint_url(step)}: {type(e).__name__}: {e}"]
        is_intact = self._download(step, {name: files[name] for name in files if name != "state.json"}, directory)
        problems = checkpoint_files.find_corruption_in(directory, step, None if is_intact else (0, 1))
        return [problem.replace(str(directory), self.checkpoint_url(step)) for problem in problems]

    def _download(self, step: int, files: Mapping[str, Any], directory: Path) -> bool:
        """Download the files of some manifest entries, unless a failed attempt has left them.

        Returns:
            Whether all have the right hash.
        """
        entries = {f"{_prefix(step)}/{_stored_name(name, entry)}": entry for name, entry in files.items()}
        missing = {stored: directory / Path(name).name for stored, name in zip(entries, files, strict=True)}

        def verify(stored: str) -> None:  # while later files are still arriving
            if checkpoint_files.file_sha256(missing[stored]) == entries[stored]["sha256"]:
                del missing[stored]

        kept = directory.with_name(_DOWNLOADED)
        for stored, file in [*missing.items()]:
            with suppress(OSError):
                (kept / file.name).rename(file)
                verify(stored)
        shutil.rmtree(kept, ignore_errors=True)
        try:
            self._remote.get_files(dict(missing), verify)
        except Exception:
            with suppress(OSError):
                directory.rename(kept)
            raise
        return not missing


def valid_checkpoints(
    steps: Mapping[int, Metadata | None], rollbacks: Collection[Rollback] = ()
) -> dict[int, Metadata]:
    """Filter a store's step -> metadata mapping to the checkpoints that are complete and weren't rolled back."""
    return {
        step: metadata
        for step, metadata in steps.items()
        if metadata and not rollback_log.discarded_by(metadata, rollbacks)
    }


def _prefix(step: int) -> PurePosixPath:
    """Return the directory of a step's checkpoint, relative to the store."""
    return PurePosixPath(checkpoint_files.checkpoint_path("", step).as_posix())


def _stored_name(name: str, entry: dict[str, Any]) -> str:
    """Return the name of a checkpoint file in the remote store: its local name, prefixed with part of its hash."""
    return f"{entry['sha256'][:12]}-{name}"
