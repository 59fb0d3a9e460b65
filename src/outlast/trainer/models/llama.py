"""The Llama 3 family of decoder-only transformers (Dubey et al. 2024, https://arxiv.org/abs/2407.21783).

RMSNorm before each half of a block, rotary positions, grouped-query attention, SwiGLU, no biases. Names of
modules and parameters, and the pairing of rotary dimensions, are those of Meta's published weights.
"""

import dataclasses
import hashlib
import math
from collections.abc import Callable
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from outlast.core.parallel.shards import from_local_like, local_row_range
from outlast.trainer.models.block_attention import Block, attend_in_blocks, query_blocks
from outlast.trainer.models.chunked_loss import chunked_cross_entropy

IGNORE = -100
"""The target value that is excluded from the loss."""
Mask = Tensor | list[Block] | None
"""An attention mask: the result of `document_mask` or `query_blocks`, or None for plain causal attention."""


@dataclasses.dataclass(frozen=True)
class LlamaArgs:
    """Hyperparameters of a Llama model."""

    dim: int
    """Width of the residual stream."""
    n_layers: int
    """Number of transformer blocks."""
    n_heads: int
    """Number of query heads, each `dim / n_heads` wide."""
    n_kv_heads: int
    """Number of key/value heads; each serves `n_heads / n_kv_heads` query heads."""
    ffn_dim: int
    """Hidden size of the SwiGLU feed-forward."""
    vocab_size: int = 128256
    """Number of embedding rows and of logits per position."""
    seq_len: int = 8192
    """Maximum sequence length, which sizes the rotary table. No weight depends on it."""
    tie_embeddings: bool = False
    """Whether the output head shares its weight with the embedding."""
    rope_theta: float = 500000.0
    """Base of the rotary wavelengths."""
    rope_factor: float = 1.0
    """RoPE scaling factor of Llama 3.1 and later, for wavelengths that are long relative to 8192; 1 disables it."""
    norm_eps: float = 1e-5
    """Epsilon of RMSNorm."""

    @property
    def head_dim(self) -> int:
        """Dimension of an attention head."""
        return self.dim // self.n_heads


FLAVORS: dict[str, LlamaArgs] = {
    "demo": LlamaArgs(dim=128, n_layers=4, n_heads=4, n_kv_heads=4, ffn_dim=384, vocab_size=320),
    "debug": LlamaArgs(dim=256, n_layers=6, n_heads=16, n_kv_heads=16, ffn_dim=768, vocab_size=2048),
    "100M": LlamaArgs(768, n_layers=12, n_heads=12, n_kv_heads=4, ffn_dim=2048, vocab_size=32768, tie_embeddings=True),
    "1B": LlamaArgs(
        dim=2048, n_layers=16, n_heads=32, n_kv_heads=8, ffn_dim=8192, tie_embeddings=True, rope_factor=32.0
    ),
    "8B": LlamaArgs(dim=4096, n_layers=32, n_heads=32, n_kv_heads=8, ffn_dim=14336),
    "70B": LlamaArgs(dim=8192, n_layers=80, n_heads=64, n_kv_heads=8, ffn_dim=28672),
    "405B": LlamaArgs(dim=16384, n_layers=126, n_heads=128, n_kv_heads=8, ffn_dim=53248, rope_factor=8.0),
}
"""Named model sizes. 8B and 70B are Llama 3, 405B is Llama 3.1, 1B is Llama 3.2; the rest are specific to outlast."""


# --- Rotary positions ------------------------------------------------------------------------------


def rope_table(args: LlamaArgs) -> Tensor:
    """Compute the cosines and sines of the rotary embedding (Su et al. 2021, https://arxiv.org/abs/2104.09864).

    Pair i of a head rotates by `theta ** (-2i / head_dim)` radians per position. With Llama 3.1 scaling, wavelengths
    longer than 8192 positions are multiplied by `rope_factor`, those shorter than a quarter of that are unchanged, and
    those in between are interpolated.

    Returns:
        fp32 [seq_len, head_dim / 2, 2], computed in fp64 to preserve precision at large positions.
    """
    rate = args.rope_theta ** -(torch.arange(0, args.head_dim, 2, dtype=torch.float64) / args.head_dim)
    turns = 8192 * rate / (2 * math.pi)  # Rotations over Llama 3's original context of 8192 positions.
    kept = ((turns - 1) / (4 - 1)).clamp(0, 1)
    rate = kept * rate + (1 - kept) * rate / args.rope_factor
    angle = torch.outer(torch.arange(args.seq_len, dtype=torch.float64), rate)
    return torch.stack((angle.cos(), angle.sin()), -1).float()


