"""Collects the `unit` events of a group's ranks, of which only rank 0 has an event log."""

from collections.abc import Callable
from typing import Unpack

from outlast.core.events import EventLog, kinds
from outlast.core.parallel import Ranks


class MicrobatchEvents:
    """The events of microbatches that have been computed, until they are emitted.

    Args:
        events: Returns this process's event log, which the check of the data replaces for a while.
        ranks: The ranks of this group.
        are_shared: Returns whether all ranks compute the same microbatches, so that rank 0 knows all events.
    """

    def __init__(self, events: Callable[[], EventLog], ranks: Ranks, are_shared: Callable[[], bool]) -> None:
        self._event_log = events
        self._ranks = ranks
        self._are_shared = are_shared
        self._pending: list[kinds.Unit] = []
        self._is_held = False

    def add(self, **fields: Unpack[kinds.Unit]) -> None:
        """Record the event of a microbatch that this rank has computed."""
        self._pending.append(fields)

    def flush(self) -> None:
        """Emit the pending events of all ranks, unless they are held back. All ranks call this together."""
        if self._is_held:
            return
        pending, self._pending = self._pending, []
        for events_of_rank in [pending] if self._are_shared() else self._ranks.all(pending):
            for fields in events_of_rank:
                self._event_log().emit("unit", **fields)

    def hold(self, is_held: bool) -> None:
        """Set whether events are held back, because the step may yet be rejected as another program's."""
        self._is_held = is_held

    def release(self) -> None:
        """Stop holding events back, and emit those that have waited."""
        if self._is_held:
            self._is_held = False
            self.flush()
