"""Causal attention on CPUs that leaves out most of what its mask hides.

torch's kernel for CPUs passes over later keys only 512 at a time, and over none where it is given a mask. Here it gets
the queries block by block, each block with the span of keys that any of its queries sees. That is the same function
with another order of its sums, so other bits: a run chooses it with `model.block_attention`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

_MIN_QUERIES = 64
"""With smaller blocks the calls cost more than is left out."""
_MAX_BLOCKS = 8
"""The backward has the gradients of all blocks' keys at once."""
_MAX_CAUSAL = 1024
"""Of a longer sequence that is one document torch's kernel leaves out enough by itself, and needs no mask for it."""


@dataclass(frozen=True)
class Block:
    """Neighbouring queries, and what they see.

    Attributes:
        keys: positions from the first that one of them sees, to that of the last of them.
        mask: fp32 [B or 1, 1, queries, keys]: 0 where a query sees a key, else minus infinity.
    """

    keys: slice
    mask: Tensor


def query_blocks(length: int, documents: Tensor | None) -> list[Block] | None:
    """Cut sequences into blocks, once for all layers. None: plain causal attention is faster.

    Args:
        length: of the sequences, T.
        documents: int64 [B, T], the number of each position's document: it sees no other. None: all is one.
    """
    if documents is None and length > _MAX_CAUSAL:
        return None
    documents = torch.zeros(1, length, dtype=torch.int64) if documents is None else documents
    size, blocks = _MIN_QUERIES * -(-length // (_MIN_QUERIES * _MAX_BLOCKS)), list[Block]()
    for lo in range(0, length, size):
        hi = min(lo + size, length)
        sees = (documents[:, lo:hi, None] == documents[:, None, :hi]).tril_(lo)
        first = int(sees.flatten(0, 1).view(torch.uint8).amax(0).argmax())
        blocks.append(Block(slice(first, hi), torch.where(sees[:, None, :, first:], 0.0, -torch.inf)))
    return blocks


def attend_in_blocks(q: Tensor, k: Tensor, v: Tensor, blocks: Sequence[Block]) -> Tensor:
    """Scaled dot-product attention.

    Args:
        q: [B, T, heads, head_dim].
        k: [B, T, groups of heads, head_dim].
        v: like `k`.
        blocks: from `query_blocks`.

    Returns:
        Like `q`.
    """
    spans, out = [block.keys for block in blocks], list[Tensor]()
    queries = q.split([block.mask.shape[2] for block in blocks], 1)
    for block, *parts in zip(blocks, queries, _Spans.apply(k, spans), _Spans.apply(v, spans), strict=True):
        q, k, v = (part.transpose(1, 2) for part in parts)
        out.append(F.scaled_dot_product_attention(q, k, v, block.mask.to(q.dtype), enable_gqa=True).transpose(1, 2))
    return torch.cat(out, 1)


class _Spans(torch.autograd.Function):
    """Overlapping slices of the second dimension. Autograd's own would fill a whole tensor for each one's gradient."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, spans: Sequence[slice]) -> tuple[Tensor, ...]:
        ctx.shape, ctx.spans = x.shape, spans
        return tuple(x[:, span] for span in spans)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        total = grads[0].new_zeros(ctx.shape, dtype=torch.promote_types(grads[0].dtype, torch.float32))
        for span, grad in zip(ctx.spans, grads, strict=True):
            total[:, span].add_(grad)
        return total, None
