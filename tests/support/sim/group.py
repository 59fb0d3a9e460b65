"""What the parts of a simulated replica group share: its accumulator, its timing and its faulty microbatches."""

from typing import Any

from outlast.core.replication.protocol.effects import Failed
from sim.model import SimAccumulator, gradient
from sim.process import ProcessExit
from sim.replica_io import ReplicaIO
from sim.scenario import TYPICAL_SIZE


class SimGroup(ReplicaIO):
    """A simulated replica group, as its `MicrobatchRunner` (`microbatches`) and `SimAllReduce` (`reducer`) see it."""

    sums: SimAccumulator
    microbatch_s: float
    cold_s: float
    """The extra time of the first microbatch, until it has been spent."""
    gradient_hashes: dict[int, int]
    """Microbatch -> hash of its most recently computed gradient."""
    microbatches: Any
    reducer: Any

    def arrival_s(self) -> float:
        """Return how long to wait at an all-reduce for the slowest peer, which may have all its microbatches left."""
        run = self.protocol.plan
        assert run is not None
        return self.world.times.exchange + 3 * max(map(len, run.assignment.values())) * self.microbatch_s

    def hash_gradient(self, microbatch: int) -> int:
        """Record the hash of a microbatch's gradient, which a simulated faulty machine may corrupt.

        Return the amount by which the gradient was corrupted, or 0 if it is correct.
        """
        w = self.world
        c = self.world.scenario
        error = w.rng.randrange(1, 2**30) if self.group == c.faulty_group and w.rng.random() < c.corruption_p else 0
        self.gradient_hashes[microbatch] = (gradient(self.inputs, self.step + 1, microbatch) + error) % 2**40
        return error

    def batch_size(self, microbatch: int) -> int:
        """Return the size of a microbatch of the current step."""
        return self.world.scenario.batch_size(self.step, microbatch)

    def draw_microbatch_s(self, size: int = TYPICAL_SIZE) -> float:
        """Return the duration of the next microbatch, given its size."""
        cold_s, self.cold_s = self.cold_s, 0.0
        return cold_s + self.microbatch_s * (size / TYPICAL_SIZE) * self.world.between(0.7, 1.3)

    def end_microbatch(self, microbatch: int) -> Failed | None:
        """Count a microbatch as computed, or simulate an exception in it: return `Failed`, or exit the process."""
        w = self.world
        if not w.unlucky(w.scenario.microbatch_p):
            w.event_counts["unit"] += 1
            return None
        w.log(self, f"exception inside microbatch {microbatch}")
        self.add_half(microbatch)
        self.on_microbatch_error()
        if w.rng.random() < 0.5:
            raise ProcessExit("an exception inside a unit", restart=True)
        return Failed("an exception inside a unit")

    def add_half(self, microbatch: int) -> None:
        """Accumulate the partial gradient that an exception in the middle of a microbatch leaves behind."""
        self.sums.add_half(self.state, self.step + 1, microbatch)

    def on_microbatch_error(self) -> None:
        """Clear the accumulated gradients after an exception, because they may include part of a microbatch."""
        self.drop_gradients()

    @property
    def term_size(self) -> int:
        """The number of microbatches in a term, or 1 without shares."""
        return self.shares.term_size if self.shares else 1

    def drop_gradients(self) -> None:
        """Drop the gradients that were accumulated since the last committed step."""
        c = self.world.scenario
        self.sums = SimAccumulator(c.num_microbatches, c.num_validation_microbatches, c.chunks)
