"""A trainer that simulates silent data corruption.

Each line of the file `RUN.wrong` holds a faulty group, the first affected step and the probability of an error, e.g.
"1 5 0.5". `RUN.seed` may hold the seed of the errors.
"""

import functools
import random
from collections.abc import Callable
from typing import Any

from torch import Tensor

from outlast.core.parallel.shards import local
from outlast.trainer import Trainer

ERROR = 0.05
"""Well above 1e-3, around which an error that repeats passes for a kernel's rounding; see `is_gradient_rounding`."""


class ComputesWrong(Trainer):
    """Adds a small error to one element of a gradient."""

    is_probing = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        workload = self._outlast_engine.workload
        workload.probe = functools.partial(self.probe_correctly, workload.probe)

    def probe_correctly(self, probe: Callable[[], str]) -> str:
        """Compute the test gradient correctly. Otherwise a run on GPUs would reject this group before it trains."""
        self.is_probing = True
        result = probe()
        self.is_probing = False
        return result

    @functools.cached_property
    def fault_rng(self) -> random.Random:
        seed_file = self.run_dir.with_suffix(".seed")
        return random.Random(seed_file.read_text() if seed_file.exists() else None)

    def error_probability(self) -> float:
        """Return the probability of an error in this group's current step."""
        fault_file = self.run_dir.with_suffix(".wrong")
        for line in fault_file.read_text().splitlines() if fault_file.exists() else []:
            group, first_step, probability = line.split()
            if self.config.fault_tolerance.replica_id == int(group) and self.step + 1 >= int(first_step):
                return float(probability)
        return 0.0

    def gradients_of(self, samples: range, counts: bool = True) -> tuple[Tensor, Tensor, int]:
        out = super().gradients_of(samples, counts)
        probability = 0.0 if self.is_probing else self.error_probability()
        # The error is drawn again when a microbatch is recomputed.
        if probability and self.fault_rng.random() < probability:
            grad = self.params[-1].grad
            assert grad is not None
            local(grad).view(-1)[:1] += ERROR
        return out
