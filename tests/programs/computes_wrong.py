"""A trainer that simulates silent data corruption.

The file `RUN.wrong` holds the faulty group, the first affected step and the probability of an error, e.g. "1 5 0.5".
`RUN.seed` may hold the seed of the errors.
"""

import functools
import random

from torch import Tensor

from outlast.parallel.shards import local
from outlast.trainer import Trainer


class ComputesWrong(Trainer):
    """Adds a small error to one element of a gradient."""

    is_probing = False

    def probe(self) -> str:
        """Compute the test gradient correctly. Otherwise a run on GPUs would reject this group before it trains."""
        self.is_probing = True
        result = super().probe()
        self.is_probing = False
        return result

    @functools.cached_property
    def fault_rng(self) -> random.Random:
        seed_file = self.run_dir.with_suffix(".seed")
        return random.Random(seed_file.read_text() if seed_file.exists() else None)

    def gradients_of(self, samples: range, counts: bool = True) -> tuple[Tensor, Tensor, int]:
        out = super().gradients_of(samples, counts)
        fault_file = self.run_dir.with_suffix(".wrong")
        group, first_step, probability = fault_file.read_text().split() if fault_file.exists() else ("-1", "0", "0")
        is_faulty = self.config.fault_tolerance.replica_id == int(group) and self.step + 1 >= int(first_step)
        # The error is drawn again when a microbatch is recomputed.
        if is_faulty and not self.is_probing and self.fault_rng.random() < float(probability):
            grad = self.params[-1].grad
            assert grad is not None
            local(grad).view(-1)[:1] += 1e-3
        return out
