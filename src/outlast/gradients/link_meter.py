"""Estimates how long a gradient takes to reach the other groups, from the durations of real all-reduces.

The kernel's statistics wouldn't do: gVisor has none, NCCL bypasses them, and they omit the copies and additions.

Only chunks that are sent after all groups have finished computing are timed, so the wait for a slower peer never
counts. A step that splits a share sends its last pieces and the mean that way. Other steps do so on request, and then
don't overlap their all-reduce with the backward pass.

Bytes are counted after a codec and before the transport packs them, so packing shows as a faster link.
"""

from collections import deque

UNMEASURED_RATE = 12.5e6
"""Bytes per second, or 100 Mbit/s, that a link is assumed to carry until it has been measured."""
MIN_TELLING_BYTES = 1 << 20
"""A smaller all-reduce consists mostly of latency, so it can't show that the link is slower than assumed."""
NUM_SAMPLES = 3
"""The best of this many recent measurements counts, because a first use or a busy host can only add time."""
REFRESH_REQUESTS = 50
"""For how many requests a measurement stays valid."""


class LinkMeter:
    """Keeps the rates of the last timed all-reduces.

    Attributes:
        is_due: Whether the next all-reduce must be timed.
    """

    def __init__(self) -> None:
        self._rates = deque[float](maxlen=NUM_SAMPLES)
        self._num_requests, self.is_due = 0, False

    @property
    def rate(self) -> float:
        """The bytes of gradients that a group can send per second."""
        return max(self._rates, default=UNMEASURED_RATE)

    @property
    def is_measured(self) -> bool:
        """Whether enough all-reduces have been timed, however long ago."""
        return len(self._rates) == NUM_SAMPLES

    def request(self) -> None:
        """Have the next all-reduce timed, unless there are enough recent measurements."""
        self._num_requests += 1
        self.is_due = not self.is_measured or self._num_requests >= REFRESH_REQUESTS

    def record(self, num_bytes: int, seconds: float) -> None:
        """Record an all-reduce, with the total size of the mean and of the gradients of the group that had most."""
        rate = num_bytes / seconds
        self._rates.append(rate if num_bytes >= MIN_TELLING_BYTES else max(rate, UNMEASURED_RATE))
        self._num_requests, self.is_due = 0, False
