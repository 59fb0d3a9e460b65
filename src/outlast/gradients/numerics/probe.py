"""A fingerprint of a host's floating-point behavior: the gradients of a two-layer transformer.

The computation is that of the built-in Llama, written as plain functions so that a custom loop imports no model.
Groups compare the result, so changing it makes them reject those of earlier versions.
"""

import hashlib

import torch
import torch.nn.functional as F
import xxhash
from torch import Tensor

from outlast.gradients.numerics.tensor_hash import tensor_bytes

_VOCAB, _SEQ_LEN, _DIM, _FFN_DIM, _HEAD_DIM, _KV_DIM = 512, 64, 64, 192, 16, 32


def numerics_probe(device: torch.device, bf16: bool) -> str:
    """Return a hash that shows whether two hosts' floating-point arithmetic is bitwise identical.

    It hashes the gradients of a small fixed model on a fixed batch.

    Args:
        device: The training device.
        bf16: Whether matrix products run in bfloat16.
    """
    weights = list[Tensor]()

    def matrix(name: str, rows: int, columns: int, std: float = 0.02) -> Tensor:
        seed = int.from_bytes(hashlib.sha256(f"1 {name}.weight".encode()).digest()[:4])
        weight, generator = torch.empty(rows, columns, device="cpu"), torch.Generator("cpu").manual_seed(seed)
        torch.nn.init.trunc_normal_(weight, std=std, a=-3 * std, b=3 * std, generator=generator)
        weights.append(weight.to(device).requires_grad_())
        return weights[-1]

    def linear(x: Tensor, name: str, width: int, std: float = 0.02) -> Tensor:
        return F.linear(x, matrix(name, width, x.shape[-1], std))

    def norm(x: Tensor) -> Tensor:
        weights.append(torch.ones(_DIM, device=device, requires_grad=True))
        wide = _upcast(x)
        return (wide * torch.rsqrt(wide.square().mean(-1, keepdim=True) + 1e-5) * weights[-1]).to(x.dtype)

    batch = (torch.arange(4 * (_SEQ_LEN + 1), device=device) * 7919 % _VOCAB).view(4, -1)
    with torch.autocast(device.type, torch.bfloat16, enabled=bf16):
        x = F.embedding(batch[:, :-1], matrix("tok_embeddings", _VOCAB, _DIM))
        for layer in ("layers.0", "layers.1"):
            h = norm(x)
            q = linear(h, f"{layer}.attention.wq", _DIM)
            k = linear(h, f"{layer}.attention.wk", _KV_DIM)
            v = linear(h, f"{layer}.attention.wv", _KV_DIM)
            x = x + linear(_attend(q, k, v), f"{layer}.attention.wo", _DIM, std=0.01)
            h = norm(x)
            w1 = matrix(f"{layer}.feed_forward.w1", _FFN_DIM, _DIM)
            w2 = matrix(f"{layer}.feed_forward.w2", _DIM, _FFN_DIM, std=0.01)
            w3 = matrix(f"{layer}.feed_forward.w3", _FFN_DIM, _DIM)
            x = x + F.linear(F.silu(F.linear(h, w1)) * F.linear(h, w3), w2)
        logits = linear(norm(x), "output", _VOCAB)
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
