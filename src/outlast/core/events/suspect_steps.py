"""Suspect steps: committed steps that contain unchecked work of a host that proved faulty. Imports no torch.

The training state records each host's unchecked work, and the rollback log names the faulty hosts. Suspect steps are
derived from the two, so they follow the state through heals and resumes, and a rollback to before them clears them.
"""

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outlast.core.events import kinds
from outlast.core.events.rollback_log import accused_host
from outlast.utils.messages.plain_text import single_line

ANY_HOST = "*"
"""Stands for the hosts of steps that were trained without peers, or by a version that didn't record them."""

StepRange = tuple[int, int]
"""A first and a last step, both included."""
UncheckedWork = Mapping[str, StepRange]
"""Host -> the range of steps to which it contributed a microbatch that no other group rechecked."""
Suspects = Mapping[str, StepRange | None]
"""Faulty host -> its suspect steps, or None if none of its unchecked work is left in the weights."""


@dataclass(frozen=True)
class SuspectSteps:
    """The steps `first` to `last`, both included, to which the faulty host `machine` contributed unchecked work."""

    machine: str
    first: int
    last: int

    def __str__(self) -> str:
        steps = f"step {self.first} is" if self.first == self.last else f"steps {self.first} to {self.last} are"
        return f"{steps} suspect: {single_line(self.machine)} may have contributed corrupt gradients"

    def verify_command(self, run: str | Path) -> str:
        """Return the shell command that recomputes these steps, and compares them with the record."""
        return shlex.join(["outlast", "replay", str(run), "--verify", "--steps", f"{self.first}:{self.last}"])

    def describe(self, run: str | Path) -> str:
        """Return one line that names the steps, the host and the command that verifies them."""
        return single_line(f"{self}; to check: {self.verify_command(run)}")


def merge(*records: UncheckedWork) -> dict[str, StepRange]:
    """Return for each host the smallest range of steps that covers its unchecked work in all the records."""
    merged: dict[str, StepRange] = {}
    for record in records:
        for host, (first, last) in record.items():
            known = merged.get(host, (first, last))
            merged[host] = min(first, known[0]), max(last, known[1])
    return merged


def unchecked_range(unchecked: UncheckedWork, host: str, until: int) -> StepRange | None:
    """Return the steps up to `until` that may contain unchecked work of a host, or None if there are none."""
    ranges = [unchecked[key] for key in (host, ANY_HOST) if key in unchecked]
    return merge(*({host: (first, min(last, until))} for first, last in ranges if first <= until)).get(host)


def find_suspects(unchecked: UncheckedWork, rollbacks: Mapping[str, int]) -> Suspects:
    """Return the suspect steps of a state, given its record of unchecked work and the run's rollbacks by key."""
    hosts = {host: step for key, step in sorted(rollbacks.items(), key=lambda r: r[1]) if (host := accused_host(key))}
    return {host: unchecked_range(unchecked, host, step) for host, step in hosts.items()}


def as_list(suspects: Suspects) -> list[SuspectSteps]:
    """Return the hosts that have suspect steps, ordered by their first."""
    found = (SuspectSteps(host, *steps) for host, steps in suspects.items() if steps)
    return sorted(found, key=lambda s: (s.first, s.machine))


def stored_unchecked(metadata: Mapping[str, Any], step: int) -> dict[str, StepRange]:
    """Return the unchecked work in the metadata of the state after `step`. Without a record, assume the worst."""
    if "unchecked" not in metadata:
        return {ANY_HOST: (1, step)} if step else {}
    return parse_unchecked(metadata["unchecked"])


def unchecked_at(unchecked: UncheckedWork, recorded_step: int, step: int) -> dict[str, StepRange]:
    """Return the unchecked work up to `step`, from a record that ends at `recorded_step`. Assume the worst after it."""
    known = merge(unchecked, {ANY_HOST: (recorded_step + 1, step)} if step > recorded_step else {})
    return {host: (first, min(last, step)) for host, (first, last) in known.items() if first <= step}


def parse_unchecked(record: Mapping[str, Iterable[int]]) -> dict[str, StepRange]:
    """Return a record of unchecked work from its JSON form."""
    return {str(host): (int(first), int(last)) for host, (first, last) in record.items()}


class SuspectTracker:
    """Follows a run's suspect steps through its `suspect` and `undo` events, which may be added in any order."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[float, StepRange | None]] = {}
        """Host -> the time and the steps of the latest report."""
        self._rollback_times: dict[tuple[int, str], float] = {}

    def add(self, event: kinds.Event) -> None:
        """Record an event that has passed `outlast.core.events.checks`. Other kinds are ignored."""
        if event["kind"] == "suspect":
            steps = event["steps"]
            self.add_report(event["t"], event["machine"], (steps[0], steps[1]) if steps else None)
        elif event["kind"] == "undo":
            self.add_rollback(event["t"], str(event.get("machine")), event["step"])

    def add_report(self, t: float, host: str, steps: StepRange | None) -> None:
        """Record which steps a group found suspect because of `host` at the Unix time `t`."""
        if host not in self._reports or t >= self._reports[host][0]:
            self._reports[host] = t, steps

    def add_rollback(self, t: float, key: str, step: int) -> None:
        """Record a rollback to `step`. Each group reports it, a paused one much later, so the earliest time counts."""
        self._rollback_times[step, key] = min(t, self._rollback_times.get((step, key), t))

    def has_report(self, host: str) -> bool:
        """Return whether any group has reported on a host."""
        return host in self._reports

    def suspects(self) -> list[SuspectSteps]:
        """Return each host's latest report, without the steps that were rolled back since."""
        found: dict[str, StepRange | None] = {}
        for host, (reported_at, steps) in self._reports.items():
            if steps:
                later = (step for (step, _), t in self._rollback_times.items() if t > reported_at)
                found[host] = unchecked_range({host: steps}, host, min(later, default=steps[1]))
        return as_list(found)
