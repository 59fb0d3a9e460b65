"""Decides when a run uploads to its store, and does so in a thread, however long the running step takes."""

import time
from collections.abc import Callable, Collection, Sequence
from threading import Condition, Thread
from typing import Literal

EVENTS_S = 30.0
"""Interval between checks for new events to upload."""

Upload = Literal["checkpoints", "events"]


class UploadQueue:
    """Runs the scheduled uploads at once, and retries those that fail indefinitely.

    Args:
        upload: Makes one attempt at some kinds of uploads, and returns whether it has succeeded.
        has_new_events: Returns whether events were written since it was last called.
        has_ended: Returns whether this process has left the run, which ends the uploads.
        delays_s: The delays between retries. The last one repeats.
        patience_s: The least time for which a waiting caller lets the uploads fail.

    Attributes:
        is_expedited: Whether a caller has begun to wait for the uploads.
    """

    def __init__(
        self,
        upload: Callable[[Collection[Upload]], bool],
        has_new_events: Callable[[], bool],
        has_ended: Callable[[], bool],
        delays_s: Sequence[float],
        patience_s: float,
    ) -> None:
        self._upload = upload
        self._has_new_events = has_new_events
        self._has_ended = has_ended
        self._delays_s = delays_s
        self._patience_s = patience_s
        self.is_expedited = False
        self._changed = Condition()
        """Guards the schedule, and wakes the thread."""
        self._pending = set[Upload]()
        self._uploading = set[Upload]()
        self._failures = 0
        self._retry_at = 0.0
        self._patient_until = 0.0
        self._events_at = 0.0  # upload at once, in case this host is soon lost
        self._thread = Thread(target=self._run, name="store upload", daemon=True)

    @property
    def retries_exhausted(self) -> bool:
        """Whether the uploads have failed for so long that a caller should stop waiting."""
        return self._failures > len(self._delays_s) and time.monotonic() > self._patient_until

    def schedule(self, what: Upload) -> None:
        """Schedule an upload, along with the events that led to it. Any thread may call this."""
        with self._changed:
            self._pending |= {what, "events"}
            self._changed.notify()

    def expedite(self, what: Upload) -> None:
        """Schedule an upload without delay and reset the retry count, because a caller is about to wait for it."""
        with self._changed:
            self.is_expedited = True
            self._retry_at = 0.0
            self._failures = 0
            self._patient_until = time.monotonic() + self._patience_s
            self.schedule(what)

    def poll(self) -> bool:
        """Start uploading, unless that has begun. Return whether any work remains."""
        with self._changed:
            if self._thread.ident is None:
                self._thread.start()
            return bool(self._pending or self._uploading)

    def _run(self) -> None:
        while not self._has_ended():
            if self._take_pending():
                self._note_result(self._upload(self._uploading))

    def _take_pending(self) -> bool:
        """Begin the pending uploads and return True if they are due. Otherwise wait until that may have changed."""
        with self._changed:
            now = time.monotonic()
            if now >= self._events_at:
                self._events_at = now + EVENTS_S
                if self._has_new_events() and not self.is_expedited:  # else a caller waits for the last upload
                    self._pending.add("events")
            if not self._pending or now < self._retry_at:
                self._changed.wait((self._retry_at if self._pending else self._events_at) - now)
                return False
            self._uploading, self._pending = self._pending, set()
            return True

    def _note_result(self, has_succeeded: bool) -> None:
        with self._changed:
            if has_succeeded:
                self._failures = 0
            else:
                self._retry_at = time.monotonic() + self._delays_s[min(self._failures, len(self._delays_s) - 1)]
                self._failures += 1
                self._pending |= self._uploading
            self._uploading = set()
