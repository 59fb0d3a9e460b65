"""The built-in trainer's optimizer, learning rate schedule and gradient clipping."""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from outlast.config import Config, LRScheduler, Optimizer
from outlast.errors import ConfigError
from outlast.gradients.muon import MuonAdamW
from outlast.gradients.numerics.flat_gradients import SMALL
from outlast.parallel import Ranks
from outlast.parallel.parallelize import blocks, local, local_row_range


def build_optimizer(model: nn.Module, config: Optimizer) -> torch.optim.Optimizer:
    """Build the configured optimizer over all trainable parameters.

    Norm weights, biases and other vectors get no weight decay; embeddings get it if `decay_embeddings` is set. Muon
    updates the matrices in the model's blocks, and AdamW the rest, including the embedding and the output head.

    Raises:
        ConfigError: Muon is configured, but the model has no matrix for it.
    """
    embeddings = {id(m.weight) for m in model.modules() if isinstance(m, nn.Embedding)}
    hidden = {id(p) for block in blocks(model) for p in block.parameters() if p.dim() == 2} - embeddings
    matrices, decayed, others = [], [], []
    for p in model.parameters():
        if not p.requires_grad:
            continue
        decays = p.dim() > 1 and (config.decay_embeddings or id(p) not in embeddings)
        muon = config.name == "Muon" and id(p) in hidden
        (matrices if muon else decayed if decays else others).append(p)
    common: dict[str, Any] = {
        "lr": config.lr,
        "betas": (config.beta1, config.beta2),
        "eps": config.eps,
        "weight_decay": config.weight_decay,
        "fused": True,
    }
    groups: list[dict[str, Any]] = [{"params": decayed}, {"params": others, "weight_decay": 0.0}]
    if config.name == "AdamW":
        return torch.optim.AdamW([g for g in groups if g["params"]], **common)
    if not matrices:
        raise ConfigError(
            'optimizer.name = "Muon" applies to the weight matrices of layers in an nn.ModuleList, but '
            f'{type(model).__name__} has no matrix in an nn.ModuleList: use "AdamW"'
        )
    groups = [g | {"momentum": None} for g in groups if g["params"]]
    muons = {"params": matrices, "momentum": config.momentum, "lr_factor": config.muon_lr_factor}
    return MuonAdamW([muons, *groups], **common)


