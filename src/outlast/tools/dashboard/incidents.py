"""Finds incidents and their costs with the code of `outlast audit`, but from only the events that matter to them."""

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
from outlast.events import iter_lines, parse_events
from outlast.events.checks import EventChecker
from outlast.tools.dashboard.event_reader import all_event_files, peek_kind, peek_time

SETTLED_S = 30.0
"""The time from the commit that follows an incident until its cost is considered final."""
NEAR_S = 1.0
"""Events that are at most this many seconds apart, and concern the same group, belong to the same incident."""
_MAX_LINES_BEFORE_START = 5000
_MEMBER = re.compile(rb'"(g[0-9]+:[^"]*)"')
_RARE_KINDS = frozenset(b"start exit heal undo bucket died chaos lighthouse join leave stop".split())


@dataclass(frozen=True)
class TimedIncident:
    """An incident (a fault, join or leave, with its cost) and the Unix time at which it happened."""

    t: float
    incident: Incident


class EventSummary:
    """The few events of a run that the audit needs to find its disruptions. Uneventful steps are left out."""

    def __init__(self) -> None:
        self._kept: dict[str, list[bytes]] = {}
        self._recent: dict[str, list[bytes]] = {}
        """Each file's lines from its newest commit on, which are kept if anything has changed by the next one."""
        self._members: dict[str, list[bytes] | None] = {}
        """The names in each file's newest commit, or None if something has happened since."""
        self._found: dict[bool, list[Disruption]] = {}
        self._is_stale, self._reuse_until_s = False, 0.0

    def add(self, source: str, kind: bytes, line: bytes) -> None:
        """Add the next line of a process's event file."""
        recent = self._recent.setdefault(source, [])
        if kind == b"commit":
            if (members := _MEMBER.findall(line)) != self._members.get(source):
                self._kept.setdefault(source, []).extend([*recent, line])
                self._members[source], self._is_stale, recent[:] = members, True, []
            else:
                recent[:] = [line]
        elif kind in (b"quorum", b"plan"):  # a waiting group repeats them
            if not any(peek_kind(x) == kind and _MEMBER.findall(x) == _MEMBER.findall(line) for x in recent[1:][-2:]):
                recent.append(line)
        elif kind == b"retry":
            self._members[source] = None
        elif kind in _RARE_KINDS or (kind == b"checkpoint" and (b'"store":' in line or b"store_recovered" in line)):
            self._members[source], self._is_stale = None, True
            recent.append(line)

    def disruptions(self, is_silent: bool, is_uploaded: bool) -> list[Disruption]:
        """Return the run's disruptions in time order. The arguments are those of `RecordedRun`."""
        if is_silent not in self._found or (self._is_stale and time.monotonic() > self._reuse_until_s):
            began_s = time.thread_time()
            lines = (line for source, recent in self._recent.items() for line in (*self._kept.get(source, ()), *recent))
            run = replace(read_run(parse_events(lines)), is_silent=is_silent, is_uploaded=is_uploaded)
            self._found, self._is_stale = {is_silent: find_disruptions(run)}, False
            took_s = time.thread_time() - began_s
            reuse_s = 10 * took_s if took_s > 0.5 else 0.0  # after thousands of restarts
            self._reuse_until_s = time.monotonic() + reuse_s
        return self._found[is_silent]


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
    if known and known.incarnation:
        known = replace(known, incarnation=run.by_name.get(known.incarnation.name, known.incarnation))
    began, incidents = run.first_t, find_incidents(run, [known] if known else find_disruptions(run), round_history(run))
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
        head = itertools.islice(iter_lines(file), _MAX_LINES_BEFORE_START)
        start = next((line for line in head if peek_kind(line) == b"start"), b"")
        if peek_time(start) < begin:
            yield start
    yield from itertools.takewhile(lambda line: not peek_time(line) >= end, _lines_after(file, offset))  # NaN passes


def _lines_after(file: Path, offset: int) -> Iterator[bytes]:
    """Yield the lines that start at or after a byte offset."""
    return itertools.islice(iter_lines(file, max(offset - 1, 0)), 1 if offset else 0, None)


def _time_after(file: Path, offset: int) -> float:
    """Return the first timestamp in the lines that start at or after a byte offset, or infinity."""
    return next((t for t in map(peek_time, _lines_after(file, offset)) if not math.isnan(t)), math.inf)
