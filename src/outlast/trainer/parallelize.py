"""Parallelization of a `Trainer`'s model within a replica group: FSDP2, activation checkpointing and compilation.

Everything works block by block, even on the meta device; a block is a member of any `nn.ModuleList` of the model.
Activation checkpointing and compilation wrap a block's `forward`, so parameter names don't change.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import DirectReduceScatter
from outlast.core.parallel.shards import blocks, fsdp_modules, use_sum_reduction
from outlast.trainer.config import Config, Parallelism


def parallelize_model(model: nn.Module, config: Config, ranks: Ranks, sequential: bool = False) -> None:
    """Apply the configured activation checkpointing and compilation, and shard the model across the group, in place.

    The ranks' gradients are summed, not averaged: a microbatch's gradient is the sum over its sequences, regardless of
    which ranks computed them.

    Args:
        model: A model on the meta device, or with identical weights on every rank.
        config: The run's configuration.
        ranks: The ranks of this group. With one rank nothing is sharded.
        sequential: Whether the model's forward calls each block exactly once, and nothing else calls a block. If so, on
            CPUs the blocks that stay gathered share the root module's collectives, because each CPU collective blocks
            all ranks.
    """
    for block in blocks(model):
        if config.activation_checkpoint.mode != "none":
            block.forward = _with_checkpointing(block.forward, config.activation_checkpoint.mode)
        if config.compile.enable:
            block.forward = _compiled(block.forward, ranks.device)
    if ranks.size == 1:
        return
    policy = MixedPrecisionPolicy()
    if config.training.mixed_precision_param == "bfloat16":
        policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32, cast_forward_inputs=False)
    assert ranks.mesh is not None
    parts = blocks(model)
    sizes = [4 * sum(p.numel() for p in block.parameters()) for block in parts]
    in_root = _num_kept_gathered(sizes, config.parallelism) if sequential and ranks.device.type == "cpu" else 0
    num_separate = len(parts) - in_root
    for block, reshards in zip(
        parts[:num_separate], reshard_flags(sizes, config.parallelism)[:num_separate], strict=True
    ):
        fully_shard(block, mesh=ranks.mesh, reshard_after_forward=reshards, mp_policy=policy)
    fully_shard(model, mesh=ranks.mesh, reshard_after_forward=False, mp_policy=policy)
    use_sum_reduction(model, ranks, DirectReduceScatter())


def reshard_flags(num_bytes: Sequence[int], config: Parallelism) -> list[bool]:
    """Return `reshard_after_forward` for each block, given the blocks' sizes in bytes."""
    kept = max(1, _num_kept_gathered(num_bytes, config))
    return [config.reshard_after_forward and index < len(num_bytes) - kept for index in range(len(num_bytes))]


def _num_kept_gathered(num_bytes: Sequence[int], config: Parallelism) -> int:
    """Return how many of the model's last blocks fit into `parallelism.keep_gathered_mb` and stay unsharded."""
    return sum(total <= config.keep_gathered_mb << 20 for total in accumulate(reversed(num_bytes)))


def _compiled(forward: Callable[..., Any], device: torch.device) -> Callable[..., Any]:
    """Compile a forward function so that every group gets the same kernels, also after a restart.

    Shapes are static: otherwise a second shape would trigger a dynamic graph that then serves the first shape too. On a
    GPU, kernels aren't selected by timing, except in torch 2.9, which has no option for that.
    """
    is_deterministic = device.type == "cuda" and torch.__version__ >= "2.10"
    return torch.compile(forward, dynamic=False, options={"deterministic": True} if is_deterministic else None)


def finalize_shards(model: nn.Module) -> None:
    """Trigger FSDP2's lazy initialization once the weights are set, so that parameters keep their storage."""
    for module in fsdp_modules(model):
        module.unshard()
        module.reshard()


def _with_checkpointing(forward: Callable[..., Any], mode: str) -> Callable[..., Any]:
    """Wrap a forward function in activation checkpointing. The "selective" mode keeps matmul and attention outputs."""
    context = {"context_fn": partial(create_selective_checkpoint_contexts, _policy)} if mode == "selective" else {}
    return partial(checkpoint, forward, use_reentrant=False, **context)


def _policy(ctx: Any, op: Any, *args: Any, **kwargs: Any) -> CheckpointPolicy:
    return CheckpointPolicy.MUST_SAVE if op in _EXPENSIVE_OPS else CheckpointPolicy.PREFER_RECOMPUTE


_EXPENSIVE_OPS = {
    getattr(torch.ops.aten, name).default
    for name in (
        "mm",
        "addmm",
        "_scaled_dot_product_flash_attention",
        "_scaled_dot_product_efficient_attention",
        "_scaled_dot_product_cudnn_attention",
        "_scaled_dot_product_flash_attention_for_cpu",
    )
    if hasattr(torch.ops.aten, name)  # PyTorch may rename its private kernels; missing ones are simply recomputed
}
"""Operators whose outputs selective checkpointing keeps, because they account for most of a block's time."""
