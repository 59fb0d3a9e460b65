"""The event with which a trainer's evaluation reaches `outlast status` and the dashboard."""

import math
from collections.abc import Mapping
from numbers import Real
from typing import Any, NamedTuple

from torch import Tensor

from outlast.core.events import EventLog


class Evaluation(NamedTuple):
    """The results of an evaluation.

    Attributes:
        metrics: The results by name. Those that aren't scalars are left out of the event.
        monitor: The metric by which the trainer chooses its best model, if it does.
        greater_is_better: Whether it maximizes that metric.
    """

    metrics: Mapping[str, Any]
    monitor: str = ""
    greater_is_better: bool = False

    def emit(self, events: EventLog, step: int) -> None:
        """Emit the event, given the last step whose update the evaluated weights contain."""
        values: dict[str, float | None] = {}
        for name, value in self.metrics.items():
            if isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1):
                number = float(value)
                values[str(name)] = number if math.isfinite(number) else None
        events.emit(
            "evaluation", step=step, values=values, monitor=self.monitor, greater_is_better=self.greater_is_better
        )
