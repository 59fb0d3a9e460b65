"""The retention policy: which checkpoints a run directory and a store keep. Imports no torch."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.incomplete import newest_complete_step, newest_finite_step
from outlast.core.run_dir.run_identity import Metadata
from outlast.utils.files.atomic_fs import sweep


def superseded(
    steps: Iterable[int],
    verified_steps: Collection[int],
    newest: int,
    keep: int,
    every: int = 0,
    best: int | None = None,
    trusted: int | None = None,
    retained: Iterable[Sequence[int]] = (),
    interim: Collection[int] = (),
    complete: int | None = None,
    finite: int | None = None,
) -> list[int]:
    """Return the steps of the checkpoints to delete after a new one was written.

    Args:
        steps: The steps that have a checkpoint.
        verified_steps: The steps whose checkpoints are verified.
        newest: The step just written and verified. Later checkpoints are left alone: they were skipped as corrupt, and
            will be overwritten.
        keep: The number of most recent verified checkpoints to keep. 0 keeps all, including corrupt ones.
        every: Also keep the first checkpoint at or after each multiple of this. 0 disables it.
        best: Also keep this step.
        trusted: Also keep the newest checkpoint up to this step, to which a rollback may have to return.
        retained: Also keep the newest checkpoint within each of these `(first, last)` ranges, for the same reason.
        interim: The steps of the checkpoints that are marked as `INTERIM`. `keep` and `every` don't apply to them.
        complete: Also keep this step, whose checkpoint is the newest that lacks no value.
        finite: Also keep this step, whose checkpoint is the newest of those with finite weights.
    """
    past = sorted((s for s in steps if s <= newest), reverse=True)
    verified = [s for s in past if s in verified_steps]
    by_step = [s for s in verified if s not in interim]
    kept = {newest, best, complete, finite, *by_step[:keep]}
    for first, last in retained if trusted is None else [(0, trusted), *retained]:
        kept.add(next((s for s in verified if first <= s <= last), None))
    if every:
        kept.update({s // every: s for s in by_step if s >= every}.values())  # the lowest step comes last and wins
    return [s for s in past if s not in kept and (keep or s in interim)]


def prune(
    run_dir: str | Path,
    newest: int,
    keep: int,
    every: int = 0,
    best: int | None = None,
    damaged: Collection[int] = (),
    in_use: Collection[int] = (),
    trusted: int | None = None,
    retained: Iterable[Sequence[int]] = (),
) -> None:
    """Delete the checkpoints that the retention policy drops, and the unfinished ones of dead writers.

    See `superseded` for the policy's arguments.

    Args:
        damaged: Steps known to be corrupt although their file sizes are right. Other steps are checked by size.
        in_use: Steps that must not be deleted yet.
    """
    steps = checkpoint_files.checkpoint_steps(run_dir)
    verified = [s for s in steps if s == newest or (s not in damaged and checkpoint_files.is_valid(run_dir, s, None))]
    metadata = {step: checkpoint_files.read_metadata(run_dir, step) or {} for step in verified if step <= newest}
    interim = [step for step, each in metadata.items() if each.get(checkpoint_files.INTERIM)]
    complete = newest_complete_step(metadata)
    finite = newest_finite_step(metadata)
    for step in superseded(steps, verified, newest, keep, every, best, trusted, retained, interim, complete, finite):
        if step not in in_use:
            checkpoint_files.remove_checkpoint(run_dir, step)
    sweep(checkpoint_files.checkpoints_dir(run_dir))


def best_step(checkpoints: Mapping[int, Metadata], unsaved: Iterable[tuple[int, float]] = ()) -> int | None:
    """Return the step of the checkpoint with the lowest validation loss, or None if none was validated.

    Args:
        checkpoints: Step -> metadata. A loss may be recorded in any of them, by whichever group was the leader then.
        unsaved: Steps and losses that may not be in any checkpoint yet.
    """
    losses = dict(unsaved)
    for _, metadata in sorted(checkpoints.items(), reverse=True):
        losses.update(metadata.get("losses", ()))
    return min(((loss, step) for step, loss in losses.items() if step in checkpoints), default=(0.0, None))[1]
