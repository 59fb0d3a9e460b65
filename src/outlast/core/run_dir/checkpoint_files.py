"""Checkpoint directories on disk: listing, verification and the run's end marker. Imports no torch.

A checkpoint is `RUN/checkpoints/step-00000050/`: tensors, `state.json`, the run's `config.toml`, and a `manifest.json`
that lists each file with its size and SHA-256. It is written atomically: under a hidden name, synced, then renamed. On
a mounted bucket an incomplete checkpoint has no manifest instead (see `outlast.utils.files.atomic_fs`).

A step has one checkpoint. In semi-synchronous training, that of a later round with the same step replaces it.
"""

import contextlib
import hashlib
import json
import re
import shlex
import shutil
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from outlast.config.settings import CheckpointSettings
from outlast.config.sources.script_options import allow_change_option
from outlast.core.events import rollback_log
from outlast.core.lifecycle.commit_id import NO_COMMIT, CommitId
from outlast.core.run_dir.job_description import Changes, causes_of, is_job_entry
from outlast.core.run_dir.run_identity import (
    HARDWARE_ENTRIES,
    INITIAL_STATE,
    MIXED_HARDWARE,
    NUMERICS_KEY,
    SAMPLE_ORDER_ENTRIES,
    SEMI_SYNC_METHOD,
    Metadata,
    describe_differences,
    differences,
    display_name,
    is_allowed,
    is_fixed,
    is_starting_position,
    may_be_due_to_hardware,
    moved_start,
    numerics_version,
    primary_changes,
)
from outlast.errors import ConfigError, DataError, UserError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import (
    install_dir,
    refresh,
    remove,
    staging_dir,
    sync,
    unique_suffix,
    write_atomic,
)

FORMAT = 2
MANIFEST = "manifest.json"
CONFIG = "config.toml"
SCRIPT_END = Path("after_training", "done.json")
"""The file in a run directory with the step and time at which a group last left the code after that run's training."""
DONE = "done.json"
NEXT_LOSSES = "next_losses.json"
"""The file, in a run directory and its store, with the losses of the step after each of a script's checkpoints."""
MAX_NEXT_LOSSES_BYTES = 1 << 20
INTERIM = "interim"
"""The metadata key that marks a checkpoint between those by step, which any newer checkpoint replaces."""
MAX_METADATA_DEPTH = 1000
"""Maximum nesting of `state.json`, which is more than Python can write. Its size is limited only by the manifest."""


def checkpoints_dir(run_dir: str | Path) -> Path:
    """Return the directory that holds a run's checkpoints."""
    return Path(run_dir) / "checkpoints"


def checkpoint_path(run_dir: str | Path, step: int) -> Path:
    """Return the directory of a step's checkpoint."""
    return checkpoints_dir(run_dir) / f"step-{step:08d}"


def checkpoint_steps(run_dir: str | Path) -> list[int]:
    """Return the steps that have a checkpoint directory, newest first, without verifying them."""
    return sorted(
        (step for directory, step in _step_dirs(run_dir) if directory == checkpoint_path(run_dir, step)), reverse=True
    )


def misnamed_dirs(run_dir: str | Path) -> list[tuple[Path, str]]:
    """Return each misnamed checkpoint directory, such as `step-10`, together with the name that it should have."""
    named = ((directory, checkpoint_path(run_dir, step).name) for directory, step in _step_dirs(run_dir))
    return sorted((directory, name) for directory, name in named if directory.name != name)


def _step_dirs(run_dir: str | Path) -> list[tuple[Path, int]]:
    refresh(Path(run_dir))
    matches = ((path, re.fullmatch(r"step-([0-9]+)", path.name)) for path in checkpoints_dir(run_dir).glob("step-*"))
    return [(path, int(match[1])) for path, match in matches if match and path.is_dir()]


def read_metadata(run_dir: str | Path, step: int) -> dict[str, Any] | None:
    """Return a checkpoint's metadata, or None if it is missing or differs from what was written."""
    try:
        return read_metadata_in(checkpoint_path(run_dir, step))
    except (OSError, ValueError):
        return None


def read_commit_id(run_dir: str | Path, step: int) -> CommitId:
    """Return the commit that a step's checkpoint holds, or `NO_COMMIT` if its metadata can't be read."""
    metadata = read_metadata(run_dir, step)
    return NO_COMMIT if metadata is None else CommitId(step, metadata.get("round", 0))


