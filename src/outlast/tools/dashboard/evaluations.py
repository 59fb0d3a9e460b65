"""The results of a run's evaluations: the curve of its loss, the latest result and the best step."""

from collections.abc import Mapping
from typing import Any

from outlast.core.events import kinds

VALIDATION_LOSS = "validation loss"
"""The name under which the loss of a `validation` event is shown."""


class Evaluations:
    """Collects `validation` and `evaluation` events, in any order. Of a step's results, the newest counts.

    Attributes:
        times: The Unix time at which each evaluation has ended.
    """

    def __init__(self) -> None:
        self.times: list[float] = []
        self._results: dict[str, dict[int, tuple[float, float | None]]] = {}
        """The time and the value of each result, by the metric's name and the step."""
        self._newest: Mapping[str, Any] = {"t": 0.0}

    def add(self, event: kinds.Validation | kinds.Evaluation) -> None:
        """Record an event."""
        step = event["step"]
        t = event["t"]
        self.times.append(t)
        self._newest = max(event, self._newest, key=lambda e: e["t"])
        values = {VALIDATION_LOSS: event["loss"]} if event["kind"] == "validation" else event["values"]
        for name, value in values.items():
            by_step = self._results.setdefault(name, {})
            if step not in by_step or by_step[step][0] <= t:
                by_step[step] = t, value

    @property
    def loss_name(self) -> str:
        """The metric that is drawn with the training loss, or "". Scripts choose their names, so always show it."""
        candidates = VALIDATION_LOSS, self._newest.get("monitor", ""), "eval_loss", "val_loss", *self._results
        return next((name for name in candidates if name in self._results and "loss" in name.lower()), "")

    def curve(self, name: str, last_step: int) -> list[tuple[int, float]]:
        """Return the steps and the finite values of a metric up to a step, ascending."""
        results = sorted(self._results.get(name, {}).items())
        return [(step, value) for step, (_, value) in results if step <= last_step and value is not None]

    def latest(self, last_step: int) -> dict[str, Any] | None:
        """Return the name, step and value of the last loss up to a step, or of another metric if there is no loss."""
        name = self.loss_name or self._newest.get("monitor") or next(iter(self._results), "")
        step = max((step for step in self._results.get(name, ()) if step <= last_step), default=None)
        return None if step is None else {"name": name, "step": step, "value": self._results[name][step][1]}

    def best(self, last_step: int) -> dict[str, Any] | None:
        """Return the same for the best value of the metric that the framework monitors, or else for the lowest loss."""
        monitor = self._newest.get("monitor")
        name = monitor or self.loss_name
        if not (curve := self.curve(name, last_step)):
            return None
        choose = max if monitor and self._newest.get("greater_is_better") else min
        step, value = choose(curve, key=lambda point: point[1])
        return {"name": name, "step": step, "value": value}
