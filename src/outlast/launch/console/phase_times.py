"""Where a run's time has gone, for the launcher's summary and the dashboard."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from outlast.core.events import kinds
from outlast.core.events.left_out import is_about_writer
from outlast.core.events.phase_clock import Phase

_LABELS: dict[Phase, str] = {
    "computing": "computing",
    "evaluating": "evaluating",
    "data": "waiting for data",
    "exchanging": "exchanging or waiting for peers",
}


@dataclass
class _GroupTimes:
    """The seconds by phase of one incarnation, without those in which it was left out."""

    reported: Mapping[Phase, float] = field(default_factory=dict)
    omitted: defaultdict[Phase, float] = field(default_factory=lambda: defaultdict(float))
    is_left_out: bool = False
    was_left_out: bool = False
    """Whether it has been left out at any time since its last report."""

    def report(self, phases: Mapping[Phase, float]) -> None:
        """Record the incarnation's totals so far."""
        if self.was_left_out:
            for phase, total_s in phases.items():
                self.omitted[phase] += total_s - self.reported.get(phase, 0.0)
        self.reported = phases
        self.was_left_out = self.is_left_out

    def seconds(self, phase: Phase) -> float:
        """Return the time in a phase."""
        return self.reported.get(phase, 0.0) - self.omitted[phase]


class PhaseTimes:
    """Adds up the `times` events of a run's groups. Each incarnation's events must be added in order."""

    def __init__(self, events: Iterable[kinds.Event] = ()) -> None:
        self._times = defaultdict[tuple[int, str], _GroupTimes](_GroupTimes)
        """By group and incarnation."""
        self._has_shared_a_step = False
        for event in events:
            self.add(event)

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        if event["kind"] == "times":
            self._times[event["group"], event["life"]].report(event["phases"])
        elif (event["kind"] == "left_out" or event["kind"] == "taken_back") and is_about_writer(event):
            times = self._times[event["group"], event["life"]]
            times.is_left_out = event["kind"] == "left_out"
            times.was_left_out = True
        elif event["kind"] == "commit":  # the events of a peer on another host may be elsewhere
            self._has_shared_a_step |= len(event.get("by") or ()) > 1

    @property
    def _num_groups(self) -> int:
        return len({group for group, _ in self._times})

    def seconds(self) -> dict[Phase, float]:
        """Return the mean seconds per group of each phase that has occurred."""
        means = dict[Phase, float]()
        for phase in _LABELS:
            total_s = sum(times.seconds(phase) for times in self._times.values())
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
