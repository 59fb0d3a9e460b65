"""Reporting of suspect steps in the log and the events, and their record in the checkpoints of a run without peers."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from outlast.core.events import EventLog
from outlast.core.events.suspect_steps import (
    StepRange,
    Suspects,
    SuspectSteps,
    find_suspects,
    stored_unchecked,
    unchecked_at,
)


class SuspectLog:
    """Reports the steps to which a faulty host contributed unchecked work, whenever they change.

    Args:
        run_dir: The run directory.
        events: This rank's event log.
        log: Prints a console line, once per group.
    """

    def __init__(self, run_dir: Path, events: EventLog, log: Callable[[str], None]) -> None:
        self._run_dir = run_dir
        self._events = events
        self._log = log
        self._reported: dict[str, StepRange | None] = {}
        self._loaded: tuple[dict[str, StepRange], int] | None = None
        """The loaded checkpoint's record of unchecked work and its step, if it has such a record."""

    def report(self, suspects: Suspects) -> None:
        """Emit an event for each host whose suspect steps have changed, and warn once about each host."""
        for host, steps in suspects.items():
            if host in self._reported and self._reported[host] == steps:
                continue
            self._events.emit("suspect", machine=host, steps=steps)
            if steps and not self._reported.get(host):
                self._log(f"warning: {SuspectSteps(host, *steps).describe(self._run_dir)}")
            self._reported[host] = steps

    def on_resume(self, metadata: Mapping[str, Any], rollbacks: Mapping[str, int], has_peers: bool) -> None:
        """Report the suspect steps of a loaded checkpoint. It clears no host if peers may have a newer state."""
        unchecked = stored_unchecked(metadata, metadata["step"])
        if "unchecked" in metadata:
            self._loaded = unchecked, metadata["step"]
        suspects = find_suspects(unchecked, {**metadata.get("barred", {}), **rollbacks})
        self.report({host: steps for host, steps in suspects.items() if steps or not has_peers})

    def carried_metadata(self, step: int) -> dict[str, Any]:
        """Return the loaded record of unchecked work, extended to `step`, for a run without peers, which keeps none."""
        return {"unchecked": unchecked_at(*self._loaded, step)} if self._loaded else {}
