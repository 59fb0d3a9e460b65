"""Rollbacks in a run directory: `checkpoint.load_step`, and discarding invalidated checkpoints.

    RUN/rolled-back/TAG/checkpoints/    the checkpoints that `load_step` superseded. Corrupt ones are deleted instead

Imports no torch.
"""

import contextlib
import hashlib
import itertools
import json
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from outlast.core.events import rollback_log
from outlast.core.events.rollback_log import Rollback
from outlast.core.events.suspect_steps import SuspectSteps, as_list, find_suspects, stored_unchecked, unchecked_at
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_identity import DATASET_ENTRIES, NOTES, NUMERICS_KEY, ROUNDED_BATCHES, shared_entries
from outlast.utils.files.atomic_fs import move

_LOAD_STEP = re.compile(r"rollback: checkpoint\.load_step = \d+ #(\d+)-\w+")
"""Matches the keys that `load_step_key` returns, and captures their sequence number."""


def load_step_key(step: int, trajectory: Mapping[str, Any], known: Collection[Rollback]) -> str | None:
    """Return the key under which to log the rollback that `checkpoint.load_step` requests, or None if none is due.

    Restarted groups and requeued jobs repeat their command line, so the setting takes effect once: it is ignored while
    the run's latest such rollback was to the same step with the same fingerprint.

    Args:
        step: The value of the setting.
        trajectory: The fingerprint with which the run is to continue.
        known: The run's rollbacks.
    """
    if step < 0:
        return None
    latest = max((int(match[1]) for u in known if (match := _LOAD_STEP.fullmatch(u.machine))), default=0)

    def key(number: int, fingerprint: Mapping[str, Any]) -> str:
        # Upgrading outlast must not repeat the rollback.
        omitted = (NUMERICS_KEY, ROUNDED_BATCHES, NOTES)
        entries = {name: value for name, value in fingerprint.items() if name not in omitted}
        settings = hashlib.sha256(json.dumps(entries, sort_keys=True).encode()).hexdigest()[:8]
        return rollback_log.rollback_key(f"checkpoint.load_step = {step}", f"{number}-{settings}")

    shared = shared_entries(trajectory)  # nor must another GPU
    earlier = ({k: v for k, v in each.items() if k not in DATASET_ENTRIES} for each in (shared, trajectory))
    # As this release logs it, and as earlier ones did.
    applied = [key(latest, each) for each in (shared, *earlier)]
    return None if any(u.machine in applied for u in known) else key(latest + 1, shared)


def load_step_floor(step: int, known: Sequence[Rollback]) -> int:
    """Return the step that `checkpoint.load_step` = `step` requires the run to have, unless it rolled back further."""
    later = itertools.takewhile(lambda r: not _LOAD_STEP.fullmatch(r.machine), reversed(known))
    return min([step, *(r.step for r in later if r.t)])


def archive_of(key: str) -> Path | None:
    """Return the directory, relative to the run, that archives the checkpoints which a rollback discards.

    Only rollbacks through `checkpoint.load_step` have an archive. For others, return None.
    """
    return Path("rolled-back", key.rpartition("#")[2]) if _LOAD_STEP.fullmatch(key) else None


def recover_log(run_dir: Path) -> None:
    """Add to the run's rollback log any rollbacks that only the newest checkpoint's metadata records.

    They are missing after a group copied its state from a peer that uses another run directory.
    """
    metadata = checkpoint_files.read_metadata(run_dir, checkpoint_files.newest_step(run_dir, None) or 0) or {}
    rollback_log.append_new(run_dir, (Rollback(key, step) for key, step in metadata.get("barred", {}).items()))


def stored_suspects(run_dir: Path) -> list[SuspectSteps]:
    """Return the suspect steps in the weights of a run's newest checkpoint."""
    metadata = host_metadata(run_dir, checkpoint_files.newest_step(run_dir, None) or 0)
    return as_list(find_suspects(metadata["unchecked"], metadata["barred"]))


def host_metadata(run_dir: Path, step: int) -> dict[str, Any]:
    """Return the checkpoint metadata that carries a run's faulty hosts, and its suspect steps up to `step`."""
    newest = checkpoint_files.newest_step(run_dir, None) or 0
    metadata = checkpoint_files.read_metadata(run_dir, newest) or {}
    rollbacks = {**metadata.get("barred", {}), **{r.machine: r.step for r in rollback_log.read_all(run_dir)}}
    return {
        "barred": {key: min(kept, step) for key, kept in rollbacks.items() if rollback_log.accused_host(key)},
        "unchecked": unchecked_at(stored_unchecked(metadata, newest), newest, step),
    }


def discard(run_dir: Path) -> None:
    """Archive or delete the local checkpoints that the rollbacks in the run's log invalidate."""
    rollbacks = rollback_log.read_all(run_dir)
    for step in checkpoint_files.checkpoint_steps(run_dir) if rollbacks else ():
        metadata = checkpoint_files.read_metadata(run_dir, step)
        if not metadata or not (rollback := rollback_log.discarded_by(metadata, rollbacks)):
            continue
        if archive := archive_of(rollback.machine):
            destination = checkpoint_files.checkpoint_path(run_dir / archive, step)
            destination.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(OSError):  # another group may be moving it too; if it stays, it is never loaded
                move(checkpoint_files.checkpoint_path(run_dir, step), destination, checkpoint_files.MANIFEST)
        else:
            checkpoint_files.remove_checkpoint(run_dir, step)