def read_metadata_in(directory: Path) -> dict[str, Any]:
    """Return the verified metadata of a checkpoint directory at any path.

    Raises:
        OSError: A file can't be read.
        ValueError: The manifest or the metadata is damaged.
    """
    manifest = read_manifest(directory)
    data = bounded_json.read_bytes(directory / "state.json", manifest["files"]["state.json"]["bytes"])
    return parse_metadata(data, manifest)


def read_manifest(directory: Path) -> dict[str, Any]:
    """Return a checkpoint's manifest. Raise `OSError` if it can't be read, and `ValueError` if it is damaged."""
    return check_manifest(bounded_json.load(directory / MANIFEST))


def check_manifest(manifest: Any) -> dict[str, Any]:
    """Return a parsed manifest if it lists the size and hash of `state.json` and of each other file that it names.

    Raises:
        ValueError: It doesn't.
    """
    files = manifest.get("files") if isinstance(manifest, dict) else None
    if not isinstance(files, dict) or "state.json" not in files:
        raise ValueError("found no entry for state.json, expected a list of the checkpoint's files")
    _check_entries(files)
    return manifest


def _check_entries(files: Mapping[str, Any]) -> None:
    for name, entry in files.items():
        match entry:
            case {"bytes": int(), "sha256": str()} if name.isprintable():
                continue
        raise ValueError(f"found {name!r:.60}: {entry!r:.60}, expected a file's name, size and SHA-256")


