"""Decides from observations which values belong to a process, and so must not be restored in another."""

import re
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from enum import Enum, auto
from typing import Any

CLOCKS = {"wall": time.time, "monotonic": time.monotonic}
_MAX_SETUP_S = 86_400.0
_MAX_DEADLINE_S = 30 * 86_400.0
_MAX_LISTED = 12
DIFFERS = (
    "warning: {{}} differs between {}, so after a restart or a change of leader, the main process may continue with "
    "another process's value. If a result or a file depends on it, such as the best model, update it alike in every "
    "process"
)


def prefixes(name: str) -> Iterator[str]:
    """Yield a name, and those of the objects that it is part of."""
    return (name[: match.start()] for match in re.finditer(r"[.\[]|$", name))


def is_listed(name: str, listed: Collection[str]) -> bool:
    """Return whether the user's list covers a name, with or without the function that it is a variable of."""
    return any(prefix in listed for each in (name, name.partition("().")[2], "*") for prefix in prefixes(each))


def summarize(names: Iterable[str]) -> str:
    """Join names for a message. Items, and the deeper attributes of one object, are merged."""
    groups: dict[str, set[str]] = {}
    for name in names:
        name = re.sub(r"^'*\w+\(\)\.", "", name).partition("[")[0]
        groups.setdefault(".".join(name.split(".")[:2]), set()).add(name)
    short = [members.pop() if len(members) == 1 else prefix for prefix, members in groups.items()]
    listed = ", ".join(short[:_MAX_LISTED])
    return f"{listed} and {len(short) - _MAX_LISTED} more" if len(short) > _MAX_LISTED else listed


class ClockReadings:
    """Recognizes floats that were read from this process's clocks, by comparing them with the clocks.

    Attributes:
        names: The variables and attributes that have held one.
    """

    def __init__(self) -> None:
        self._began = {name: read() for name, read in CLOCKS.items()}
        self.names = set[str]()
        self.is_starting = True
        """Whether the process is in its first steps. Later, a growing sum could pass for a monotonic reading."""

    def clock_before_loop(self, value: float) -> str:
        """Return the clock from which the script may have read a value before its loop, or ""."""
        for clock, is_precise in (("wall", not value.is_integer()), ("monotonic", _has_nanoseconds(value))):
            if is_precise and self._began[clock] - _MAX_SETUP_S <= value <= CLOCKS[clock]():
                return clock
        return ""

    def describe(self, name: str, value: Any, initial: Any = None) -> list[Any] | None:
        """Return a reading's clock, and for a deadline, its seconds after the loop began. None for other values."""
        value = value.timestamp() if type(value) is datetime and 2000 < value.year < 3000 else value
        if type(value) is not float:
            return None
        began = self._began["wall"]
        now = time.time()
        if began - _MAX_SETUP_S <= value <= now + _MAX_DEADLINE_S and (name in self.names or not value.is_integer()):
            self.names.add(name)
            return ["wall", round(value - began) if value > now else 0]
        is_known = name in self.names or _has_nanoseconds(initial)
        if self._began["monotonic"] <= value <= time.monotonic() and (
            is_known or (self.is_starting and _has_nanoseconds(value))
        ):
            self.names.add(name)
            return ["monotonic", 0]
        return None


def _has_nanoseconds(value: Any) -> bool:
    """Return whether a float has six to nine decimals, and isn't a short binary fraction as a float32 loss is."""
    return (
        type(value) is float and value > 1 and round(value, 9) == value != round(value, 5) and bool(value * 2**20 % 1)
    )


def differing_names(hashes: Sequence[Mapping[str, str]]) -> list[str]:
    """Return the names that some processes lack or have another hash for. The hash "" means that it may differ."""
    by_name = {name: {each.get(name) for each in hashes} for name in set[str]().union(*hashes)}
    return sorted(name for name, found in by_name.items() if len(found) > 1 and "" not in found)


def is_changed_by_first(name: str, summaries: Sequence[Mapping[str, Sequence[Any]]]) -> bool:
    """Return whether only the first process has changed a name since its last summary. See `Comparison.differing`."""
    first, *others = (name in summary and summary[name][2] for summary in summaries)
    return first and not any(others)


class Owner(Enum):
    """Which processes change a value."""

    ALL = auto()
    """All change it alike."""
    EACH = auto()
    """Each changes it in its own way, as with a timing."""
    MAIN = auto()
    """The main process makes changes that the others don't."""


def find_owner(
    known: Owner | None, in_leader: str | None, in_followers: Sequence[str | None], is_synchronous: bool
) -> Owner | None:
    """Return the owner of a value that some group has changed, or None if that is still unknown.

    Args:
        known: The owner according to earlier steps.
        in_leader: A hash of the leader's change, or None if it has made none.
        in_followers: The same for each follower.
        is_synchronous: Whether the groups have made the same steps. Otherwise any value that they all change differs.
    """
    is_only_in_leader = not any(in_followers)
    if known is Owner.MAIN:
        return known
    if not is_synchronous:
        return Owner.MAIN if is_only_in_leader else Owner.EACH
    if in_leader in in_followers:
        return known or (Owner.ALL if in_leader else None)
    if is_only_in_leader or known is Owner.ALL:  # as with a total that the main process resets when it logs
        return Owner.MAIN
    return known or (Owner.EACH if in_leader else Owner.MAIN)  # as with a list that the main process has cleared


class Comparison:
    """Compares the tracked values of the groups, or of a group's ranks.

    Args:
        first_is_main: Whether the first process is the one whose values are saved, so that it alone may change one.
    """

    def __init__(self, first_is_main: bool = False) -> None:
        self._first_is_main = first_is_main
        self._streaks = Counter[str]()

    def differing(self, summaries: Sequence[Mapping[str, Sequence[Any]]]) -> Iterator[tuple[str, bool, bool]]:
        """Yield each name whose values differ, whether it belongs to the process, and whether it is optional.

        A flag that differs belongs to the process, and so does a number or string that all processes keep changing
        differently. Anything else is worth restoring.

        Args:
            summaries: For each process, name -> its value's hash ("" if it may differ), the name of its type, whether
                it has changed since the last summary, and `Record.is_optional`.
        """
        for name in differing_names([{name: row[0] for name, row in summary.items()} for summary in summaries]):
            rows = (summary.get(name, (None, "", False, False)) for summary in summaries)
            _, types, are_new, are_optional = zip(*rows, strict=True)
            self._streaks[name] = self._streaks[name] + 1 if all(are_new) and {*types} <= {"int", "float", "str"} else 0
            is_own = "bool" in types or self._streaks[name] > (0 if any(are_optional) else 1)
            is_mains = self._first_is_main and not any(are_new[1:])
            if is_own or not (self._streaks[name] or is_mains):
                yield name, is_own, any(are_optional)
