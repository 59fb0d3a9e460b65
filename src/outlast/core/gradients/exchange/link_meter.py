"""Estimates how long a gradient takes to reach the other groups, from the durations of real all-reduces.

The kernel's statistics wouldn't do: gVisor has none, NCCL bypasses them, and they omit the copies and additions.

Only chunks that are sent after all groups have finished computing are timed, so the wait for a slower peer never
counts. A step that splits a share sends its last pieces and the mean that way. Other steps do so on request, and then
don't overlap their all-reduce with the backward pass.

Bytes are counted after a codec and before the transport packs them, so packing shows as a faster link. A piece may
shrink far more than the sums that were timed, so a sample of one microbatch's gradient shows its packed size.
"""

import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol

UNMEASURED_RATE = 12.5e6
"""Bytes per second, or 100 Mbit/s, that a link is assumed to carry until it has been measured."""
MIN_TELLING_BYTES = 1 << 20
"""A smaller all-reduce consists mostly of latency, so it can't show that the link is slower than assumed."""
NUM_SAMPLES = 3
"""The best of this many recent measurements counts, because a first use or a busy host can only add time."""
REFRESH_REQUESTS = 50
"""For how many requests a measurement stays valid."""
SAMPLE_INTERVAL = 10
"""The all-reduces between two samples of a piece. A run's first gradients may be mostly zeros, or not finite."""


class Packing(Protocol):
    """What the meter asks of the transport's lossless compression. `Packer` implements and documents it."""

    offered_bytes: int
    saved_bytes: int

    @property
    def has_measured_link(self) -> bool: ...

    def packed_fraction(self, sample: memoryview) -> float: ...

    def would_pack(self, fraction: float) -> bool: ...


class _Rates(NamedTuple):
    """The bytes per second of one all-reduce, counted before and after packing."""

    unpacked: float
    packed: float


class LinkMeter:
    """Keeps the rates of the last timed all-reduces.

    Args:
        packing: Packs this rank's messages. None if nothing does.

    Attributes:
        is_due: Whether the next all-reduce must be timed.
        sampled_packed_percent: What packing leaves of a piece that this group has recently sampled, or 0.
    """

    def __init__(self, packing: Packing | None = None) -> None:
        self.is_due = False
        self.sampled_packed_percent = 0
        self._packing = packing
        self._packed_percent = 0
        self._sample_age = SAMPLE_INTERVAL
        self._rates = deque[_Rates](maxlen=NUM_SAMPLES)
        self._num_requests = 0

    @property
    def rate(self) -> float:
        """The bytes of complete terms and of means that a group can send per second."""
        return max((each.unpacked for each in self._rates), default=UNMEASURED_RATE)

    @property
    def piece_rate(self) -> float:
        """The bytes of pieces that a group can send per second."""
        if not (self._packing and self._rates and self._packed_percent):
            return self.rate
        packed_rate = max(each.packed for each in self._rates)
        fraction = self._packed_percent / 100
        return packed_rate / fraction if self._packing.would_pack(fraction) else packed_rate

    @property
    def is_measured(self) -> bool:
        """Whether enough all-reduces have been timed, however long ago."""
        return len(self._rates) == NUM_SAMPLES

    @property
    def needs_sample(self) -> bool:
        """Whether `sample_piece` should be called. On a GPU, that waits for the device."""
        return self._sample_age >= SAMPLE_INTERVAL and self._packing is not None and self._packing.has_measured_link

    def request(self) -> None:
        """Have the next all-reduce timed, unless there are enough recent measurements."""
        self._num_requests += 1
        self.is_due = not self.is_measured or self._num_requests >= REFRESH_REQUESTS

    def expire(self) -> None:
        """Have the next request granted, because a group has left whose link may have been the slowest."""
        self._num_requests = REFRESH_REQUESTS

    def sample_piece(self, sample: memoryview) -> None:
        """Find out what packing leaves of some bytes of one microbatch's gradient."""
        assert self._packing is not None
        self.sampled_packed_percent = math.ceil(100 * self._packing.packed_fraction(sample))
        self._sample_age = 0

    def adopt_sample(self, percent: int) -> None:
        """Take over the largest `sampled_packed_percent` in an all-reduce, because an idle group has no piece."""
        self._packed_percent = percent or self._packed_percent
        self._sample_age += 1
        if self._sample_age > SAMPLE_INTERVAL:  # this group has become idle
            self.sampled_packed_percent = 0

    @contextmanager
    def timing(self, num_bytes: int) -> Iterator[None]:
        """Context manager that records the all-reduce in its block, unless that fails; see `record`."""
        offered_before, saved_before = self._packing_totals()
        began_at = time.perf_counter()
        yield
        seconds = time.perf_counter() - began_at
        offered, saved = self._packing_totals()
        self.record(num_bytes, seconds, 1 - (saved - saved_before) / max(offered - offered_before, 1))

    def record(self, num_bytes: int, seconds: float, packed_fraction: float = 1.0) -> None:
        """Record an all-reduce, with the total size of the mean and of the gradients of the group that had most."""
        rate = num_bytes / seconds
        if num_bytes < MIN_TELLING_BYTES:
            rate = max(rate, UNMEASURED_RATE)
        self._rates.append(_Rates(rate, rate * packed_fraction))
        self._num_requests = 0
        self.is_due = False

    def _packing_totals(self) -> tuple[int, int]:
        return (self._packing.offered_bytes, self._packing.saved_bytes) if self._packing else (0, 0)
