"""Lossless compression (*packing*) of messages, and the decision whether it shortens their way.

Under mixed precision, half of a float32 gradient's bytes are zeros, and its exponents vary little. Zstandard finds that
once the bytes are sorted into *planes* by their position within a number. Eight planes serve every dtype, so a message
needs no description.

Heals aren't packed. Weights and optimizer states in float32 shrink by only a sixth, and the donor needs its CPU time
for training.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent import futures
from dataclasses import dataclass, replace
from statistics import median_high

import numpy as np
import zstandard

from outlast.core.gradients.exchange.link_meter import UNMEASURED_RATE
from outlast.utils.background import DaemonThreadPool
from outlast.utils.host.cpu_cores import usable_cores

BLOCK_BYTES = 1 << 20
"""How much of a message is packed at a time, while the kernel sends the previous block."""
MIN_BYTES = 1 << 14
"""A shorter message is never packed."""
TRIAL_INTERVAL = 64
"""While packing doesn't pay, one in this many messages is packed all the same, in case the data has changed."""
_NUM_PLANES = 8
_COST_OF_BOTH_ENDS = 1.7
"""The CPU time of packing and unpacking, relative to that of packing."""
_MAX_CORES = 4
_DECAY = 0.95
# Gradients have few repetitions other than runs. Hardly searching for them doubles the speed, and saves more bytes.
_PARAMETERS = zstandard.ZstdCompressionParameters.from_level(1, min_match=7, hash_log=6, window_log=17)


def pack_block(block: memoryview) -> bytes:
    """Return the packed form of at most `BLOCK_BYTES`. It may be longer than they are."""
    data = np.frombuffer(block, np.uint8)
    compressor = zstandard.ZstdCompressor(compression_params=_PARAMETERS).compressobj(len(data))
    parts = list[bytes]()
    for plane in range(_NUM_PLANES):
        parts.append(compressor.compress(np.ascontiguousarray(data[plane::_NUM_PLANES]).data))
        parts.append(compressor.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK))  # so that each has its own Huffman code
    return b"".join([*parts, compressor.flush()])


def unpack_block(packed: bytes | bytearray, block: memoryview) -> None:
    """Fill a block from its packed form.

    Raises:
        ValueError: The data is malformed, or belongs to a block of another size.
    """
    try:
        if (length := zstandard.frame_content_size(packed)) != len(block):
            raise ValueError(f"a packed block holds {length} bytes: expected {len(block)}")
        planes = np.frombuffer(zstandard.ZstdDecompressor().decompress(packed), np.uint8)
    except zstandard.ZstdError as e:
        raise ValueError(f"a packed block is malformed: {e}") from None
    data = np.frombuffer(block, np.uint8)
    for plane in range(_NUM_PLANES):
        target = data[plane::_NUM_PLANES]
        target[:] = planes[: len(target)]
        planes = planes[len(target) :]


@dataclass(frozen=True)
class PackingTotals:
    """The size of the blocks that were packed, the bytes that this saved, and its CPU time. Old blocks count less."""

    num_bytes: float = 0.0
    saved_bytes: float = 0.0
    cpu_s: float = 0.0

    def add(self, num_bytes: int, saved_bytes: int, cpu_s: float) -> "PackingTotals":
        """Return the totals after another block."""
        return PackingTotals(
            _DECAY * self.num_bytes + num_bytes, _DECAY * self.saved_bytes + saved_bytes, _DECAY * self.cpu_s + cpu_s
        )


def should_pack(totals: PackingTotals, link_rate: float, cores: int, is_trial: bool) -> bool:
    """Return whether sending the saved bytes would take longer than packing and unpacking do.

    The CPU time counts in full, although it overlaps with the transfer, because training may need those cores.

    Args:
        totals: What packing has achieved recently.
        link_rate: The bytes per second that reach all peers together.
        cores: The number of cores that share the work.
        is_trial: Whether to assume that the message would shrink to nothing.
    """
    saved_bytes = totals.num_bytes if is_trial else totals.saved_bytes
    return saved_bytes / link_rate >= _COST_OF_BOTH_ENDS * totals.cpu_s / cores


