"""Estimates how much time failures have cost a run, for the launcher's summary, `outlast watch` and the dashboard.

An outage begins at the last commit before a group disappears or a step is retried, and ends when as many groups commit
again. Its cost is the time by which its steps took longer than those before it. That includes the stall, the wait for a
new host, the steps that were repeated after a resume, and the slower steps with fewer groups.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from outlast.events import kinds
from outlast.events.checks import group_number
from outlast.events.launch_ends import CLEAN_EXITS
from outlast.events.left_out import LeftOutGroups
from outlast.events.reason_codes import ReasonCode, reason_code
from outlast.utils.messages.formatting import format_duration

MIN_LOST_S = 0.1
"""The least lost time that is shown."""


class StepCommit(NamedTuple):
    """A committed step, its Unix time, and the member names of the groups that took part."""

    step: int
    t: float
    members: frozenset[str]


class _Departure(NamedTuple):
    """A group that is meant to be missing between two Unix times."""

    group: int | None
    since: float
    until: float = math.inf


@dataclass(frozen=True)
class _Outage:
    """The last commit before a failure, and the seconds per step until then."""

    before: StepCommit
    step_s: float

    def cost_s(self, end: StepCommit) -> float:
        """Return how much longer than usual the steps up to `end` took."""
        usual_s = (end.step - self.before.step) * self.step_s
        return max(0.0, end.t - self.before.t - usual_s)


class Interruptions:
    """The retries of a run, and the departures that are no failures. Events may be added in any order."""

    def __init__(self) -> None:
        self.retried_steps: set[int] = set()
        self.left_out = LeftOutGroups()
        self._leaves: list[_Departure] = []
        self._stops: list[float] = []
        """The Unix times at which a launcher ended without a failure or a preemption."""

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        self.left_out.add(event)
        match event["kind"]:
            case "retry" if not is_routine_retry(event):
                self.retried_steps.add(event["step"])
            case "leave":
                self._leaves += [_Departure(group, event["t"]) for group in event["groups"]]
            case "end" if event["code"] in CLEAN_EXITS and reason_code(event) != ReasonCode.PREEMPTION:
                self._stops.append(event["t"])

    def lost_time_s(self, commits: Sequence[StepCommit], max_groups: int) -> float:
        """Return the total cost of a run's outages in seconds.

        Args:
            commits: The commits by ascending step. Only the first, the last, and those on both sides of a retry or
                of a change of members are needed.
            max_groups: The number of groups that can get work, or 0 if that is unknown. Spares needn't return.
        """
        if not commits:
            return 0.0
        total_s = 0.0
        outage = None
        num_wanted = 0
        unchanged_since = commits[0]
        step_s = 0.0
        num_left_out = _count_departures(commits, self._left_out_departures())
        num_left = _count_departures(commits, self._leaves) + num_left_out
        for previous, commit in pairwise(commits):
            if not outage and previous.step > unchanged_since.step:
                step_s = (previous.t - unchanged_since.t) / (previous.step - unchanged_since.step)

            is_stop = self._was_stopped(previous, commit)
            if outage and is_stop:
                total_s, outage = total_s + outage.cost_s(previous), None

            # Joins and leaves cause retries too, but a group is left out after a retry only if its link has failed.
            has_no_join_or_leave = commit.members == previous.members or num_left_out[commit.step] > 0
            is_retry = has_no_join_or_leave and commit.step in self.retried_steps
            has_lost_group = len(previous.members - commit.members) > num_left[commit.step]
            if not outage and not is_stop and step_s > 0 and (is_retry or has_lost_group):
                outage = _Outage(previous, step_s)
                num_wanted = len(previous.members)

            num_wanted -= num_left[commit.step]
            if outage or commit.members != previous.members:
                unchanged_since = commit
            if outage and len(commit.members) >= min(num_wanted, max_groups or num_wanted):
                total_s, outage = total_s + outage.cost_s(commit), None
        return total_s + (outage.cost_s(commits[-1]) if outage else 0.0)

    def lost_fraction(self, commits: Sequence[StepCommit], max_groups: int) -> float:
        """Return `lost_time_s` as a fraction of the time between the commits, without the stops by the user."""
        elapsed_s = sum(end.t - start.t for start, end in pairwise(commits) if not self._was_stopped(start, end))
        return min(self.lost_time_s(commits, max_groups) / elapsed_s, 1.0) if elapsed_s > 0 else 0.0

    def was_stopped_after(self, t: float) -> bool:
        """Return whether a launcher has ended on the user's request after a Unix time."""
        return any(stopped_at >= t for stopped_at in self._stops)

    def _was_stopped(self, previous: StepCommit, commit: StepCommit) -> bool:
        """Return whether the user stopped the entire run between two commits."""
        return previous.members.isdisjoint(commit.members) and any(previous.t <= t <= commit.t for t in self._stops)

    def _left_out_departures(self) -> list[_Departure]:
        periods = self.left_out.periods
        return [_Departure(group_number(member), *period) for member in periods for period in periods[member]]


def _count_departures(commits: Sequence[StepCommit], departures: Iterable[_Departure]) -> Counter[int]:
    """Return, by step, how many groups are missing for the first time because of some departures."""
    counts = Counter[int]()
    for group, since, until in departures:
        for previous, commit in pairwise(commits):
            if since < commit.t < until and group in map(group_number, previous.members - commit.members):
                counts[commit.step] += 1
                break
    return counts


def is_routine_retry(event: kinds.Retry) -> bool:
    """Return whether a `retry` event only says that a group is still starting."""
    return reason_code(event) == ReasonCode.PEER_STARTING


def format_lost_time(seconds: float) -> str:
    """Format a result of `Interruptions.lost_time_s`, or return "" if it is negligible."""
    if seconds < MIN_LOST_S:
        return ""
    return f"{seconds:.1f} s" if seconds < 60 else format_duration(seconds)
