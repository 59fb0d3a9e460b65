"""Finds a run's incidents (faults, joins and leaves) and their costs, without reading all of its events.

`outlast audit` does this from the complete event log, which is too slow for a dashboard that follows a long run. This
module gives the audit's code only the events that matter, in two stages:

1. `EventSummary` sees each line as it arrives, and drops those of uneventful steps. The rest shows what has happened
   and when, which the audit calls a *disruption*.
2. `incidents_between` measures what a disruption has cost. It reads the events around that time, which it finds by
   binary search in each event file.
"""

import contextlib
import itertools
import math
import re
import time
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from outlast.audit.incident_causes import Disruption, find_disruptions
from outlast.audit.incidents import Incident, find_incidents
from outlast.audit.run_model import read_run
from outlast.audit.semisync_history import round_history
from outlast.core.events import iter_lines, parse_events
from outlast.core.events.checks import EventChecker
from outlast.tools.dashboard.event_reader import all_event_files, peek_kind, peek_time

SETTLED_S = 30.0
"""The time from the commit that follows an incident until its cost is considered final."""
NEAR_S = 1.0
"""Events that are at most this many seconds apart, and concern the same group, belong to the same incident."""
_MAX_LINES_BEFORE_START = 5000
"""How far into an event file its `start` event is looked for."""
_SLOW_SEARCH_S = 0.5
"""A search for disruptions that takes longer, as after thousands of restarts, isn't repeated at once."""
MEMBER = re.compile(rb'"(g[0-9]+:[^"]*)"')
"""Matches the name of a quorum's member, such as `g0:ID`, in an event's JSON."""
_RARE_KINDS = frozenset(
    b"start exit heal left_out taken_back undo handover bucket died chaos lighthouse join leave stop".split()
)


@dataclass(frozen=True)
class TimedIncident:
    """An incident (a fault, join or leave, with its cost) and the Unix time at which it happened."""

    t: float
    incident: Incident


class EventSummary:
    """The few events of a run that the audit needs to find its disruptions. Uneventful steps are left out."""

    def __init__(self) -> None:
        self._kept: dict[str, list[bytes]] = {}
        """Each file's lines that are kept for good."""
        self._recent: dict[str, list[bytes]] = {}
        """Each file's lines from its newest commit on, which are kept if anything has changed by the next one."""
        self._members: dict[str, list[bytes] | None] = {}
        """The names in each file's newest commit, or None if something has happened since."""
        self._found: dict[bool, list[Disruption]] = {}
        """The result of the last search, under the value of `is_silent` with which it was made."""
        self._is_stale = False
        self._reuse_until_s = 0.0

    def add(self, source: str, kind: bytes, line: bytes) -> None:
        """Add the next line of a process's event file."""
        recent = self._recent.setdefault(source, [])
        if kind == b"commit":
            self._add_commit(source, line)
        elif kind in (b"quorum", b"plan"):
            if not _is_repetition(kind, line, recent):
                recent.append(line)
        elif kind == b"heal" and b'"following":true' in line:
            pass  # a group that is left out does this for as long as it runs
        elif kind == b"retry":
            self._members[source] = None
        elif kind in _RARE_KINDS or (kind == b"checkpoint" and _concerns_store(line)):
            self._members[source] = None
            self._is_stale = True
            recent.append(line)

    def _add_commit(self, source: str, line: bytes) -> None:
        """Keep the step that a commit ends if something has happened in it, and otherwise only remember the commit."""
        recent = self._recent[source]
        members = MEMBER.findall(line)
        if members == self._members.get(source):
            recent[:] = [line]
            return
        self._kept.setdefault(source, []).extend([*recent, line])
        self._members[source] = members
        self._is_stale = True
        recent[:] = []

    def disruptions(self, is_silent: bool, is_uploaded: bool) -> list[Disruption]:
        """Return the run's disruptions in time order.

        Args:
            is_silent: Whether the launchers have stopped reporting, so that no group is running.
            is_uploaded: Whether the events come from a store, which may lack the last ones.
        """
        is_due = self._is_stale and time.monotonic() > self._reuse_until_s
        if is_due or is_silent not in self._found:
            self._search(is_silent, is_uploaded)
        return self._found[is_silent]

    def _search(self, is_silent: bool, is_uploaded: bool) -> None:
        """Run the audit's search on the summary, and decide how long its result is reused despite new events."""
        began_s = time.thread_time()
        run = read_run(parse_events(self._all_lines()))
        run = replace(run, is_silent=is_silent, is_uploaded=is_uploaded)
        self._found = {is_silent: find_disruptions(run)}
        self._is_stale = False
        took_s = time.thread_time() - began_s
        reuse_s = 10 * took_s if took_s > _SLOW_SEARCH_S else 0.0  # which limits searching to a tenth of the time
        self._reuse_until_s = time.monotonic() + reuse_s

    def _all_lines(self) -> Iterator[bytes]:
        for source, recent in self._recent.items():
            yield from (*self._kept.get(source, ()), *recent)


