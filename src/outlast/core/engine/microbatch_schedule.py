"""Which microbatches each step has."""

from dataclasses import dataclass

from outlast.core.engine.workload import WorkSpec


@dataclass(frozen=True)
class MicrobatchSchedule:
    """Numbers a step's microbatches: first those for training, and in some steps then those for validation.

    Attributes:
        spec: The workload's numbers of microbatches, and its validation interval.
        is_synchronous: Whether training is synchronous. Otherwise the groups don't share the validation, and all
            microbatches are for training.
    """

    spec: WorkSpec
    is_synchronous: bool

    def validates(self, step: int) -> bool:
        """Return whether the weights after `step` are due for validation, which runs as part of the next step."""
        has_data = self.spec.validation_microbatches > 0
        return has_data and self.is_synchronous and step % self.spec.validation_interval == 0

    def is_validation(self, index: int) -> bool:
        """Return whether the microbatch with this index in its step is for validation."""
        return self.is_synchronous and index >= self.spec.microbatches

    def num_microbatches_after(self, step: int) -> int:
        """Return how many microbatches the step after `step` has, including those for validation."""
        num_validating = self.spec.validation_microbatches if self.validates(step) else 0
        return self.spec.microbatches + num_validating
