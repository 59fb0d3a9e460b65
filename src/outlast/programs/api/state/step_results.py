"""What a script can read of a step, kept for the steps whose gradient this group doesn't have."""

import base64
from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple

from outlast.core.gradients import side_values
from outlast.core.gradients.interface import SPARSE_KEY

KEY = "recent_results"
"""The key of the results in the metadata that a peer gets with the state."""
MAX_STEPS = 1000
MAX_BYTES = 4 << 20
"""Beyond either limit, a peer that has fallen behind estimates a step's result from its first microbatch."""


class StepResult(NamedTuple):
    """The result of one loop over a step's microbatches.

    Attributes:
        loss: `step.loss`.
        weight: `step.weight`.
        norm: `step.grad_norm`.
        encoded: The side values in base64, by slot, as in the `details` of the step's totals.
        num_computed: The number of microbatches that were computed.
    """

    loss: float
    weight: int
    norm: float
    encoded: Mapping[str, str]
    num_computed: int

    @property
    def num_bytes(self) -> int:
        """The size of the side values."""
        return sum(map(len, self.encoded.values()))

    def side_values(self, count: int) -> list[dict[str, Any]]:
        """Return the side values of `count` microbatches. If fewer were computed, theirs are repeated."""
        texts = (self.encoded.get(str(slot % self.num_computed), "") for slot in range(count))
        decoded = [side_values.decode(base64.b64decode(text)) for text in texts]
        for values in decoded:
            values.pop(SPARSE_KEY, None)
        return decoded


class RecentResults:
    """The results of the last synchronous steps, for a peer that has fallen behind in the middle of one of them."""

    def __init__(self) -> None:
        self._results = deque[tuple[int, StepResult]]()
        self._num_bytes = 0

    def add(self, step: int, result: StepResult) -> None:
        """Keep a step's result, and drop the oldest ones that exceed the limits."""
        self._results.append((step, result))
        self._num_bytes += result.num_bytes
        while len(self._results) > MAX_STEPS or self._num_bytes > MAX_BYTES:
            self._num_bytes -= self._results.popleft()[1].num_bytes

    def metadata(self) -> dict[str, Any]:
        """Return the results as JSON, in which floats are text because they needn't be finite."""
        rows = {
            str(step): [repr(r.loss), r.weight, repr(r.norm), r.encoded, r.num_computed] for step, r in self._results
        }
        return {KEY: rows} if rows else {}


def find_result(metadata: Mapping[str, Any], step: int) -> StepResult | None:
    """Return a step's result from the metadata of a peer's state, if the peer has kept it."""
    if (row := metadata.get(KEY, {}).get(str(step))) is None:
        return None
    loss, weight, norm, encoded, num_computed = row
    return StepResult(float(loss), weight, float(norm), encoded, num_computed)
