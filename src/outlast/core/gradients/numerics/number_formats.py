"""The formats in which float gradients travel between groups: a dtype, or blocks of scaled integers.

Rounding to a format depends only on the values of one block, and a non-finite element stays non-finite.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from outlast.core.gradients.numerics.codec import CODECS

_INT8 = CODECS["int8"]


@dataclass(frozen=True)
class NumberFormat:
    """A format that is a floating-point dtype. It doesn't copy values that have this dtype already.

    Attributes:
        dtype: That of an encoding.
        block: The number of elements that are rounded together. All vectors must consist of complete blocks.
    """

    dtype: torch.dtype
    block: int = 1

    def encoded_length(self, numel: int) -> int:
        """Return the length of the encoding of this many elements."""
        return numel

    def num_bytes(self, numel: int) -> int:
        """Return the size of the encoding of this many elements."""
        return self.encoded_length(numel) * self.dtype.itemsize

    def encode(self, values: Tensor) -> Tensor:
        """Return the encoding of a vector, on the same device."""
        return values.to(self.dtype)

    def decode(self, encoding: Tensor) -> Tensor:
        """Return the values of an encoding, in a dtype that represents them exactly."""
        return encoding

    def round(self, values: Tensor) -> Tensor:
        """Return the values that a peer would receive."""
        return self.decode(self.encode(values))


class _Int8Format(NumberFormat):
    def encoded_length(self, numel: int) -> int:
        return _INT8.num_bytes(numel)

    def encode(self, values: Tensor) -> Tensor:
        return _INT8.encode(values.float())

    def decode(self, encoding: Tensor) -> Tensor:
        num_blocks = len(encoding) // self.encoded_length(self.block)
        return _INT8.decode(encoding, num_blocks * self.block)


def term_format(codec: str, dtype: torch.dtype) -> NumberFormat:
    """Return the format of the terms and means of gradients with this dtype. `codec` is "bf16", "int8" or empty."""
    if codec == "int8":
        return _Int8Format(torch.uint8, _INT8.block)
    if codec == "bf16" and dtype.itemsize > torch.bfloat16.itemsize:
        return NumberFormat(torch.bfloat16)  # `CODECS["bf16"]` clamps infinities, which a GradScaler must see
    return NumberFormat(dtype)
