"""Lossless encodings in which a group sends its gradient sums to a peer.

The fixed-point value of one float32 gradient has at most 24 significant bits, so it converts to float32 and back
exactly. A sum of a few such values has only a few more. It is *packed* as a float32 and the next 8 or 16 bits of its
significand, followed by a list of the elements that need more.
"""

from collections.abc import Sequence
from enum import IntEnum

import torch
from torch import Tensor

PACKING_RATE = 3e8
"""Bytes that packing saves per second that it costs the sender and the receiver, on one CPU core."""

STAMP, IS_OUT_OF_RANGE, _EXTRA_BYTES, _NUM_EXCEPTIONS = range(4)
"""The int64 words of a message's header. The caller fills in the first two."""
_HEADER_BYTES = 32
_EXTRA_DTYPES = {1: torch.uint8, 2: torch.int16}
_FLOAT32_SHIFT = 29  # significand bits that float64 has and float32 lacks
_BLOCK = 1 << 16  # elements packed at a time on a CPU, few enough to stay in cache
_SAMPLE = 4096


class Encoding(IntEnum):
    """How a group's sums are represented in a message."""

    ZEROS = 0
    RAW = 1
    FLOAT32 = 2
    BFLOAT16 = 3
    PACKED = 4


_FLOAT_DTYPES = {Encoding.FLOAT32: torch.float32, Encoding.BFLOAT16: torch.bfloat16}


def receive_buffer(like: Tensor, encoding: Encoding) -> Tensor:
    """Return bytes that can hold a message with as many sums as `like` has. A packed message may be shorter."""
    itemsize = 0 if encoding is Encoding.ZEROS else _FLOAT_DTYPES.get(encoding, like.dtype).itemsize
    return like.new_empty(_HEADER_BYTES + len(like) * itemsize, dtype=torch.uint8)


def header_of(message: Tensor) -> Tensor:
    """Return a view of a message's header words."""
    return message[:_HEADER_BYTES].view(torch.int64)


def encode(sums: Tensor, encoding: Encoding, header: Tensor) -> Tensor:
    """Return a message with the given header, whose last two words are zero, and a copy of the sums."""
    message = receive_buffer(sums, encoding)
    header_of(message).copy_(header)
    if encoding is Encoding.PACKED and (length := _pack(sums, message)):
        return message[:length]
    if encoding is not Encoding.ZEROS:
        message[_HEADER_BYTES:].view(_FLOAT_DTYPES.get(encoding, sums.dtype)).copy_(sums)
    return message


def decode(message: Tensor, encoding: Encoding, header: Sequence[int], like: Tensor) -> Tensor | None:
    """Return the sums in a message, with the size and dtype of `like`, or None for zeros. It may be a view."""
    if encoding is Encoding.ZEROS:
        return None
    if header[_EXTRA_BYTES]:
        return _unpack(message, len(like), header[_EXTRA_BYTES], header[_NUM_EXCEPTIONS])
    return message[_HEADER_BYTES:].view(_FLOAT_DTYPES.get(encoding, like.dtype)).to(like.dtype)


def _pack(sums: Tensor, message: Tensor) -> int:
    """Pack int64 sums into a message's body, and return its length in bytes, or 0 if packing wouldn't shorten it."""
    if len(sums) < _SAMPLE:
        return 0
    sample = sums[:: len(sums) // _SAMPLE]
    num_missed = int((_truncate(sample, 1).long() != sample).sum())
    extra_bytes = 1 if 8 * num_missed <= len(sample) else 2  # an exception takes 8 bytes
    floats, extras, exceptions = _sections(message, len(sums), extra_bytes)
    size, count = _BLOCK if sums.is_cpu else len(sums), 0
    for lo in range(0, len(sums), size):
        block = sums[lo : lo + size]
        kept = _truncate(block, extra_bytes)
        missing = block - kept.long()  # less than 2**31, since at least 32 of 63 bits are kept
        where = missing.nonzero().view(-1)
        if count + len(where) > len(exceptions):
            return 0
        torch.stack((where.int().add_(lo), missing[where].int()), 1, out=exceptions[count : count + len(where)])
        count += len(where)
        bits = kept.view(torch.int64)
        extras[lo : lo + size] = torch.bitwise_right_shift(bits, _FLOAT32_SHIFT - 8 * extra_bytes, out=missing)
        bits.bitwise_and_(-1 << _FLOAT32_SHIFT)
        floats[lo : lo + size] = kept
    header_of(message)[_EXTRA_BYTES].fill_(extra_bytes)  # on a GPU, an assignment would be a blocking copy
    header_of(message)[_NUM_EXCEPTIONS].fill_(count)
    return _exceptions_offset(len(sums), extra_bytes) + 8 * count


def _unpack(message: Tensor, numel: int, extra_bytes: int, num_exceptions: int) -> Tensor:
    floats, extras, exceptions = _sections(message, numel, extra_bytes)
    sums, size = message.new_empty(numel, dtype=torch.int64), _BLOCK if message.is_cpu else numel
    for lo in range(0, numel, size):
        low = extras[lo : lo + size].int().bitwise_and_(256**extra_bytes - 1)
        kept = floats[lo : lo + size].double()
        kept.view(torch.int64).bitwise_or_(low.bitwise_left_shift_(_FLOAT32_SHIFT - 8 * extra_bytes))
        sums[lo : lo + size] = kept
    where, missing = exceptions[:num_exceptions].long().unbind(1)
    sums[where] += missing
    return sums


def _truncate(sums: Tensor, extra_bytes: int) -> Tensor:
    """Return the sums in float64, with only the significand bits that are packed."""
    kept = sums.double()
    kept.view(torch.int64).bitwise_and_(-1 << (_FLOAT32_SHIFT - 8 * extra_bytes))
    return kept


def _sections(message: Tensor, numel: int, extra_bytes: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return a packed message's floats, its extra bits, and room for its exceptions: int32 [index, missing value]."""
    start = _HEADER_BYTES + 4 * numel
    floats = message[_HEADER_BYTES:start].view(torch.float32)
    extras = message[start : start + extra_bytes * numel].view(_EXTRA_DTYPES[extra_bytes])
    return floats, extras, message[_exceptions_offset(numel, extra_bytes) :].view(torch.int32).view(-1, 2)


def _exceptions_offset(numel: int, extra_bytes: int) -> int:
    return _HEADER_BYTES + -(-(4 + extra_bytes) * numel // 8) * 8
