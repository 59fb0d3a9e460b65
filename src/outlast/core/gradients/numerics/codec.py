"""Wire formats for gradients and pseudo-gradients, with 4, 2, 1 or half a byte per element.

`docs/reference/rounds.md` specifies the formats. An encoding is the concatenation of its blocks' encodings, so
splitting a tensor at multiples of `Codec.block` gives the same bytes. All devices produce the same bytes, because every
rounding is a single elementwise IEEE operation. Division by a Python scalar is avoided: torch computes it differently
on a GPU.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import pad

from outlast.core.gradients.numerics.tensor_hash import flat_bytes

SCALE_BYTES = 2
"""Scales are bf16, which has fp32's range and represents a block's largest element to 0.2%. On normally distributed
values, int4 then has an error of 11%, against 13 to 14% with a power-of-two scale at the same size."""
MIN_SCALE = 2.0**-120
"""Keeps scales and decoded values from being subnormal, which some processors flush to zero."""
BF16_MAX = torch.finfo(torch.bfloat16).max
_GPU_CHUNK = 1 << 24


def _aligned_copy(chunk: Tensor) -> Tensor:
    """Return a contiguous, aligned copy, which may be viewed as any dtype."""
    return chunk.clone(memory_format=torch.contiguous_format)


def _as_rows(vector: Tensor, length: int) -> Tensor:
    """Return a vector as rows of this length. It is copied only if the last row has to be padded with zeros."""
    if missing := -len(vector) % length:
        vector = pad(vector, (0, missing))
    return vector.unflatten(0, (-1, length))


class Codec:
    """A stateless encoder and decoder between fp32 elements and bytes.

    Values are rounded to the nearest representable one, and zeros stay zero. Re-encoding a decoded tensor gives the
    same bytes.

    Args:
        name: The format's name.
        bits: Bits per element.
        block: The number of elements that share a scale.
        scale_bytes: Bytes per scale.
    """

    cpu_chunk = 1 << 17
    """The number of elements processed at a time on a CPU, so that intermediates stay in cache."""
    is_sparse = False
    """Whether a decoded zero means that the element wasn't sent, so that it doesn't count in a mean."""

    def __init__(self, name: str, bits: int, block: int = 1, scale_bytes: int = 0) -> None:
        self.name = name
        self.bits = bits
        self.block = block
        self.scale_bytes = scale_bytes

    def num_bytes(self, numel: int) -> int:
        """Return the exact encoded size of `numel` elements. The last block may be partial."""
        return -(-numel // self.block) * self.scale_bytes + -(-numel * self.bits // 8)

    def encode(self, x: Tensor) -> Tensor:
        """Encode fp32 elements.

        Args:
            x: A 1-D tensor. With a scaled codec, a non-finite element turns its whole block into NaN. The other lossy
                codecs require finite values, which isn't checked, to avoid a device sync.

        Returns:
            A uint8 tensor of `num_bytes(len(x))` elements, on the same device. It may share memory with `x`.
        """
        assert x.dtype == torch.float32 and x.dim() == 1, (x.dtype, x.shape)
        chunk = self.cpu_chunk if x.is_cpu else _GPU_CHUNK
        data = torch.empty(self.num_bytes(len(x)), dtype=torch.uint8, device=x.device)
        for part, out in zip(x.split(chunk), data.split(self.num_bytes(chunk)), strict=True):
            out.copy_(self._encode(part.contiguous())[: len(out)])
        return data

    def decode(self, data: Tensor, numel: int) -> Tensor:
        """Decode bytes from `encode` into an fp32 tensor of `numel` elements, which may share memory with them."""
        assert data.dtype == torch.uint8 and data.shape == (self.num_bytes(numel),), (data.dtype, data.shape, numel)
        chunk = self.cpu_chunk if data.is_cpu else _GPU_CHUNK
        x = torch.empty(numel, dtype=torch.float32, device=data.device)
        for part, out in zip(data.split(self.num_bytes(chunk)), x.split(chunk), strict=True):
            out.copy_(self._decode(part.contiguous())[: len(out)])
        return x

    def _encode(self, x: Tensor) -> Tensor:
        """Encode a chunk of fp32 elements as bytes, without changing it. The result may end in padding."""
        return x.view(torch.uint8)

    def _decode(self, data: Tensor) -> Tensor:
        """Decode a chunk of bytes into floating-point elements. The result may end in padding."""
        return _aligned_copy(data).view(torch.float32)


class _FP32(Codec):
    """The codec that changes nothing. Its results are views of its arguments."""

    def encode(self, x: Tensor) -> Tensor:
        return flat_bytes(x)

    def decode(self, data: Tensor, numel: int) -> Tensor:
        is_aligned = data.data_ptr() % 4 == 0 and data.storage_offset() % 4 == 0
        return flat_bytes(data if is_aligned else _aligned_copy(data)).view(torch.float32)


class _BF16(Codec):
    def _encode(self, x: Tensor) -> Tensor:
        return x.clamp(-BF16_MAX, BF16_MAX).bfloat16().view(torch.uint8)  # the largest fp32 would round to infinity

    def _decode(self, data: Tensor) -> Tensor:
        return _aligned_copy(data).view(torch.bfloat16)


class _ScaledInt(Codec):
    """A codec that quantizes blocks of 64 elements to integers, scaling each block's largest to `max_value`."""

    def __init__(self, name: str, bits: int, max_value: int) -> None:
        super().__init__(name, bits, 64, SCALE_BYTES)
        self.max_value = max_value

    def _encode(self, x: Tensor) -> Tensor:
        rows = _as_rows(x, self.block)
        scale = rows.abs().amax(1, keepdim=True).mul_(1 / self.max_value)
        is_finite = scale.isfinite()
        scale = scale.clamp_(MIN_SCALE, BF16_MAX / self.max_value).bfloat16().masked_fill_(~is_finite, torch.nan)
        codes = self._round(rows / scale.float())
        if self.bits == 4:  # view two neighbours as one int16, and shift the second nibble down next to the first
            pairs = codes.add_(8).view(torch.int16)
            codes = (pairs | pairs >> 4).to(torch.uint8)
        return torch.cat((scale.view(torch.uint8), codes.view(torch.uint8)), 1).flatten()

    def _decode(self, data: Tensor) -> Tensor:
        rows = _as_rows(data, self.num_bytes(self.block))
        scale = _aligned_copy(rows[:, :SCALE_BYTES]).view(torch.bfloat16)
        codes = rows[:, SCALE_BYTES:]
        if self.bits == 4:
            pairs = codes.to(torch.int16)
            codes = (pairs | pairs << 4).bitwise_and_(0x0F0F).view(torch.int8) - 8
        return self._values(codes.view(torch.int8)).float().mul_(scale.float()).flatten()

    def _round(self, x: Tensor) -> Tensor:
        """Round scaled elements to int8 codes. May overwrite `x`."""
        return x.round_().to(torch.int8)

    def _values(self, codes: Tensor) -> Tensor:
        """Return the int8 values that codes represent."""
        return codes


