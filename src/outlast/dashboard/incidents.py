"""Computes incident costs as `outlast audit` does, but reads only the events around each incident."""

import mmap
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from outlast.audit.incident_causes import find_disruptions
from outlast.audit.incidents import Incident, find_incidents
from outlast.audit.run_model import read_run
from outlast.audit.semisync_history import round_history
from outlast.dashboard.event_reader import peek_time
from outlast.events import parse_events

SETTLED_S = 30.0
"""The time after which an incident's cost is considered final."""
NEAR_S = 1.0
"""Events that are at most this many seconds apart, and concern the same group, belong to the same incident."""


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
    lines = [line for file in sorted((run_dir / "events").glob("*.jsonl")) for line in _lines(file, begin, end)]
    events = sorted(parse_events(lines), key=lambda e: e["t"])
    run = read_run(events)
    if not run.records:
        return []
    began = run.records[0].t
    return [TimedIncident(began + i.at_s, i) for i in find_incidents(run, find_disruptions(run), round_history(run))]


def _lines(file: Path, begin: float, end: float) -> Iterator[bytes]:
    """Yield an event file's lines between two Unix times, preceded by the file's `start` event."""
    stat = file.stat()
    if not stat.st_size or stat.st_mtime < begin:
        return
    with file.open("rb") as f, mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_READ) as text:
        times = _LineTimes(text)
        first = bisect_left(times, begin)
        last = bisect_left(times, end, lo=first)
        start = text.find(b'"kind":"start"', 0, 1 << 20)
        if 0 <= start < first < last:
            yield text[text.rfind(b"\n", 0, start) + 1 : text.find(b"\n", start)]
        yield from text[first:last].splitlines()


class _LineTimes:
    """Maps a byte offset to the timestamp of the line that contains it, so that `bisect` can search a file."""

    def __init__(self, text: mmap.mmap) -> None:
        self._text = text

    def __len__(self) -> int:
        return len(self._text)

    def __getitem__(self, offset: int) -> float:
        begin = self._text.rfind(b"\n", 0, offset) + 1
        t = peek_time(self._text[begin : begin + 64])
        return t if t == t else float("inf")  # a partly written line
