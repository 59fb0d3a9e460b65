"""Computes incident costs as `outlast audit` does, but reads only the events around each incident."""

import contextlib
import itertools
import math
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outlast.audit.incident_causes import find_disruptions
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


@dataclass(frozen=True)
class TimedIncident:
    """An incident (a fault, join or leave, with its cost) and the Unix time at which it happened."""

    t: float
    incident: Incident


def incidents_between(run_dir: Path, begin: float, end: float) -> list[TimedIncident]:
    """Return a run's faults, joins and leaves between two Unix times, with their costs, in time order.

    Args:
        run_dir: The run directory.
        begin: A time a few steps before the first incident.
        end: The time at which the last incident is over, or the current time.
    """
    files = all_event_files(run_dir)
    events = sorted((event for file in files for event in _events(file, begin, end)), key=lambda e: e["t"])
    run = read_run(events)
    began, incidents = run.first_t, find_incidents(run, find_disruptions(run), round_history(run))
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
