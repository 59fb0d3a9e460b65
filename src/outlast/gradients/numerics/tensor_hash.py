"""Tensor hashing on the tensor's device: a GPU reads its memory about 100 times faster than it copies to the host."""

from collections.abc import Iterator, Sequence

import numpy as np
import torch
import xxhash
from torch import Tensor

from outlast.gradients.numerics.fixed_point import triton_kernels
from outlast.parallel.shards import local

MULTIPLIERS = (-0x40A7B892E31B1A47, -0x6B2FB644ECCEEE15, -0x61C8864680B583EB)
"""Multipliers of splitmix64 (Steele, Lea and Flood 2014), as signed integers."""
_CHUNK = 1 << 24
_PINNED_BYTES = 64 << 20
"""The most that is pinned to copy a tensor. torch caches pinned memory, and never returns it."""
_NUMPY_DTYPES = frozenset({torch.float64, torch.float32, torch.float16, torch.int64, torch.int32})

torch.library.define("outlast::mix_words", "(Tensor words) -> Tensor")


def flat_bytes(t: Tensor) -> Tensor:
    """Return a dense tensor's bytes in row-major order, without a copy if it is contiguous."""
    return t.contiguous().as_strided((t.numel(),), (1,)).view(torch.uint8)  # `reshape` keeps a single element's stride


def tensor_bytes(t: Tensor) -> memoryview:
    """Return the bytes of this rank's shard of a tensor, without a copy if it is contiguous and on the CPU."""
    if _is_array(t) and t.is_contiguous():  # same result, with fewer operator calls
        return t.numpy().ravel().view(np.uint8).data
    part = local(t.detach())
    if part.is_cuda and part.nbytes <= _PINNED_BYTES:  # copying to pinned memory is about ten times faster
        part = torch.empty_like(part, device="cpu", pin_memory=True).copy_(part)
    return flat_bytes(part.cpu()).numpy().data


def tensor_from_bytes(data: bytes, dtype: torch.dtype = torch.uint8, shape: Sequence[int] = (-1,)) -> Tensor:
    """Return a CPU tensor with a copy of some bytes. This reverses `tensor_bytes`."""
    flat = torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype, device="cpu")
    return flat.view(shape)


def byte_chunks(t: Tensor) -> Iterator[memoryview]:
    """Yield the result of `tensor_bytes` in parts, so that a large GPU tensor is never copied to the host at once."""
    return map(tensor_bytes, [t] if t.is_cpu else flat_bytes(local(t.detach())).split(_PINNED_BYTES))


def digest_input(t: Tensor) -> memoryview:
    """Return the bytes to feed into a hash function for this rank's shard of a tensor.

    These are the raw bytes of a CPU tensor, and a 128-bit hash of a GPU tensor. Digests are therefore comparable only
    between devices of the same type, as training results are.
    """
    return tensor_bytes(t if t.is_cpu else device_hash(local(t.detach())))


def lazy_hash(t: Tensor) -> Tensor:
    """Return a hash of a plain tensor as a vector on its device, with few operations and without waiting."""
    if t.is_cpu:
        return torch.tensor([xxhash.xxh3_64_intdigest(tensor_bytes(t)) >> 1], device="cpu")
    data = flat_bytes(t)
    is_aligned = not (data.numel() % 8 or data.storage_offset() % 8)
    return torch.ops.outlast.mix_words.default(data.view(torch.int64)) if is_aligned else device_hash(t)


def _is_array(t: Tensor) -> bool:
    """Return whether NumPy can view a tensor as it is."""
    return type(t) is Tensor and t.is_cpu and t.dtype in _NUMPY_DTYPES and not (t.requires_grad or t.is_neg())


def device_hash(t: Tensor) -> Tensor:
    """Return a position-sensitive 128-bit hash of a tensor's bytes, as two int64 values computed on its device.

    Each 64-bit word is mixed with its index and the results are summed as integers, so the hash depends on neither the
    device nor the reduction order. It is not cryptographic: it detects faults, not tampering.
    """
    data = flat_bytes(t)
    if data.storage_offset() % 8:
        data = data.clone()  # align to a 64-bit word
    remainder = data.numel() % 8
    aligned = data.numel() - remainder
    tail = torch.nn.functional.pad(data[aligned:], (0, 8 - remainder), value=remainder)
    mix = torch.ops.outlast.mix_words.default
    return mix(data[:aligned].view(torch.int64)) + 3 * mix(tail.view(torch.int64))


def mix_eager(words: Tensor) -> Tensor:
    """Hash a vector of int64 words into two int64 values, in eager PyTorch instead of Triton."""
    first, second, third = MULTIPLIERS
    sums = words.new_zeros(2)
    for start in range(0, words.numel(), _CHUNK):
        x = words[start : start + _CHUNK]
        x = x ^ torch.arange(start + 1, start + 1 + x.numel(), device=x.device).mul_(third)
        x = (x ^ _shift_right(x, 30)).mul_(first)
        x = (x ^ _shift_right(x, 27)).mul_(second)
        x = x ^ _shift_right(x, 31)
        sums += torch.stack((x.sum(), (x ^ _shift_right(x, 29)).mul_(third).sum()))
    return sums


def _shift_right(x: Tensor, bits: int) -> Tensor:
    """Shift right logically, filling with zeros."""
    return (x >> bits).bitwise_and_((1 << (64 - bits)) - 1)


@torch.library.impl("outlast::mix_words", ("CPU", "CUDA"))
def _mix(words: Tensor) -> Tensor:
    kernels = triton_kernels() if words.is_cuda else None
    return kernels.mix(words, MULTIPLIERS) if kernels and words.numel() else mix_eager(words)


@torch.library.impl("outlast::mix_words", "Meta")
def _mix_meta(words: Tensor) -> Tensor:
    return words.new_empty(2)