def apply_rope(x: Tensor, table: Tensor) -> Tensor:
    """Apply the rotary embedding, rotating each pair of adjacent elements by its position's angle.

    Pairs are (0, 1), (2, 3), … as in Meta's weights. Hugging Face pairs i with i + head_dim / 2, so a head's rows in
    its `q_proj` and `k_proj` are in the order 0, 2, 4, …, 1, 3, 5, … Complex multiplication is the fastest form on CPU:
    one pass over the projection's output in its existing layout.

    Args:
        x: [B, T, heads, head_dim].
        table: The first T rows of `rope_table`.

    Returns:
        A tensor with the shape and dtype of `x`.
    """
    if torch.compiler.is_compiling():  # torch.compile doesn't support complex numbers.
        a, b = _upcast(x).unflatten(-1, (-1, 2)).unbind(-1)
        cos, sin = table.unsqueeze(1).unbind(-1)
        return torch.stack((a * cos - b * sin, a * sin + b * cos), -1).flatten(-2).to(x.dtype)
    pairs = torch.view_as_complex(_upcast(x).unflatten(-1, (-1, 2)))
    rotated = pairs * torch.view_as_complex(table).unsqueeze(1)
    return torch.view_as_real(rotated).flatten(-2).to(x.dtype)


def _upcast(x: Tensor) -> Tensor:
    """Upcast half-precision tensors to float32."""
    return x.float() if x.dtype in (torch.bfloat16, torch.float16) else x


def document_mask(documents: Tensor) -> Tensor:
    """Return a causal attention mask that confines each position to its document.

    Positions needn't restart in each document, because rotary embeddings encode only relative distances.

    Args:
        documents: int64 [B, T], each position's document index.

    Returns:
        bool [B, 1, T, T], true where the query (third dimension) attends to the key (last dimension).
    """
    return (documents.unsqueeze(-1) == documents.unsqueeze(-2)).tril().unsqueeze(1)


