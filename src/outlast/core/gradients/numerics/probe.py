"""Fingerprints of a group's floating-point behavior: the gradients of a two-layer transformer, and an all-reduce.

The transformer is the built-in Llama, written as plain functions so that a custom loop imports no model.
Groups compare the results, so changing them makes groups reject those of earlier versions.
"""

import torch
import torch.distributed as dist
import torch.nn.functional as F
import xxhash
from torch import Tensor

from outlast.core.gradients.numerics.tensor_hash import tensor_bytes

_VOCAB = 512
_SEQ_LEN = 64
_DIM = 64
_FFN_DIM = 192
_HEAD_DIM = 16
_KV_DIM = 32
_ALL_REDUCE_ELEMENTS = 1 << 22
"""Large enough for NCCL to divide it among all of its channels, as it does a gradient."""


def probe_values(*shape: int) -> Tensor:
    """Return fixed float32 values between -1/32 and 1/32 on the CPU, which depend only on the shape.

    They are drawn as integers. The kernels of continuous distributions round differently on each type of CPU.
    """
    integers = torch.randint(-(1 << 23), 1 << 23, shape, generator=torch.Generator("cpu").manual_seed(1), device="cpu")
    return integers.float() * 2.0**-28


def all_reduce_probe(device: torch.device) -> str:
    """Return a hash that shows in which order the group's ranks add floats. All ranks call this together.

    NCCL derives its rings and channels from the links between the GPUs, so equal GPUs may add in different orders.
    """
    values = probe_values(_ALL_REDUCE_ELEMENTS).roll(dist.get_rank()).to(device) / 3  # so that each sum is rounded
    dist.all_reduce(values)
    return xxhash.xxh3_64_hexdigest(tensor_bytes(values))


def numerics_probe(device: torch.device, bf16: bool) -> str:
    """Return a hash that shows whether two hosts' floating-point arithmetic is bitwise identical.

    It hashes the gradients of a small fixed model on a fixed batch.

    Args:
        device: The training device.
        bf16: Whether matrix products run in bfloat16.
    """
    weights = list[Tensor]()

    def matrix(rows: int, columns: int) -> Tensor:
        weights.append(probe_values(rows, columns).to(device, torch.get_default_dtype()).requires_grad_())
        return weights[-1]

    def linear(x: Tensor, width: int) -> Tensor:
        return F.linear(x, matrix(width, x.shape[-1]))

    def norm(x: Tensor) -> Tensor:
        weights.append(torch.ones(_DIM, device=device, requires_grad=True))
        wide = _upcast(x)
        return (wide * torch.rsqrt(wide.square().mean(-1, keepdim=True) + 1e-5) * weights[-1]).to(x.dtype)

    batch = (torch.arange(4 * (_SEQ_LEN + 1), device=device) * 7919 % _VOCAB).view(4, -1)
    with torch.autocast(device.type, torch.bfloat16, enabled=bf16):
        x = F.embedding(batch[:, :-1], matrix(_VOCAB, _DIM))
        for _ in range(2):
            h = norm(x)
            q = linear(h, _DIM)
            k = linear(h, _KV_DIM)
            v = linear(h, _KV_DIM)
            x = x + linear(_attend(q, k, v), _DIM)
            h = norm(x)
            w1 = matrix(_FFN_DIM, _DIM)
            w2 = matrix(_DIM, _FFN_DIM)
            w3 = matrix(_FFN_DIM, _DIM)
            x = x + F.linear(F.silu(F.linear(h, w1)) * F.linear(h, w3), w2)
        logits = linear(norm(x), _VOCAB)
    loss = F.cross_entropy(logits.flatten(0, 1).float(), batch[:, 1:].flatten(), reduction="sum")
    return xxhash.xxh3_64_hexdigest(b"".join(map(tensor_bytes, torch.autograd.grad(loss, weights))))


def _attend(*projections: Tensor) -> Tensor:
    """Apply causal grouped-query attention with rotary positions to queries, keys and values, each [B, T, width]."""
    q, k, v = (x.unflatten(-1, (-1, _HEAD_DIM)) for x in projections)
    q, k, v = (x.transpose(1, 2) for x in (_rotate(q), _rotate(k), v))
    is_grouped = q.is_cpu or q.dtype != torch.float32  # the fast GPU kernel for float32 needs equal numbers of heads
    if not is_grouped:
        k, v = (x.unsqueeze(2).expand(-1, -1, _DIM // _KV_DIM, -1, -1).flatten(1, 2) for x in (k, v))
    return F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=is_grouped).transpose(1, 2).flatten(-2)


def _rotate(x: Tensor) -> Tensor:
    """Apply the rotary embedding to `x`, [B, T, heads, head_dim]."""
    rate = 500000.0 ** -(torch.arange(0, _HEAD_DIM, 2, dtype=torch.float64, device="cpu") / _HEAD_DIM)
    angle = torch.outer(torch.arange(_SEQ_LEN, dtype=torch.float64, device="cpu"), rate)
    table = torch.view_as_complex(torch.stack((angle.cos(), angle.sin()), -1).float().to(x.device))
    pairs = torch.view_as_complex(_upcast(x).unflatten(-1, (-1, 2)))
    return torch.view_as_real(pairs * table.unsqueeze(1)).flatten(-2).to(x.dtype)


def _upcast(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))
