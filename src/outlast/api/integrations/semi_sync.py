"""What the integrations need to know of semi-synchronous training."""

from outlast.api.run import Run
from outlast.api.step import Step


def is_semi_sync() -> bool:
    """Return whether training is semi-synchronous, so that step numbers measure progress and don't select batches."""
    return bool(Run.launched and Run.launched[0].fault_tolerance.semi_sync_method)


def is_extra(step: Step | None, num_counted: int) -> bool:
    """Return whether a semi-synchronous step must not advance the trainer's step count.

    That includes the `num_counted` steps of the run that the trainer has counted, as it may have in older checkpoints.
    """
    return step is not None and is_semi_sync() and (step.is_extra or step <= num_counted)
