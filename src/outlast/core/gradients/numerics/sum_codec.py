"""Lossless encodings in which a group sends its gradient sums to a peer.

The fixed-point value of one float32 gradient has at most 24 significant bits, so it converts to float32 and back
exactly. A sum of several is sent as integers, whose unused bytes the transport packs on a slow link.
"""

from enum import IntEnum

import torch
from torch import Tensor

STAMP, IS_OUT_OF_RANGE, HEADER_WORDS = range(3)
"""The int64 words of a message's header."""
_HEADER_BYTES = 8 * HEADER_WORDS


class Encoding(IntEnum):
    """How a group's sums are represented in a message."""

    ZEROS = 0
    RAW = 1
    FLOAT32 = 2
    BFLOAT16 = 3


_FLOAT_DTYPES = {Encoding.FLOAT32: torch.float32, Encoding.BFLOAT16: torch.bfloat16}


def receive_buffer(like: Tensor, encoding: Encoding) -> Tensor:
    """Return bytes that can hold a message with as many sums as `like` has."""
    itemsize = 0 if encoding is Encoding.ZEROS else _FLOAT_DTYPES.get(encoding, like.dtype).itemsize
    return like.new_empty(_HEADER_BYTES + len(like) * itemsize, dtype=torch.uint8)


def header_of(message: Tensor) -> Tensor:
    """Return a view of a message's header words."""
    return message[:_HEADER_BYTES].view(torch.int64)


def encode(sums: Tensor, encoding: Encoding, header: Tensor) -> Tensor:
    """Return a message with the given header, and a copy of the sums."""
    message = receive_buffer(sums, encoding)
    header_of(message).copy_(header)
    if encoding is not Encoding.ZEROS:
        message[_HEADER_BYTES:].view(_FLOAT_DTYPES.get(encoding, sums.dtype)).copy_(sums)
    return message


def decode(message: Tensor, encoding: Encoding, like: Tensor) -> Tensor | None:
    """Return the sums in a message, with the size and dtype of `like`, or None for zeros. It may be a view."""
    if encoding is Encoding.ZEROS:
        return None
    return message[_HEADER_BYTES:].view(_FLOAT_DTYPES.get(encoding, like.dtype)).to(like.dtype)
