"""Estimates how much time failures have cost a run, for the launcher's summary, `outlast status` and the dashboard.

An outage begins at the last commit before a group disappears or a step is retried, and ends when as many groups commit
again. Its cost is the time by which its steps took longer than those before it. That includes the stall, the wait for a
new host, the steps that were repeated after a resume, and the slower steps with fewer groups. Only the first
commit of each step counts, so that repeating a step never makes earlier losses disappear.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from outlast.core.events import kinds
from outlast.core.events.checks import group_number
from outlast.core.events.launch_ends import CLEAN_EXITS
from outlast.core.events.left_out import LeftOutGroups
from outlast.core.events.reason_codes import ReasonCode
from outlast.core.migrations.event_reasons import reason_code
from outlast.errors import EXIT_FAILED_AFTER_TRAINING, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.console.loop_progress import is_from_own_loop
from outlast.utils.messages.formatting import format_duration

MIN_LOST_S = 0.1
"""The least lost time that is shown."""
_NO_CRASH = (EXIT_OK, EXIT_STOPPED, EXIT_REFUSED, EXIT_FAILED_AFTER_TRAINING)


class StepCommit(NamedTuple):
    """A committed step, its Unix time, and the member names of the groups that took part."""

    step: int
    t: float
    members: frozenset[str]


def members_of(commit: kinds.Committed) -> frozenset[str]:
    """Return the members that have made a step. A script with its own loops has no quorum, and makes it alone."""
    if is_from_own_loop(commit):
        return frozenset([f"g{commit['group']}:{commit['life']}"])
    return frozenset(commit.get("by") or ())


class _Departure(NamedTuple):
    """A group that is meant to be missing between two Unix times."""

    group: int | None
    since: float
    until: float = math.inf


class Interruptions:
    """A run's retries and crashes, and the departures that are no failures. Events may be added in any order."""

    def __init__(self) -> None:
        self.retried_steps: set[int] = set()
        self.left_out = LeftOutGroups()
        self._leaves: list[_Departure] = []
        self._stops: list[float] = []
        """The Unix times at which a launcher ended without a failure or a preemption."""
        self._crashes: list[float] = []
        self._started_at = math.inf
        """The Unix time at which the first group was ready to train."""

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        self.left_out.add(event)
        match event["kind"]:
            case "retry" if not is_routine_retry(event):
                self.retried_steps.add(event["step"])
            case "start":
                self._started_at = min(self._started_at, event["t"])
            case "died" if event["code"] not in _NO_CRASH:
                self._crashes.append(event["t"])
            case "leave":
                self._leaves += [_Departure(group, event["t"]) for group in event["groups"]]
            case "end" if event["code"] in CLEAN_EXITS and reason_code(event) != ReasonCode.PREEMPTION:
                self._stops.append(event["t"])

    def lost_time(
        self, commits: Sequence[StepCommit], max_groups: int, now: float | None, is_down: bool
    ) -> tuple[float, float]:
        """Return the seconds that failures have cost, and those for which the run has trained or tried to.

        Args:
            commits: The first commit of each step, ascending. Only the first, the last, and those on both sides of a
                retry or of a change of members are needed.
            max_groups: The number of groups that can get work, or 0 if that is unknown. Spares needn't return.
            now: The Unix time up to which the run has tried to make another step, or None if it needs none.
            is_down: Whether a failure keeps it from that step, even if no launcher has reported a crash.
        """
        before_s = self._crashing_s(self._started_at, commits[0].t if commits else math.inf)
        lost_s = elapsed_s = before_s
        if not commits:
            return lost_s, elapsed_s
        is_outage = False
        num_wanted = 0
        unchanged_since = commits[0]
        step_s = 0.0
        num_left_out = _count_departures(commits, self._left_out_departures())
        num_left = _count_departures(commits, self._leaves) + num_left_out
        for previous, commit in pairwise(commits):
            if not is_outage and previous.step > unchanged_since.step:
                step_s = (previous.t - unchanged_since.t) / (previous.step - unchanged_since.step)

            if self._was_stopped(previous, commit):
                crashing_s = self._crashing_s(previous.t, commit.t)
                lost_s += crashing_s
                elapsed_s += crashing_s
                is_outage = False
                unchanged_since = commit
                continue

            # Joins and leaves cause retries too, but a group is left out after a retry only if its link has failed.
            has_no_join_or_leave = commit.members == previous.members or num_left_out[commit.step] > 0
            is_retry = has_no_join_or_leave and commit.step in self.retried_steps
            has_lost_group = len(previous.members - commit.members) > num_left[commit.step]
            if not is_outage and (is_retry or has_lost_group):
                is_outage = True
                num_wanted = len(previous.members) if step_s else 0  # else only the stall can be measured

            elapsed_s += commit.t - previous.t
            if is_outage:
                lost_s += max(0.0, commit.t - previous.t - (commit.step - previous.step) * step_s)
            num_wanted -= num_left[commit.step]
            if is_outage or commit.members != previous.members:
                unchanged_since = commit
            is_outage &= len(commit.members) < min(num_wanted, max_groups or num_wanted)

        last = commits[-1]
        if not is_outage and last.step > unchanged_since.step:
            step_s = (last.t - unchanged_since.t) / (last.step - unchanged_since.step)
        stall_s = 0.0 if now is None else self._ongoing_stall_s(last.t, now, is_down)
        return lost_s + max(0.0, stall_s - step_s), elapsed_s + stall_s

    def _ongoing_stall_s(self, since: float, now: float, is_down: bool) -> float:
        """Return for how long a failure has kept the run from a new step. A long step or evaluation is no failure."""
        if any(t >= since for t in self._stops):
            return self._crashing_s(since, now)
        return max(0.0, now - since) if is_down or any(t >= since for t in self._crashes) else 0.0

    def _crashing_s(self, since: float, until: float) -> float:
        """Return the seconds from a Unix time to the last crash before another one, and before any stop by the user."""
        until = min([until, *(t for t in self._stops if t >= since)])
        return max((t - since for t in self._crashes if since <= t <= until), default=0.0)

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
    """Format the time that failures have cost, or return "" if it is negligible."""
    if seconds < MIN_LOST_S:
        return ""
    return f"{seconds:.1f} s" if seconds < 60 else format_duration(seconds)