class Packer:
    """Packs a rank's messages where its measurements say that this pays. Each sender decides alone.

    Attributes:
        offered_bytes: The size of all messages that `prepare` was given.
        saved_bytes: How much smaller they have become.
    """

    def __init__(self) -> None:
        self.offered_bytes = 0
        self.saved_bytes = 0
        self._cores = min(max(1, usable_cores() // 2), _MAX_CORES)
        self._threads = DaemonThreadPool("packing", self._cores)
        self._totals = PackingTotals()
        self._counting = threading.Lock()
        self._num_messages = 0
        self._rates = deque[float](maxlen=3)

    @property
    def has_measured_link(self) -> bool:
        """Whether a link to another host has been measured. Messages that stay on this host are never packed."""
        return bool(self._rates)

    def record_link(self, num_bytes: int, seconds: float) -> None:
        """Record the time that the link has needed for some bytes."""
        if num_bytes >= MIN_BYTES:
            self._rates.append(num_bytes / max(seconds, 1e-6))

    def packed_fraction(self, sample: memoryview) -> float:
        """Return the fraction of some bytes that would remain if they were packed."""
        block = sample[:BLOCK_BYTES]
        return min(1.0, len(pack_block(block)) / len(block))

    def would_pack(self, fraction: float) -> bool:
        """Return whether it would pay to pack messages of which this fraction remains."""
        totals = replace(self._totals, saved_bytes=(1 - fraction) * self._totals.num_bytes)
        return self.has_measured_link and should_pack(totals, median_high(self._rates), self._cores, is_trial=False)

    def prepare(self, message: memoryview, is_shared: bool) -> "PackedMessage | None":
        """Return the source of a message's packed blocks, or None if it should be sent as it is."""
        with self._counting:
            self.offered_bytes += len(message)
        if len(message) < MIN_BYTES:
            return None
        self._num_messages += 1
        link_rate = median_high(self._rates or [UNMEASURED_RATE])
        is_trial = self._num_messages % TRIAL_INTERVAL == 0
        if not should_pack(self._totals, link_rate, self._cores, is_trial):
            return None
        return PackedMessage(message, self, is_shared)

    def pack(self, block: memoryview) -> bytes | memoryview:
        """Return a block's packed form if that is shorter, or else the block. Thread-safe."""
        began_at = time.thread_time()
        shorter = min(block, pack_block(block), key=len)
        saved_bytes = len(block) - len(shorter)
        with self._counting:
            self.saved_bytes += saved_bytes
            self._totals = self._totals.add(len(block), saved_bytes, time.thread_time() - began_at)
        return shorter

    def run_in_parallel[T](
        self, calls: Iterable[Callable[[], T]], consume: Callable[[T], None] = lambda _: None
    ) -> None:
        """Run calls on the cores for packing, and consume their results in order. None is running once this has ended.

        Only as many calls are started ahead as there are such cores, which bounds the memory for their results.
        """
        if self._cores == 1:  # another thread would only add its wake-ups
            for call in calls:
                consume(call())
            return
        running = deque[futures.Future[T]]()
        try:
            for call in calls:
                running.append(self._threads.submit(call))
                if len(running) > self._cores:
                    consume(running.popleft().result())
            while running:
                consume(running.popleft().result())
        finally:
            futures.wait(running)

    def close(self) -> None:
        """Let the threads end."""
        self._threads.shutdown()


class PackedMessage:
    """A message whose blocks are packed as they are sent. If it `is_shared` by several peers, they are kept."""

    def __init__(self, message: memoryview, packer: Packer, is_shared: bool) -> None:
        self._is_shared = is_shared
        self._message = message
        self._packer = packer
        self._blocks: dict[range, bytes | memoryview] = {}
        self._locks: dict[range, threading.Lock] = {}

    def block(self, span: range) -> bytes | memoryview:
        """Return what `Packer.pack` makes of a part of the message. Thread-safe."""
        with self._locks.setdefault(span, threading.Lock()):
            if span not in self._blocks:
                self._blocks[span] = self._packer.pack(self._message[span.start : span.stop])
            return self._blocks[span] if self._is_shared else self._blocks.pop(span)