def _is_repetition(kind: bytes, line: bytes, recent: list[bytes]) -> bool:
    """Return whether one of the last two lines has the same kind and members, as when a waiting group asks again."""
    for earlier in recent[1:][-2:]:  # the first line is normally the commit
        if peek_kind(earlier) == kind and MEMBER.findall(earlier) == MEMBER.findall(line):
            return True
    return False


def _concerns_store(checkpoint_line: bytes) -> bool:
    """Return whether a `checkpoint` event reports on the store, or on its recovery."""
    return b'"store":' in checkpoint_line or b"store_recovered" in checkpoint_line


def incidents_between(
    run_dir: Path, begin: float, end: float, known: Disruption | None = None, training: int = 1
) -> list[TimedIncident]:
    """Return a run's faults, joins and leaves between two Unix times, with their costs, in time order.

    Args:
        run_dir: The run directory.
        begin: A time a few steps before the first incident.
        end: The time at which the last incident is over, or the current time.
        known: The only disruption to measure. The evidence for a loss may lie outside the two times.
        training: The number of the program's training.
    """
    files = all_event_files(run_dir, training)
    run = read_run(event for file in files for event in _events(file, begin, end))
    run = replace(run, is_uploaded=any(file.parent.name != "events" for file in files))
    if known and known.incarnation:  # it refers to the summary's record of the process, which lacks most steps
        known = replace(known, incarnation=run.by_name.get(known.incarnation.name, known.incarnation))
    disruptions = [known] if known else find_disruptions(run)
    began = run.first_t
    incidents = find_incidents(run, disruptions, round_history(run))
    return [TimedIncident(began + incident.at_s, incident) for incident in incidents]


def _events(file: Path, begin: float, end: float) -> Iterator[dict[str, Any]]:
    """Yield the intact events among `_lines`. The dashboard's model reports the others."""
    with contextlib.suppress(OSError):
        yield from parse_events(_lines(file, begin, end), check=EventChecker().check)


def _lines(file: Path, begin: float, end: float) -> Iterator[bytes]:
    """Yield an event file's lines between two Unix times, preceded by the file's `start` event."""
    stat = file.stat()
    if stat.st_mtime < begin or _time_after(file, 0) >= end:
        return
    offset = bisect_left(range(stat.st_size), begin, key=lambda offset: _time_after(file, offset))
    if offset and _time_after(file, offset) < end:
        start = _start_line(file)
        if peek_time(start) < begin:  # otherwise it is among the lines below
            yield start
    for line in _lines_after(file, offset):
        if peek_time(line) >= end:  # false for a line without a time, which gives NaN
            return
        yield line


def _start_line(file: Path) -> bytes:
    """Return the line of a file's `start` event, or an empty one."""
    for line in itertools.islice(iter_lines(file), _MAX_LINES_BEFORE_START):
        if peek_kind(line) == b"start":
            return line
    return b""


def _lines_after(file: Path, offset: int) -> Iterator[bytes]:
    """Return an iterator over the lines that start at or after a byte offset."""
    if offset == 0:
        return iter_lines(file)
    # Begin one byte early, and drop the rest of that line. It is only a newline if a line starts at the offset.
    return itertools.islice(iter_lines(file, offset - 1), 1, None)


def _time_after(file: Path, offset: int) -> float:
    """Return the first timestamp in the lines that start at or after a byte offset, or infinity."""
    for line in _lines_after(file, offset):
        timestamp = peek_time(line)
        if not math.isnan(timestamp):
            return timestamp
    return math.inf
