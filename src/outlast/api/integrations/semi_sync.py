"""What the integrations need to know of semi-synchronous training."""

from outlast.api.step import Step
from outlast.config.launch_context import launch_context


def is_extra(step: Step | None, num_counted: int) -> bool:
    """Return whether a semi-synchronous step must not advance the trainer's step count.

    That includes the `num_counted` steps of the run that the trainer has counted, as it may have in older checkpoints.
    """
    return step is not None and launch_context.is_semi_sync and (step.is_extra or step <= num_counted)
