"""Blockwise causal attention for CPUs that skips most masked positions.

PyTorch's CPU kernel skips future keys only in blocks of 512, and skips none when it is given a mask. This module calls
it once per block of queries, with only the range of keys that the block attends to. The result is mathematically equal
but not bitwise identical, because the summation order differs, so runs opt in with `model.block_attention`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

_MIN_QUERIES = 64
"""Minimum number of queries per attention block. Below it, the call overhead outweighs the skipped work."""
_MAX_BLOCKS = 8
"""Maximum number of attention blocks, which limits memory: backward holds all their key gradients at once."""
_MAX_CAUSAL = 1024
"""Sequence length above which PyTorch's own causal kernel is used for single-document sequences."""


@dataclass(frozen=True)
class Block:
    """A block of consecutive queries and the keys that they attend to.

    Attributes:
        keys: The positions from the first key that any query attends to, up to the last query.
        mask: fp32 [B or 1, 1, queries, keys]; 0 where a query attends to a key, otherwise -inf.
    """

    keys: slice
    mask: Tensor


def query_blocks(length: int, documents: Tensor | None) -> list[Block] | None:
    """Split the queries into blocks shared by all layers, or return None if plain causal attention is faster.

    Args:
        length: The sequence length T.
        documents: int64 [B, T], each position's document index, to which attention is confined. None means one document
            per sequence.
    """
    if documents is None and length > _MAX_CAUSAL:
        return None
    documents = torch.zeros(1, length, dtype=torch.int64) if documents is None else documents
    size = _MIN_QUERIES * -(-length // (_MIN_QUERIES * _MAX_BLOCKS))
    blocks = list[Block]()
    for lo in range(0, length, size):
        hi = min(lo + size, length)
        visible = (documents[:, lo:hi, None] == documents[:, None, :hi]).tril_(lo)
        first = int(visible.flatten(0, 1).view(torch.uint8).amax(0).argmax())
        blocks.append(Block(slice(first, hi), torch.where(visible[:, None, :, first:], 0.0, -torch.inf)))
    return blocks


def attend_in_blocks(q: Tensor, k: Tensor, v: Tensor, blocks: Sequence[Block]) -> Tensor:
    """Compute scaled dot-product attention block by block.

    Args:
        q: [B, T, heads, head_dim].
        k: [B, T, kv_heads, head_dim].
        v: Same shape as `k`.
        blocks: The result of `query_blocks`.

    Returns:
        A tensor with the same shape as `q`.
    """
    spans = [block.keys for block in blocks]
    out = list[Tensor]()
    queries = q.split([block.mask.shape[2] for block in blocks], 1)
    for block, *parts in zip(
        blocks, queries, _OverlappingSlices.apply(k, spans), _OverlappingSlices.apply(v, spans), strict=True
    ):
        q, k, v = (part.transpose(1, 2) for part in parts)
        out.append(F.scaled_dot_product_attention(q, k, v, block.mask.to(q.dtype), enable_gqa=True).transpose(1, 2))
    return torch.cat(out, 1)


class _OverlappingSlices(torch.autograd.Function):
    """Takes overlapping slices of a tensor along dimension 1, and sums their gradients in one buffer.

    Native slicing would allocate a full-size gradient for each slice.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, spans: Sequence[slice]) -> tuple[Tensor, ...]:
        ctx.shape = x.shape
        ctx.spans = spans
        return tuple(x[:, span] for span in spans)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        total = grads[0].new_zeros(ctx.shape, dtype=torch.promote_types(grads[0].dtype, torch.float32))
        for span, grad in zip(ctx.spans, grads, strict=True):
            total[:, span].add_(grad)
        return total, None