def init_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Create a built-in optimizer's state ahead of its first step, so that it has the same tensors at every step.

    A step with zero gradients and a zero learning rate leaves AdamW's and Muon's state at zero, except for the step
    count. That doesn't hold for other optimizers.
    """
    rates = [group["lr"] for group in optimizer.param_groups]
    for group in optimizer.param_groups:
        group["lr"] = 0.0
        for p in group["params"]:
            p.grad = torch.zeros_like(p)
    optimizer.step()
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = rate
        for p in group["params"]:
            p.grad = None
            if "step" in optimizer.state[p]:
                optimizer.state[p]["step"].zero_()


def set_lr(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Set each parameter group's learning rate to `lr` times the group's `lr_factor`, if it has one."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get("lr_factor", 1.0)


def lr_factor(step: int, steps: int, config: LRScheduler) -> float:
    """Return the fraction of the peak learning rate at a step, counted from 1.

    The rate warms up linearly over `warmup_steps`, stays at its peak, and decays over the last `decay_ratio` of all
    steps to reach `min_lr_factor` at the last one.
    """
    warmup = config.warmup_steps
    if step <= warmup:
        return step / warmup
    start = max(warmup, steps - round(config.decay_ratio * steps))
    if config.decay_type == "constant" or step <= start:
        return 1.0
    progress = (step - start) / (steps - start)
    decay = {
        "linear": 1 - progress,
        "cosine": 0.5 * (1 + math.cos(math.pi * progress)),
        "sqrt": 1 - math.sqrt(progress),
    }
    return config.min_lr_factor + (1 - config.min_lr_factor) * decay[config.decay_type]


def learning_rate(step: int, config: Config) -> float:
    """Return the learning rate at a step, counted from 1."""
    return config.optimizer.lr * lr_factor(step, config.training.steps, config.lr_scheduler)


_ROW = 4096


def sum_of_squares(flat: Tensor) -> float:
    """Return the sum of squares of a flat float32 tensor, bitwise identical for any number of threads.

    A plain reduction splits the elements among threads, so its rounding depends on their number. Here each fixed-length
    row is summed by one thread, and the few row sums are added in float64.
    """
    aligned = flat.numel() // _ROW * _ROW
    rows = [flat[:aligned].view(-1, _ROW), *([flat[aligned:].view(1, -1)] if aligned < flat.numel() else [])]
    for dtype in (None, torch.float64):
        norms = [torch.linalg.vector_norm(part, dim=1, dtype=dtype).double() for part in rows]
        total = _fsum(torch.cat(norms).square())
        if _SMALLEST_SQUARE < total < math.inf:
            break
    return total


_SMALLEST_SQUARE = 1e-26
"""A sum of float32 squares below this may have lost terms to underflow."""


_FSUM_BLOCK = 1 << 16
_HALF_BITS = 26


def _fsum(values: Tensor) -> float:
    """Return the correctly rounded sum of non-negative float64 values, as `math.fsum` does, but vectorized.

    Each value is split into two halves of its significand. Halves with the same exponent add up without rounding.
    """
    terms = list[float]()
    for block in values.cpu().split(_FSUM_BLOCK):
        bits = block.numpy().view(np.int64)
        if len(bits) < 256 or not np.isfinite(block.numpy()).all():
            terms += block.tolist()
            continue
        exponents, high = bits >> 52 & 0x7FF, (bits >> _HALF_BITS << _HALF_BITS).view(np.float64)
        for half in (high, block.numpy() - high):
            sums = np.bincount(exponents, half)
            terms += sums[sums != 0].tolist()
    try:
        return math.fsum(terms)
    except OverflowError:
        return math.inf


def norm_by_rows(grads: Sequence[Tensor], ranks: Ranks) -> float:
    """Return the global L2 norm of gradients. It doesn't depend on their sharding, since no row spans two ranks.

    With a user's mesh it covers all pipeline stages, and its rounding depends on the mesh.
    """
    if layout := ranks.layout:
        own = norm_by_rows([local(g.detach()) for g in grads if layout.is_primary(g)], Ranks(device=ranks.device))
        return math.hypot(*ranks.all(own))
    grads = _stack_small([g if g.layout is torch.strided else g.to_sparse_coo().coalesce().values() for g in grads])
    total = _sum_of_squared_rows(grads, ranks, torch.float32)
    if not _SMALLEST_SQUARE < total < math.inf:
        total = _sum_of_squared_rows(grads, ranks, torch.float64)
    return total**0.5


def _stack_small(grads: Sequence[Tensor]) -> list[Tensor]:
    """Concatenate the rows of small CPU tensors of one shape and dtype. The norm doesn't depend on the rows' order."""
    alike, others = defaultdict[Any, list[Tensor]](list), list[Tensor]()
    for g in grads:
        is_small = type(g) is Tensor and g.is_cpu and g.numel() <= SMALL
        (alike[g.shape, g.dtype] if is_small else others).append(g)
    stacked = [g[0] if len(g) == 1 else torch.cat(g) if shape else torch.stack(g) for (shape, _), g in alike.items()]
    return others + stacked


def _sum_of_squared_rows(grads: Sequence[Tensor], ranks: Ranks, min_dtype: torch.dtype) -> float:
    sizes = [g.shape[0] if g.dim() else 1 for g in grads]
    rows = torch.zeros(sum(sizes), dtype=torch.float64, device=local(grads[0]).device if grads else None)
    is_sharded = any(isinstance(g, DTensor) for g in grads)
    for g, into in zip(grads, rows.split(sizes), strict=True):
        if is_sharded and ranks.rank and not isinstance(g, DTensor):
            continue  # replicated, so only rank 0 counts it
        part, (lo, hi) = local(g.detach()), local_row_range(g) if g.dim() else (0, 1)
        part = torch.view_as_real(part.resolve_conj()) if part.is_complex() else part
        if part.numel():
            matrix = part.to(torch.promote_types(part.dtype, min_dtype)).contiguous().view(hi - lo, -1)
            into[lo:hi] = torch.linalg.vector_norm(matrix, dim=1) if matrix.is_cpu else folded_row_norms(matrix)
    rows = rows.cpu()  # a single device synchronization
    if is_sharded:
        ranks.sum_(rows)
    return _fsum(rows.square_())


def folded_row_norms(matrix: Tensor) -> Tensor:
    """Return the L2 norm of each row, by repeatedly adding one half of the squared columns to the other.

    A GPU's built-in reduction chooses its order from the number of rows and their address, so its result would depend
    on the number of ranks.
    """
    squares = matrix.to(torch.promote_types(matrix.dtype, torch.float32)).square()
    while (width := squares.shape[1]) > 1:
        squares[:, : width // 2].add_(squares[:, width - width // 2 :])
        squares = squares[:, : width - width // 2]
    return squares.sum(1).sqrt_()


def clip_(flat: Tensor, norm: float, max_norm: float) -> None:
    """Scale a flat gradient in place so that its L2 norm is at most `max_norm`. Zero disables clipping."""
    scale = max_norm / (norm + 1e-6)
    # `clip_grad_norm_` also shrinks a norm up to 1e-6 below the limit, which matters only for tiny limits.
    if max_norm and (norm > max_norm or (max_norm < 1e-3 and scale < 1)):
        flat.mul_(scale)
