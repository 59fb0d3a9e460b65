"""Which groups are left out of the steps because of their links, according to a run's events. Imports no torch."""

import math
from bisect import insort

from outlast.core.events import kinds

Period = tuple[float, float]
"""The Unix times at which a group was left out and taken back. The second is infinity if it hasn't been."""


class LeftOutGroups:
    """Merges the `left_out` and `taken_back` events of groups and of leaders, which may be added in any order.

    Attributes:
        periods: The periods in which each member was left out, in time order.
        causes: The newest `left_out` event about each member.
    """

    def __init__(self) -> None:
        self.periods: dict[str, list[Period]] = {}
        self.causes: dict[str, kinds.LeftOut] = {}
        self._reports: dict[str, list[tuple[float, bool]]] = {}

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        if event["kind"] == "left_out":
            member = event["member"]
            self.causes[member] = max(event, self.causes.get(member, event), key=lambda each: each["t"])
            self.report(member, event["t"], is_left_out=True)
        elif event["kind"] == "taken_back":
            self.report(event["member"], event["t"], is_left_out=False)

    def report(self, member: str, t: float, is_left_out: bool) -> None:
        """Record that a member was left out or taken back at a Unix time."""
        reports = self._reports.setdefault(member, [])
        insort(reports, (t, is_left_out))
        periods = self.periods[member] = []
        for reported_at, says_left_out in reports:
            is_open = member in self
            if says_left_out and not is_open:
                periods.append((reported_at, math.inf))
            elif is_open and not says_left_out:
                periods[-1] = periods[-1][0], reported_at

    def __contains__(self, member: str) -> bool:
        """Return whether a member was left out, and hasn't been taken back. It may have ended since."""
        periods = self.periods.get(member)
        return bool(periods) and periods[-1][1] == math.inf


def is_about_writer(event: kinds.LeftOut | kinds.TakenBack) -> bool:
    """Return whether an event was written by the group that it concerns, rather than by the leader."""
    return event["member"] == f"g{event['group']}:{event['life']}"