def parse_metadata(data: bytes, manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Verify the bytes of a checkpoint's `state.json` against its manifest, and return the parsed metadata.

    Raises:
        ValueError: The bytes don't have the hash that the manifest lists, or aren't a JSON object.
    """
    if hashlib.sha256(data).hexdigest() != manifest["files"]["state.json"]["sha256"]:
        raise ValueError(
            "state.json differs from what was written: its SHA-256 doesn't match the checkpoint's manifest"
        )
    metadata = bounded_json.loads(data, max_bytes=len(data), max_depth=MAX_METADATA_DEPTH)
    if not isinstance(metadata, dict):
        raise ValueError(f"state.json holds a {type(metadata).__name__}, expected a JSON object")
    return metadata


def newest_unverified_step(run_dir: str | Path) -> int:
    """Return the step of the newest checkpoint directory without verifying it, or 0 if there is none."""
    return max(checkpoint_steps(run_dir), default=0)


def newest_unverified_commit(run_dir: str | Path) -> CommitId:
    """Return `newest_unverified_step` with its round, as far as that can be read."""
    step = newest_unverified_step(run_dir)
    return CommitId(step, read_commit_id(run_dir, step).round)


def find_corruption(run_dir: str | Path, step: int, part: tuple[int, int] | None = (0, 1)) -> list[str]:
    """Verify a checkpoint against its manifest, and return one message per corrupt file. Empty if it is intact.

    Args:
        run_dir: The run directory.
        step: The step of the checkpoint.
        part: `(i, n)` to hash only every n-th file starting at the i-th, so that n ranks can share the work. None to
            check only file sizes.

    Raises:
        DataError: The checkpoint has an older format that this version can't read.
    """
    return find_corruption_in(checkpoint_path(run_dir, step), step, part)


def find_corruption_in(directory: Path, step: int, part: tuple[int, int] | None = (0, 1)) -> list[str]:
    """Verify a checkpoint directory at any path against its manifest, and return one message per corrupt file.

    `part` selects the files to hash, as in `find_corruption`.
    """
    try:
        manifest = bounded_json.load(directory / MANIFEST)
        if manifest["format"] == 1:
            raise DataError(
                f"{directory} has format 1, but this version of outlast reads format {FORMAT}: resume with the version "
                "that wrote it, or start in another --job.run_dir"
            )
        if manifest["format"] != FORMAT or manifest["step"] != step:
            return [
                f"{directory / MANIFEST}: format {manifest['format']!r:.20}, step {manifest['step']!r:.20}; "
                f"expected format {FORMAT}, step {step}"
            ]
        if part is None:
            _check_entries(manifest["files"])
        else:
            check_manifest(manifest)
        entries = sorted(manifest["files"].items())
        files = {directory / Path(name).name: (f["bytes"], f["sha256"]) for name, f in entries}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as e:
        return [f"{directory / MANIFEST}: {type(e).__name__}: {e}"]
    found = []
    for number, (path, (size, sha256)) in enumerate(files.items()):
        should_hash = part is not None and number % part[1] == part[0]
        try:
            if path.stat().st_size != size or (should_hash and file_sha256(path) != sha256):
                found.append(f"{path} is corrupt (size or SHA-256 differs from the manifest)")
        except OSError as e:
            found.append(f"{path}: {e.strerror}")
    return found


def is_complete(run_dir: str | Path, step: int) -> bool:
    """Return whether a checkpoint is complete, judging only by file sizes."""
    return not find_corruption(run_dir, step, None)


def complete_steps(run_dir: str | Path, damaged: Collection[int]) -> Iterator[int]:
    """Yield the steps of the complete checkpoints, newest first, except those that are known to be `damaged`."""
    return (step for step in checkpoint_steps(run_dir) if step not in damaged and is_complete(run_dir, step))


def usable_checkpoints(run_dir: str | Path, damaged: Collection[int] = ()) -> dict[int, Metadata]:
    """Return step -> metadata of the checkpoints whose files have the right sizes, and that weren't rolled back."""
    rollbacks = rollback_log.read_all(run_dir)
    found = {step: read_metadata(run_dir, step) for step in complete_steps(run_dir, damaged)}
    return {step: each for step, each in found.items() if each and not rollback_log.discarded_by(each, rollbacks)}


def is_valid(run_dir: str | Path, step: int, part: tuple[int, int] | None = (0, 1)) -> bool:
    """Return whether a checkpoint is intact and was not rolled back. See `find_corruption` for `part`."""
    return not is_rolled_back(run_dir, step) and not find_corruption(run_dir, step, part)


def is_rolled_back(run_dir: str | Path, step: int) -> bool:
    """Return whether a rollback in the run's log invalidates a checkpoint."""
    rollbacks = [rollback for rollback in rollback_log.read_all(run_dir) if rollback.step < step]
    return bool(
        rollbacks and (metadata := read_metadata(run_dir, step)) and rollback_log.discarded_by(metadata, rollbacks)
    )


def newest_step(run_dir: str | Path, part: tuple[int, int] | None = (0, 1)) -> int | None:
    """Return the step of the newest valid checkpoint, or None. See `find_corruption` for `part`."""
    return next((s for s in checkpoint_steps(run_dir) if is_valid(run_dir, s, part)), None)


def file_sha256(path: Path) -> str:
    """Return the hex SHA-256 of a file."""
    with path.open("rb") as f:
        return hashlib.file_digest(f, "sha256").hexdigest()


def manifest_entry(path: Path) -> dict[str, Any]:
    """Return a file's size and SHA-256, as a checkpoint's manifest lists them."""
    return {"bytes": path.stat().st_size, "sha256": file_sha256(path)}


def held_dir(run_dir: str | Path) -> Path:
    """Return where a last checkpoint waits while it is unknown whether its run has finished or failed."""
    return checkpoints_dir(run_dir) / ".held"


def install(directory: Path, run_dir: str | Path, step: int, files: Mapping[str, Any]) -> None:
    """Write the manifest of a staged checkpoint, sync its files, and move it into place atomically."""
    final = checkpoint_path(run_dir, step)
    manifest = {"format": FORMAT, "step": step, "files": dict(sorted(files.items()))}
    (directory / MANIFEST).write_text(json.dumps(manifest, indent=1) + "\n")
    sync_files(directory)
    if not _is_copy(final, directory, step):  # replacing takes two renames, and a kill between them would lose both
        install_dir(directory, final, MANIFEST)


def sync_files(directory: Path) -> None:
    """Flush a staged checkpoint's files and its directory to disk."""
    for path in (*directory.iterdir(), directory):
        sync(path)


def _is_copy(directory: Path, original: Path, step: int) -> bool:
    """Return whether a directory holds an intact checkpoint with the same metadata, as when two groups write one."""
    try:
        metadata = (original / "state.json").read_bytes()
        same = bounded_json.read_bytes(directory / "state.json", len(metadata)) == metadata
        return same and not find_corruption_in(directory, step)
    except (OSError, ValueError, DataError):
        return False


def remove_checkpoint(run_dir: str | Path, step: int) -> None:
    """Delete a checkpoint."""
    with contextlib.suppress(FileNotFoundError):  # another group may be deleting it too
        remove(checkpoint_path(run_dir, step), MANIFEST)


# --- Resuming with changed settings ----------------------------------------------------------------


def trained_config_file(run_dir: Path, step: int = -1) -> Path:
    """Return the config file of a step's checkpoint, else of the newest checkpoint, else of the run directory."""
    has_step = step > 0 and is_complete(run_dir, step)
    found = step if has_step else newest_step(run_dir, None)
    return (run_dir if found is None else checkpoint_path(run_dir, found)) / CONFIG


def check_changes(
    stored: Mapping[str, Any],
    current: Mapping[str, Any],
    allowed: Collection[str],
    where: str | Path,
    flags: bool = True,
    location_setting: str = "",
    gpu_difference: str = "",
    step: int = 0,
    is_launched: bool = False,
    job_changes: Changes | None = None,
) -> dict[str, list[Any]]:
    """Check that a resumed run changes only allowed settings, and return the changes as key -> [old, new].

    Args:
        stored: The stored fingerprint.
        current: This run's fingerprint.
        allowed: The keys that may differ.
        where: The location of the stored fingerprint, for the error message.
        flags: Whether the run is configured by command-line flags rather than by `outlast.run` arguments.
        location_setting: The setting to change in order to start a separate run. Defaults to the run directory.
        gpu_difference: How the GPU that wrote the checkpoint differs from this host's, or "".
        step: The step from which the run would resume, or 0 if that is unknown.
        is_launched: Whether a launcher has started the script, and so takes its options.
        job_changes: The differences between the stored job and this one, which need permission likewise.

    Raises:
        UserError: A key that is not in `allowed` differs.
    """
    out = differences(stored, current)
    causes = causes_of(out, job_changes or {})
    out |= {key: values for key, values in (job_changes or {}).items() if key not in causes.values()}
    allowed = {*allowed, *(setting for setting, argument in causes.items() if is_allowed(argument, allowed))}
    if numerics_version(stored) > numerics_version(current) and (not out or NUMERICS_KEY in allowed):
        out[NUMERICS_KEY] = [stored[NUMERICS_KEY], current.get(NUMERICS_KEY)]
    if SEMI_SYNC_METHOD in out and not current.get(SEMI_SYNC_METHOD):
        raise UserError(
            f"{where} was trained with {describe_differences({SEMI_SYNC_METHOD: out[SEMI_SYNC_METHOD]})}, and "
            "semi-synchronous training can't continue synchronously: use the same method, or start a new run from its "
            f"weights in another {location_setting or 'run directory'}"
        )
    if rejected := [key for key in primary_changes(out) if not is_allowed(key, allowed)]:
        found = describe_differences({key: out[key] for key in rejected})
        if gpu_difference and may_be_due_to_hardware(rejected, stored, current):
            raise UserError(
                f"{where} was trained with {found}. The checkpoint and this host differ in {gpu_difference}: to "
                f"resume on this GPU, use outlast launch --{MIXED_HARDWARE}"
            )
        # Without a scheduler, another starting point shows only in the weights and in the steps that remain.
        has_other_weights_and_steps = INITIAL_STATE in rejected and "steps" in out
        may_have_moved = has_other_weights_and_steps and not any(map(is_starting_position, stored))
        if moved_start(out) or may_have_moved:
            raise UserError(
                f"{where} was trained with {found}. Another starting point would shift the data and the schedule: "
                "have the script load the same checkpoint as at the run's first start, or none if it had none, or use "
                f"another {location_setting or 'run directory'}"
            )
        remedy = location_setting or "--job.run_dir"
        change = f"--allow-change {shlex.quote(','.join(rejected))}"
        if not flags:
            remedy = location_setting or "run directory"
            change = allow_change_option(map(display_name, primary_changes(out)), is_launched)
        if not flags or not any(map(is_fixed, rejected)):
            purpose = "to resume with the change"
            is_other_job = any(map(is_job_entry, rejected))
            if step and step == current.get("steps", current.get("training.steps")):
                purpose = "the run is finished, so nothing is left to train; to accept the change anyway"
            elif is_other_job:
                purpose = "to continue that run with the change"
            if is_other_job:
                purpose += " (if this differs at every launch, pass the flag from a run's first launch on)"
            remedy += f"; {purpose}{_risk_of(out, has_other_weights_and_steps)}: {change}"
        if {*rejected} <= {*HARDWARE_ENTRIES}:
            remedy += f"; on another type of GPU or CPU: outlast launch --{MIXED_HARDWARE}"
        raise UserError(f"{where} was trained with {found}; use the same settings, or another {remedy}")
    return out


def _risk_of(changes: Collection[str], has_other_weights_and_steps: bool) -> str:
    """Return the clauses that qualify the advice to allow some changes, or ""."""
    risk = ", which may skip or repeat samples" if any(key in SAMPLE_ORDER_ENTRIES for key in changes) else ""
    if has_other_weights_and_steps:
        risk += ", unless the script has loaded a later checkpoint of this run"
    return risk


# --- The run directory -----------------------------------------------------------------------------


def make_run_dir(run_dir: str | Path, checkpoints: bool = True) -> None:
    """Create the run directory, and check up front that it is writable.

    Args:
        run_dir: The run directory.
        checkpoints: Whether to also check the file operations that checkpoints need.

    Raises:
        ConfigError: The directory can't be created or written, or its file system lacks a required operation.
    """
    run_dir = Path(run_dir)
    probe = run_dir / f".probe.{unique_suffix()}"
    try:
        run_dir.mkdir(parents=True, exist_ok=True)
        try:
            probe.write_bytes(bytes(_MIN_FREE_BYTES))
        finally:
            probe.unlink(missing_ok=True)
    except OSError as e:
        raise ConfigError(
            f"run directory {run_dir} can't be written: {e.strerror}; free disk space or choose another directory"
        ) from None
    if checkpoints:
        _probe_checkpoint_support(run_dir)


def _probe_checkpoint_support(run_dir: Path) -> None:
    """Check that the run directory's file system supports checkpoints, by writing and deleting a tiny one."""
    destination = checkpoints_dir(run_dir)
    destination = (destination if destination.exists() else run_dir) / f".probe.{unique_suffix()}.save"
    try:
        with staging_dir(destination) as directory:
            for name in ("state.json", MANIFEST):
                (directory / name).write_text("{}\n")
                sync(directory / name)
            install_dir(directory, destination, MANIFEST)
        remove(destination, MANIFEST)
    except OSError as e:
        shutil.rmtree(destination, ignore_errors=True)
        raise ConfigError(
            f"run directory {run_dir} can't hold checkpoints: creating, renaming or removing files in "
            f"{destination.parent} failed ({e.strerror}); choose a directory on a disk, and copy it to a bucket later"
        ) from None


_MIN_FREE_BYTES = 1 << 20  # free space required at startup, for the first events


def mark_done(run_dir: str | Path, *, step: int, **fields: Any) -> bool:
    """Write `done.json`, which marks the run as finished, so that later starts do nothing.

    Return False if another group already wrote it.
    """
    if is_done(run_dir, step):
        return False
    write_atomic(Path(run_dir) / DONE, json.dumps({"step": step, **fields}) + "\n")
    return True


def done_marker(run_dir: str | Path) -> dict[str, Any] | None:
    """Return the contents of `done.json`, which marks a run as finished, or None if the run hasn't finished."""
    refresh(Path(run_dir))
    try:
        marker = bounded_json.load(Path(run_dir) / DONE)
    except (OSError, ValueError):
        return None
    return marker if isinstance(marker, dict) else None


def confirmed_end(run_dir: str | Path, rules: CheckpointSettings) -> dict[str, Any] | None:
    """Return the contents of `done.json` if the run has really finished, else None.

    With checkpoints enabled, the newest one must be of the final step, and no rollback may be requested.
    """
    marker = done_marker(run_dir)
    if not marker or not rules.enable:
        return marker
    return marker if rules.load_step < 0 and newest_step(run_dir) == marker.get("step") else None


def unmark_done(run_dir: str | Path) -> None:
    """Remove `done.json`, so that the run no longer counts as finished."""
    (Path(run_dir) / DONE).unlink(missing_ok=True)


def is_done(run_dir: str | Path, steps: int) -> bool:
    """Return whether `done.json` marks the run as finished at step `steps`, without checking its checkpoints.

    Running groups poll this. A starting process uses `confirmed_end` instead.
    """
    return (done_marker(run_dir) or {}).get("step") == steps