def repeat_kv(kv: Tensor, heads: int) -> Tensor:
    """Repeat keys or values for every query head: [B, kv_heads, T, head_dim] to [B, heads, T, head_dim].

    The fast GPU kernel that accepts a mask or float32 doesn't support grouped-query attention, and the kernel that does
    materializes all attention scores.
    """
    return kv.unsqueeze(2).expand(-1, -1, heads // kv.shape[1], -1, -1).flatten(1, 2)


# --- Modules ---------------------------------------------------------------------------------------
# They skip initialization: filling a tensor on the meta device imports 800 modules, which takes a second.


class Linear(nn.Linear):
    """A linear layer without bias whose weight stays uninitialized until `Llama.init_weights` is called."""

    def __init__(self, in_features: int, out_features: int) -> None:
        super().__init__(in_features, out_features, bias=False)

    def reset_parameters(self) -> None:
        """Skip the default initialization."""


class Embedding(nn.Embedding):
    """An embedding whose weight stays uninitialized until `Llama.init_weights` is called."""

    def reset_parameters(self) -> None:
        """Skip the default initialization."""


class RMSNorm(nn.Module):
    """Root mean square normalization (Zhang and Sennrich 2019, https://arxiv.org/abs/1910.07467).

    Computed explicitly in at least fp32. On CPU, `F.rms_norm` is equally fast, except when the input and weight differ
    in dtype.
    """

    def __init__(self, dim: int, eps: float) -> None:
        super().__init__()
        self.eps = eps
        self.weight = nn.Parameter(torch.empty(dim))

    def forward(self, x: Tensor) -> Tensor:
        """Normalize `x`, [..., dim], over its last dimension."""
        upcast = _upcast(x)
        normed = upcast * torch.rsqrt(upcast.square().mean(-1, keepdim=True) + self.eps)
        return (normed * self.weight).to(x.dtype)


class Attention(nn.Module):
    """Causal grouped-query attention (Ainslie et al. 2023, https://arxiv.org/abs/2305.13245)."""

    def __init__(self, args: LlamaArgs) -> None:
        super().__init__()
        self.head_dim = args.head_dim
        self.grouped = args.n_kv_heads != args.n_heads
        self.wq = Linear(args.dim, args.n_heads * args.head_dim)
        self.wk = Linear(args.dim, args.n_kv_heads * args.head_dim)
        self.wv = Linear(args.dim, args.n_kv_heads * args.head_dim)
        self.wo = Linear(args.n_heads * args.head_dim, args.dim)

    def forward(self, x: Tensor, table: Tensor, mask: Mask = None) -> Tensor:
        """Apply self-attention to `x`, [B, T, dim]. `table` holds the rotary embedding's cosines and sines."""
        q, k, v = (w(x).unflatten(-1, (-1, self.head_dim)) for w in (self.wq, self.wk, self.wv))
        q = apply_rope(q, table)
        k = apply_rope(k, table)
        if isinstance(mask, list):
            return self.wo(attend_in_blocks(q, k, v, mask).flatten(-2))
        # No copies: the kernel accepts any strides and writes its result in [B, T, heads, head_dim] order.
        q, k, v = (x.transpose(1, 2) for x in (q, k, v))
        grouped = self.grouped
        if grouped and not x.is_cpu and (mask is not None or q.dtype == torch.float32):
            k = repeat_kv(k, q.shape[1])
            v = repeat_kv(v, q.shape[1])
            grouped = False
        out = F.scaled_dot_product_attention(q, k, v, attn_mask=mask, is_causal=mask is None, enable_gqa=grouped)
        return self.wo(out.transpose(1, 2).flatten(-2))


class FeedForward(nn.Module):
    """The SwiGLU feed-forward network (Shazeer 2020, https://arxiv.org/abs/2002.05202)."""

    def __init__(self, args: LlamaArgs) -> None:
        super().__init__()
        self.w1 = Linear(args.dim, args.ffn_dim)
        self.w2 = Linear(args.ffn_dim, args.dim)
        self.w3 = Linear(args.dim, args.ffn_dim)

    def forward(self, x: Tensor) -> Tensor:
        """Apply the feed-forward network to `x`, [B, T, dim]."""
        return self.w2(F.silu(self.w1(x)) * self.w3(x))


class TransformerBlock(nn.Module):
    """A transformer block: attention, then a feed-forward network, each added to the residual stream."""

    def __init__(self, args: LlamaArgs) -> None:
        super().__init__()
        self.attention_norm = RMSNorm(args.dim, args.norm_eps)
        self.attention = Attention(args)
        self.ffn_norm = RMSNorm(args.dim, args.norm_eps)
        self.feed_forward = FeedForward(args)

    def forward(self, x: Tensor, table: Tensor, mask: Mask = None) -> Tensor:
        """Apply the transformer block to `x`, [B, T, dim]. `table` holds the rotary embedding's cosines and sines."""
        x = x + self.attention(self.attention_norm(x), table, mask)
        return x + self.feed_forward(self.ffn_norm(x))


class Llama(nn.Module):
    """A Llama 3 language model.

    Construct it under `torch.device("meta")`, then call `init_weights`. Until then, the weights are uninitialized.
    """

    rope: Tensor

    def __init__(self, args: LlamaArgs) -> None:
        super().__init__()
        self.args = args
        self.start: Callable[[str, int, int], Tensor] | None = None
        """Loads pretrained weights: `start(name, lo, hi)` returns a parameter's rows. If None, weights are random."""
        self.facts: dict[str, str] = {}
        """Hashes that identify the pretrained weights. They must match on resume, like the config's settings."""
        self.block_attention = False
        """Whether attention is computed in blocks on CPUs, skipping masked positions (`model.block_attention`)."""
        self.attention_width = args.n_layers * args.n_heads * args.head_dim
        """Total width of all attention heads in all layers; see `flops_per_token`."""
        self.tok_embeddings = Embedding(args.vocab_size, args.dim)
        self.layers = nn.ModuleList(TransformerBlock(args) for _ in range(args.n_layers))
        self.norm = RMSNorm(args.dim, args.norm_eps)
        self.output = Linear(args.dim, args.vocab_size)
        self.register_buffer("rope", torch.empty(args.seq_len, args.head_dim // 2, 2), persistent=False)
        self._tie()

    def _tie(self) -> None:
        if self.args.tie_embeddings:
            self.output.weight = self.tok_embeddings.weight

    def forward(self, tokens: Tensor, documents: Tensor | None = None, targets: Tensor | None = None) -> Tensor:
        """Return next-token logits, or the summed loss if `targets` is given.

        Args:
            tokens: int64 [B, T], with T at most `args.seq_len`.
            documents: int64 [B, T], each position's document index, to which attention is confined. None means one
                document per sequence.
            targets: int64 [B, T]; entries equal to `IGNORE` are excluded.

        Returns:
            Logits, [B, T, vocab_size], in fp32 or, under autocast, bf16. With `targets`, the summed fp32 loss, computed
            in chunks to save memory.
        """
        assert tokens.shape[1] <= self.args.seq_len, (tokens.shape, self.args.seq_len)
        table = self.rope[: tokens.shape[1]]
        if self.block_attention and tokens.is_cpu:
            mask = query_blocks(tokens.shape[1], documents)
        else:
            mask = None if documents is None else document_mask(documents)
        x = self.tok_embeddings(tokens)
        for layer in self.layers:
            x = layer(x, table, mask)
        x = self.norm(x)
        return self.output(x) if targets is None else chunked_cross_entropy(x, self.output.weight, targets, IGNORE)

    def start_blank(self) -> None:
        """Make `init_weights` fill in zeros, which is fast, when all weights are about to be overwritten."""
        self.start = lambda name, lo, hi: torch.zeros(()).expand(hi - lo, *self.get_parameter(name).shape[1:])

    def init_weights(self, seed: int, device: torch.device | str = "cpu") -> None:
        """Allocate the parameters (or this rank's shards) on a device, and fill in their initial values.

        The values come from the pretrained-weight loader `self.start` if it is set, and otherwise from the seed.

        This replaces the parameters, so call it before creating an optimizer. It avoids `to_empty`, which imports 500
        modules when called on meta tensors.
        """
        for name, p in list(self.named_parameters()):
            owner, _, leaf = name.rpartition(".")
            if self.start is None:
                value = distribute_like(initial_weight(name, p.shape, seed, self.args), p, torch.device(device))
            else:
                value = distribute_rows(partial(self.start, name), p, torch.device(device))
            setattr(self.get_submodule(owner), leaf, nn.Parameter(value))
        self._tie()
        self.rope = rope_table(self.args).to(device)


# --- Weights ---------------------------------------------------------------------------------------


def initial_weight(name: str, shape: torch.Size | tuple[int, ...], seed: int, args: LlamaArgs) -> Tensor:
    """Return the initial value of a parameter, as a pure function of its name, its shape and the seed.

    Each parameter has a separate generator, so the result doesn't depend on module order, device or sharding, and the
    global RNG is untouched. A rank that holds a shard takes its slice of this value.

    Matrices are normal with std 0.02, truncated at 3 std. The two projections into the residual stream of each block
    are scaled by 1 / sqrt(2 n_layers), so that the stream's variance doesn't grow with depth (Radford et al. 2019,
    "Language Models are Unsupervised Multitask Learners", section 2.3; std as in Meta's and torchtitan's Llama 3). Norm
    weights are 1.

    Args:
        name: The fully qualified name, such as "layers.3.attention.wq.weight".
        shape: The unsharded shape.
        seed: `training.seed`.
        args: The model's hyperparameters.

    Returns:
        The unsharded parameter, fp32, on the CPU.
    """
    if len(shape) == 1:
        return torch.ones(shape, device="cpu")
    std = 0.02
    if name.endswith(("attention.wo.weight", "feed_forward.w2.weight")):
        std /= math.sqrt(2 * args.n_layers)
    key = hashlib.sha256(f"{seed} {name}".encode()).digest()
    # The CPU generator uses 32 bits of the seed.
    generator = torch.Generator("cpu").manual_seed(int.from_bytes(key[:4]))
    weight = torch.empty(shape, device="cpu")
    return nn.init.trunc_normal_(weight, std=std, a=-3 * std, b=3 * std, generator=generator)


def distribute_like(value: Tensor, param: Tensor, device: torch.device) -> Tensor:
    """Return `value` on `device`, sharded like `param`. Every rank must pass the same full tensor.

    No communication takes place.
    """
    if not isinstance(param, DTensor):
        return value.to(device)
    return distribute_tensor(value.to(device), param.device_mesh, param.placements, src_data_rank=None)


def distribute_rows(rows: Callable[[int, int], Tensor], param: Tensor, device: torch.device) -> Tensor:
    """Build a tensor that is sharded like `param`, where each rank computes only its own rows.

    Args:
        rows: Returns the rows between a start and an end index.
        param: The parameter whose sharding to match.
        device: The device of the result.
    """
    part = rows(*local_row_range(param)).to(device)
    return from_local_like(part.clone(), param)  # clone: a view would keep its entire storage alive
