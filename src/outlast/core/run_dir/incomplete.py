"""Incomplete checkpoints, which lack a value that the program needs, and where a resume goes instead.

The newest complete checkpoint is kept beside the newer incomplete ones. Uses no clock and no I/O.
"""

import math
from collections.abc import Collection, Mapping

from outlast.core.run_dir.run_identity import Metadata

LOST = "lost"
"""The metadata key that marks an incomplete checkpoint. Its value is a clause that says what is missing."""
REMEDY = "lost_remedy"
"""The metadata key of the sentences that tell the user what to do about that."""
STEP_S = "step_s"
"""The metadata key of the seconds that a step has taken before an incomplete checkpoint. A run's last checkpoint
lacks it, so that a finished run isn't trained again."""
NON_FINITE = "last_finite_step"
"""The metadata key that marks a checkpoint whose weights aren't finite. A resume doesn't skip it, but the newest one
without that mark is kept too. Its value is that one's step, or 0."""
LOST_VALUES = "lost_values"
"""The entry of `checkpoint.allow_change` with which the values that can't be stored start afresh at each resume."""
MAX_REPEATED_S = 30 * 60.0
"""The most training that a resume repeats in order to start from a complete checkpoint."""


def newest_complete_step(checkpoints: Mapping[int, Metadata]) -> int | None:
    """Return the step of the newest complete checkpoint, given the metadata of all by step."""
    return max((step for step, metadata in checkpoints.items() if not metadata.get(LOST)), default=None)


def newest_finite_step(checkpoints: Mapping[int, Metadata]) -> int | None:
    """Return the step of the newest complete checkpoint whose weights are finite."""
    return newest_complete_step({step: each for step, each in checkpoints.items() if NON_FINITE not in each})


def resume_step(checkpoints: Mapping[int, Metadata], allow_change: Collection[str] = ()) -> int:
    """Return the step from which a run resumes, or 0. The program rejects that checkpoint if it is incomplete."""
    newest = max(checkpoints, default=0)
    complete = newest_complete_step(checkpoints)
    if complete is None or complete == newest or LOST_VALUES in allow_change:
        return newest
    repeated_s = (newest - complete) * checkpoints[newest].get(STEP_S, math.inf)
    return complete if repeated_s <= MAX_REPEATED_S else newest


def skipped_steps(checkpoints: Mapping[int, Metadata], allow_change: Collection[str]) -> dict[int, str]:
    """Return the steps of the incomplete checkpoints that a resume skips, with what each lacks."""
    resumed = resume_step(checkpoints, allow_change)
    return {step: checkpoints[step][LOST] for step in sorted(checkpoints) if step > resumed}
