"""Where a run's time has gone, for the launcher's summary and the dashboard."""

from collections.abc import Iterable, Mapping

from outlast.events import kinds
from outlast.events.phase_clock import Phase

_LABELS: dict[Phase, str] = {
    "computing": "computing",
    "evaluating": "evaluating",
    "data": "waiting for data",
    "exchanging": "exchanging or waiting for peers",
}


class PhaseTimes:
    """Adds up the `times` events of a run's groups. Each incarnation's events must be added in order."""

    def __init__(self, events: Iterable[kinds.Event] = ()) -> None:
        self._latest: dict[tuple[int, str], Mapping[Phase, float]] = {}
        """The seconds by phase that each incarnation of a group has reported last."""
        self._has_shared_a_step = False
        for event in events:
            self.add(event)

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        if event["kind"] == "times":
            self._latest[event["group"], event["life"]] = event["phases"]
        elif event["kind"] == "commit":  # the events of a peer on another host may be elsewhere
            self._has_shared_a_step |= len(event.get("by") or ()) > 1

    @property
    def _num_groups(self) -> int:
        return len({group for group, _ in self._latest})

    def seconds(self) -> dict[Phase, float]:
        """Return the mean seconds per group of each phase that has occurred."""
        means = dict[Phase, float]()
        for phase in _LABELS:
            total_s = sum(phases.get(phase, 0.0) for phases in self._latest.values())
            if total_s > 0:
                means[phase] = total_s / self._num_groups
        return means

    def describe(self, lost_fraction: float) -> str:
        """Return each phase's percentage of the time, or "" if no group has reported any.

        Args:
            lost_fraction: The part of the time that failures have cost, which a group that is down can't measure.
        """
        seconds = self.seconds()
        total_s = sum(seconds.values())
        has_peers = self._has_shared_a_step or self._num_groups > 1
        labels = _LABELS if has_peers else _LABELS | {"exchanging": "coordinating"}
        parts = [f"{(1 - lost_fraction) * each / total_s:.0%} {labels[phase]}" for phase, each in seconds.items()]
        if parts and lost_fraction:
            parts.append(f"{lost_fraction:.0%} recovering")
        return ", ".join(parts)
