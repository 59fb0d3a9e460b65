"""Detection of outages of the remote checkpoint store from a run's events. Uses no clock and no I/O."""

import re

from outlast.core.events import kinds

SETTLE_S = 10.0
"""Seconds without an upload failure before an outage counts as over. Groups notice a recovery at different times."""
POOL_OUTAGE_S = 3600.0
"""Seconds for which a host of a pool waits for the store after the last step, because it can't finish without it."""
SILENT_S = 900.0
"""Seconds without a retry after which a replica group whose uploads were failing is presumed dead."""


def is_store_failure(event: kinds.Checkpoint) -> bool:
    """Return whether a `checkpoint` event reports a failure of the store, as opposed to the local disk."""
    if event["action"] != "fail":
        return False
    # Older versions don't set `store`; their `path` is the store's URL instead of a checkpoint directory.
    return bool(event.get("store", "path" in event and not re.search(r"step-\d{8,}$", event["path"])))


class StoreOutage:
    """Tracks outages of the remote checkpoint store, merging the failures that all groups report into one.

    An outage ends when the store has worked since the last failure and no live group is still failing.
    """

    def __init__(self) -> None:
        self.began: float | None = None
        """Unix time of the first failure of the current outage, or None if there is no outage."""
        self._failing: dict[int | None, float] = {}
        """Group -> time of its last failure."""
        self._worked_at: float | None = None

    def observe(self, event: kinds.Event) -> None:
        """Update the outage's state from one event of the run's log. Unrelated events are ignored."""
        group = event.get("group")
        match event["kind"]:
            case "checkpoint" if is_store_failure(event):
                self.began = self.began or event["t"]
                self._failing[group] = event["t"]
                self._worked_at = None
            case "checkpoint" if event["action"] in ("store", "store_recovered") and self.began:
                self._worked_at = self._worked_at or event["t"]
                if event["action"] == "store_recovered":  # one upload isn't enough: deletes may still fail
                    self._failing.pop(group, None)
            case "start" | "exit" | "died":
                self._failing.pop(group, None)
            case _:
                pass

    def close_if_over(self, now: float, settle_s: float = SETTLE_S) -> bool:
        """End the outage if the store has recovered by Unix time `now`, and return whether this call ended it."""
        if self._worked_at is None or now < self._worked_at + settle_s:
            return False
        if any(now < failed_at + SILENT_S for failed_at in self._failing.values()):
            return False
        self.began = None
        self._worked_at = None
        self._failing = {}
        return True
