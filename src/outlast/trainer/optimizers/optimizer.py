"""The built-in trainer's optimizer, learning rate schedule and gradient clipping."""

import math
from typing import Any

import torch
from torch import Tensor, nn

from outlast.core.parallel.shards import blocks
from outlast.errors import ConfigError
from outlast.trainer.config import Config, LRScheduler, Optimizer
from outlast.trainer.optimizers.muon import MuonAdamW


def build_optimizer(model: nn.Module, config: Optimizer) -> torch.optim.Optimizer:
    """Build the configured optimizer over all trainable parameters.

    Norm weights, biases and other vectors get no weight decay; embeddings get it if `decay_embeddings` is set. Muon
    updates the matrices in the model's blocks, and AdamW the rest, including the embedding and the output head.

    Raises:
        ConfigError: Muon is configured, but the model has no matrix for it.
    """
    embeddings = {id(m.weight) for m in model.modules() if isinstance(m, nn.Embedding)}
    hidden = {id(p) for block in blocks(model) for p in block.parameters() if p.dim() == 2} - embeddings
    matrices = []
    decayed = []
    others = []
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


def clip_(flat: Tensor, norm: float, max_norm: float) -> None:
    """Scale a flat gradient in place so that its L2 norm is at most `max_norm`. Zero disables clipping."""
    scale = max_norm / (norm + 1e-6)
    # `clip_grad_norm_` also shrinks a norm up to 1e-6 below the limit, which matters only for tiny limits.
    if max_norm and (norm > max_norm or (max_norm < 1e-3 and scale < 1)):
        flat.mul_(scale)