class _ScaledPowerOfTwo(_ScaledInt):
    """A codec that quantizes to block-scaled powers of two: code ±c represents ±2**(c - 1), and code 0 zero."""

    def _round(self, x: Tensor) -> Tensor:
        magnitude = x.abs()
        # From 1 up, adding half the mantissa range rounds the exponent to the nearest power of two. That alone would
        # round up to 1 only from 3/4, instead of from 1/2, the midpoint between 0 and 1.
        magnitude = torch.maximum(magnitude, (magnitude * 1.5).clamp_(max=1))
        exponent = magnitude.view(torch.int32).add_(1 << 22).bitwise_right_shift_(23).sub_(126).clamp_(min=0)
        return exponent.to(torch.int8).mul_(x.sign_().to(torch.int8))

    def _values(self, codes: Tensor) -> Tensor:
        magnitudes = (1 << codes.abs().view(torch.uint8)) >> 1  # unsigned, because the intermediate value reaches 128
        return magnitudes.view(torch.int8).mul_(codes.sign())


Segments = Sequence[tuple[int, Codec]]
"""The number of elements and the codec of each consecutive part of a flat tensor."""

CODECS: dict[str, Codec] = {
    codec.name: codec
    for codec in (
        _FP32("fp32", 32),
        _BF16("bf16", 16),
        _ScaledInt("int8", 8, max_value=127),
        _ScaledInt("int4", 4, max_value=7),
        _ScaledPowerOfTwo("e3m0", 4, max_value=64),
    )
}
