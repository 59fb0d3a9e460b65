"""The exchange of the tensors that a float32 pseudo-gradient can't describe: buffers and float64 parameters.

Groups send their values instead of differences, in their own dtypes and without compression. So a mask may hold
infinities, and an integer may have any size. A group sends a buffer only if it has changed it.
"""

from collections.abc import Mapping, Sequence

import safetensors.torch
import torch
from torch import Tensor

from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.numerics.tensor_hash import tensor_from_bytes

CHUNK_BYTES = 1 << 23
"""The bytes that are exchanged at a time. Each transfer has a time limit."""

Values = Mapping[str, Tensor]
"""Tensors in host memory, by name."""


def serialize(values: Values) -> bytes:
    """Return the wire format of some tensors, which is that of safetensors. Without tensors, it is empty."""
    return safetensors.torch.save(dict(values)) if values else b""


def deserialize(data: bytes) -> dict[str, Tensor]:
    """Return the tensors from which `serialize` has made some bytes."""
    return safetensors.torch.load(data) if data else {}


def all_gather(data: bytes, sizes: Sequence[int], exchange: Exchange, device: torch.device) -> list[bytes]:
    """Return the first `sizes[r]` bytes of the data of each group `r`. Nothing is sent if all sizes are 0."""
    if not (longest := max(sizes)):
        return [b""] * exchange.size
    own = tensor_from_bytes(data[:longest].ljust(longest, b"\0")).to(device)
    gathered = [own if r == exchange.rank else torch.empty_like(own) for r in range(exchange.size)]
    for start in range(0, longest, CHUNK_BYTES):
        chunks = [each[start : start + CHUNK_BYTES] for each in gathered]
        exchange.swap([chunks[exchange.rank]] * exchange.size, chunks)()
    return [each[:size].cpu().numpy().tobytes() for each, size in zip(gathered, sizes, strict=True)]


def combine(sent: Sequence[bytes], weights: Sequence[int]) -> dict[str, Tensor]:
    """Return the shared value of each tensor that a group with a weight has sent, bitwise identical on any hardware.

    Floating-point tensors are averaged over the groups that have sent them. A mean of integers or booleans, such as
    indices, may be meaningless, so those come from the first of the groups with the largest weight.
    """
    by_name: dict[str, list[tuple[int, Tensor]]] = {}
    for data, weight in zip(sent, weights, strict=True):
        for name, value in deserialize(data if weight else b"").items():
            by_name.setdefault(name, []).append((weight, value))
    return {name: _shared_value(by_name[name]) for name in sorted(by_name)}


def _shared_value(sent: Sequence[tuple[int, Tensor]]) -> Tensor:
    _, heaviest = max(sent, key=lambda pair: pair[0])
    if not heaviest.is_floating_point():
        return heaviest
    reference = heaviest.double()
    total = torch.zeros_like(reference)
    is_equal = torch.ones_like(reference, dtype=torch.bool)
    for weight, value in sent:
        total += value.double() * weight
        is_equal &= value.double() == reference
    mean = total / total.new_tensor(sum(weight for weight, _ in sent))
    return reference.where(is_equal, mean).to(heaviest.dtype)  # the mean of equal values may round to another
