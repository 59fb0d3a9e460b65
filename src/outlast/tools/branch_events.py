"""Copying of the events that a branch shares with its parent run. Imports no torch.

The copy reads like the log of a run that was stopped after the last shared step. Rollbacks and changes before that step
stay in it, together with the commits that they superseded, so every reader sees the same history as in the parent.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outlast.core.events import VERSION, iter_events, to_line
from outlast.core.events.suspect_steps import SuspectSteps
from outlast.errors import EXIT_STOPPED
from outlast.utils.files.atomic_fs import sync

Event = dict[str, Any]

_CHANGES = ("change", "undo", "numerics", "branch")
"""Kinds whose `step` is the last one that they don't affect."""


@dataclass(frozen=True)
class Cut:
    """The point at which a run's events are cut.

    Attributes:
        step: The last shared step.
        t: The Unix time at which that step was committed. It decides for launchers, whose events have no step.
        reason: The reason given in the `exit` and `end` events of the processes that were still running.
    """

    step: int
    t: float
    reason: str


def copy_events(files: Iterable[Path], directory: Path, cut: Cut, suspect: Iterable[SuspectSteps]) -> None:
    """Copy the shared part of each event file to a directory, in constant memory.

    Args:
        files: The parent's event files.
        directory: The branch's events directory.
        cut: The end of the shared part.
        suspect: The suspect steps among the shared ones. They replace the parent's reports, which may come later.
    """
    ends: dict[Path, Event] = {}
    for file in files:
        copy = directory / file.name
        is_shared = False
        with copy.open("w", encoding="utf-8") as out:
            for event in _shared_events(iter_events(file), cut):
                is_shared = is_shared or event["kind"] in ("unit", "commit", "launch", *_CHANGES)
                out.write(to_line(event))
                if is_shared and "life" in event:
                    ends[copy] = event
        if not is_shared:  # the process took part only later, possibly with other settings
            copy.unlink()
    for s in suspect:
        copy = max(ends, key=lambda file: ends[file]["t"])  # so that no copied rollback seems to clear the steps
        with copy.open("a", encoding="utf-8") as out:
            out.write(to_line(_event_after(ends[copy], "suspect", machine=s.machine, steps=[s.first, s.last])))
    for copy in directory.iterdir():
        sync(copy)


def _shared_events(events: Iterable[Event], cut: Cut) -> Iterator[Event]:
    """Yield one process's events up to the cut. If it ran beyond, end with its exit, so that it doesn't look killed."""
    last: Event | None = None
    is_later = has_last_step = False
    for event in events:
        if _is_left_out(event):
            continue
        kind = event["kind"]
        step = event.get("step")
        if type(step) is int:
            is_later = step >= cut.step if kind in _CHANGES else step > cut.step
            # A rollback resumes from a checkpoint before its step, so it may have superseded commits of shared steps.
            is_later = is_later and not (kind == "undo" and event["t"] < cut.t)
            has_last_step = has_last_step or (kind == "commit" and step == cut.step)
        elif "life" not in event:
            is_later = event["t"] > cut.t
        if not is_later or kind == "start":
            yield (last := event)
    if last is None or last["kind"] in ("exit", "end", "branch"):
        return
    if "life" not in last:
        yield {"v": VERSION, "t": cut.t, "kind": "end", "code": EXIT_STOPPED, "reason": cut.reason}
    elif is_later or has_last_step:
        yield _event_after(last, "exit", code=EXIT_STOPPED, step=cut.step, reason=cut.reason)


def _event_after(previous: Event, kind: str, **fields: Any) -> Event:
    """Return an event with the same time and writer as another."""
    writer = {name: previous[name] for name in ("group", "life", "rank") if name in previous}
    return {"v": VERSION, "t": previous["t"], "kind": kind, **writer, **fields}


def _is_left_out(event: Event) -> bool:
    """Return whether an event is about the parent's files, or about a faulty host and so possibly about later steps."""
    return event.get("action") != "load" if event["kind"] == "checkpoint" else event["kind"] in ("suspect", "wrong")
