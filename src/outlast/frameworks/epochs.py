"""The mapping from steps to epochs and batch indices, for frameworks that count epochs."""

from dataclasses import dataclass


@dataclass(frozen=True)
class EpochLayout:
    """How an epoch's batches are divided into steps. The last step of an epoch may have fewer batches.

    Attributes:
        length: The number of batches that an epoch trains on.
        microbatches: The number of batches in a full step.
        prior_steps: The optimizer steps made before the run's first one, as when it starts from a framework's
            checkpoint.
    """

    length: int
    microbatches: int
    prior_steps: int = 0

    @property
    def steps(self) -> int:
        """The number of steps in an epoch."""
        return -(-self.length // self.microbatches)

    def locate(self, step: int) -> tuple[int, range]:
        """Return the epoch of a step of the run, and the indices of the step's batches within that epoch."""
        epoch, step_in_epoch = divmod(step + self.prior_steps - 1, self.steps)
        start = step_in_epoch * self.microbatches
        return epoch, range(start, min(start + self.microbatches, self.length))

    def batch(self, microbatch: int) -> tuple[int, int] | None:
        """Return the epoch of a microbatch and its batch's index there, or None past the epoch's end."""
        step, i = divmod(microbatch, self.microbatches)
        epoch, indices = self.locate(step + 1)
        return (epoch, indices[i]) if i < len(indices) else None
