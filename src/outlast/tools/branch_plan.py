"""Decides where a branch leaves its parent run, and with which settings."""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from outlast.audit.records import Commit, Start
from outlast.audit.run_model import RecordedRun, run_changes, split_at_changes
from outlast.audit.suspects import find_suspect_steps
from outlast.config.skipped_batches import SKIP_BATCHES, SkippedBatches, format_spans
from outlast.core.events.suspect_steps import SuspectSteps
from outlast.core.run_dir.run_identity import differences
from outlast.errors import UserError


@dataclass(frozen=True)
class BranchPlan:
    """What a branch shares with its parent, and how it continues.

    Attributes:
        step: The last shared step.
        skip: The parent's steps whose data is left out.
        last_commit: The parent's commit of `step`, or None for step 0.
        fingerprint: The branch's run fingerprint.
        changes: How it differs from the fingerprint of the last shared step, as key -> [old, new].
        later_changes: The fingerprint entries that the parent changed later, which the branch doesn't adopt.
        ranks: The number of ranks per group.
        is_script: Whether a user's script trained the parent, rather than a `Trainer`.
        is_replicated: Whether the parent was trained with fault tolerance.
        suspect: The shared steps to which a faulty host contributed unchecked work.
    """

    step: int
    skip: tuple[range, ...]
    last_commit: Commit | None
    fingerprint: Mapping[str, Any]
    changes: Mapping[str, list[Any]]
    later_changes: tuple[str, ...]
    ranks: int
    is_script: bool
    is_replicated: bool
    suspect: tuple[SuspectSteps, ...]


def plan_branch(name: str, run: RecordedRun, skip: Sequence[range], step: int) -> BranchPlan:
    """Plan a branch that continues as its parent did right after `step`, except for the skipped data.

    Args:
        name: The parent's name, for messages.
        run: The parent's records.
        skip: The parent's steps whose data to leave out, ascending and all after `step`.
        step: The last shared step.

    Raises:
        UserError: The run can't be branched, or not at this step.
    """
    _check_kind(name, run.reference, bool(skip))
    kept = RecordedRun(tuple(x for part in split_at_changes(run) for x in part.incarnations))

    def commit_of(step: int) -> Commit | None:
        return kept.commits[step][-1] if step in kept.commits else None

    def start_of(commit: Commit | None) -> Start | None:
        return run.by_name[commit.life].start if commit else None

    last = max(kept.commits, default=0)
    if not last:
        raise UserError(f"{name} has no committed step: expected a run that has trained")
    if step > last:
        raise UserError(
            f"the branch would share {step} steps, but {name} has committed only {last}: expected at most --step {last}"
        )
    # The parent's next step counts, because the parent may have been extended or changed exactly here.
    following = commit_of(min(step + 1, last))
    shared = start_of(commit_of(max(step, 1)))
    start = start_of(following)
    latest = start_of(commit_of(last))
    if not (shared and start and latest and following):
        raise UserError(f"{name} lacks events of step {step} or {step + 1}: `outlast audit` shows what is missing")
    if step >= start.steps:
        raise UserError(f"step {step} is the last of {name}, which leaves nothing to train: expected an earlier --step")
    if skip and skip[-1].start > start.steps:
        raise UserError(f"--skip has {format_spans(skip[-1:])}: expected steps up to {start.steps}, the run's last")
    fingerprint = dict(start.trajectory)
    fingerprint[SKIP_BATCHES] = str(_current_skips(run, latest).with_steps(skip))
    if not fingerprint[SKIP_BATCHES]:
        del fingerprint[SKIP_BATCHES]
    suspect = find_suspect_steps(kept)
    return BranchPlan(
        step=step,
        skip=tuple(skip),
        last_commit=commit_of(step),
        fingerprint=fingerprint,
        changes=differences(shared.trajectory, fingerprint),
        later_changes=tuple(key for key in differences(fingerprint, latest.trajectory) if key != SKIP_BATCHES),
        ranks=start.ranks,
        is_script=start.is_script,
        is_replicated=following.by is not None,
        suspect=tuple(dataclasses.replace(s, last=min(s.last, step)) for s in suspect if s.first <= step),
    )


def _current_skips(run: RecordedRun, latest: Start) -> SkippedBatches:
    """Return the batches that a run skips now, given the start of the process that committed its last step.

    This value holds for all of the run's steps, since a change never affects trained ones. The last change may not have
    been trained yet, as in a new branch.
    """
    newer = [c.changes[SKIP_BATCHES][1] for c in run_changes(run) if c.t > latest.t and SKIP_BATCHES in c.changes]
    return SkippedBatches.parse(str(newer[-1])) if newer else SkippedBatches.of_run(latest.trajectory)


def _check_kind(name: str, start: Start | None, skips: bool) -> None:
    if start and skips and start.is_script:
        raise UserError(
            f"{name} was trained by a script, which chooses its own data, so --skip can't apply: branch with --step, "
            "and leave the data out in the script"
        )
    if start and start.trajectory.get("fault_tolerance.semi_sync_method"):
        raise UserError(
            f"{name} is semi-synchronous, so its steps have no fixed data: expected a synchronous run; to go back, use "
            "--checkpoint.load_step"
        )
