"""Lossless compression (*packing*) of messages, and the decision whether it shortens their way.

Under mixed precision, half of a float32 gradient's bytes are zeros, and its exponents vary little. Zstandard finds that
once the bytes are sorted into *planes* by their position within a number. Eight planes serve every dtype, so a message
needs no description.
"""

import socket
import threading
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median_high

import numpy as np
import zstandard

from outlast.gradients.link_meter import UNMEASURED_RATE
from outlast.network import tcp_info
from outlast.utils.cpu_cores import usable_cores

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
    """Packs a rank's messages where its measurements say that this pays. Each sender decides alone."""

    def __init__(self) -> None:
        self._cores = min(max(1, usable_cores() // 2), _MAX_CORES)
        self._totals = PackingTotals()
        self._num_messages = 0
        self._rates = deque[float](maxlen=3)
        self._sent: dict[socket.socket, tuple[int, float]] = {}

    def measure_link(self, connections: Iterable[socket.socket]) -> None:
        """Record the average rate of the connections to other hosts since the last call.

        The sum of their latest rates would be too high, because the one that finishes last has the link to itself.
        """
        before, self._sent = self._sent, {each: tcp_info.sending_totals(each) for each in connections}
        num_bytes, longest_s = 0, 1e-6
        for connection, (total_bytes, total_s) in self._sent.items():
            earlier_bytes, earlier_s = before.get(connection, (0, 0.0))
            num_bytes += total_bytes - earlier_bytes
            longest_s = max(longest_s, total_s - earlier_s)
        if num_bytes >= MIN_BYTES:
            self._rates.append(num_bytes / longest_s)

    def prepare(self, message: memoryview, is_shared: bool) -> "PackedMessage | None":
        """Return the source of a message's packed blocks, or None if it should be sent as it is."""
        if len(message) < MIN_BYTES:
            return None
        self._num_messages += 1
        link_rate = median_high(self._rates or [UNMEASURED_RATE])
        is_trial = self._num_messages % TRIAL_INTERVAL == 0
        if not should_pack(self._totals, link_rate, self._cores, is_trial):
            return None
        return PackedMessage(message, self, is_shared)

    def pack(self, block: memoryview) -> bytes | memoryview:
        """Return a block's packed form if that is shorter, or else the block."""
        began_at = time.thread_time()
        shorter = min(block, pack_block(block), key=len)
        self._totals = self._totals.add(len(block), len(block) - len(shorter), time.thread_time() - began_at)
        return shorter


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
