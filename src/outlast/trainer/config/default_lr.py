"""The default learning rate for fine-tuning, and notes about the schedule. Imports no torch."""

import dataclasses
from pathlib import Path

from outlast.trainer.config.hub_ids import is_hub_id
from outlast.trainer.config.sections import Config, Model, Optimizer

FINE_TUNING_LR = 2e-5
"""Typical AdamW learning rate for full fine-tuning. The pretraining default would damage a trained model."""
LORA_LR = 2e-4
"""Typical learning rate for LoRA, whose optimum is about ten times that of full fine-tuning (Schulman et al. 2025,
"LoRA Without Regret", https://thinkingmachines.ai/blog/lora/)."""


def starts_from_weights(m: Model) -> bool:
    """Return whether a run starts from pretrained weights instead of a random initialization."""
    if m.name != "hf":
        return bool(m.weights)
    path = Path(m.path).expanduser()
    return is_hub_id(m.path) or (path.is_dir() and any(path.glob("*.safetensors")))


def with_default_lr[C: Config](c: C, earlier: float | None) -> C:
    """Return the config with a fine-tuning learning rate if the run starts from pretrained weights.

    Args:
        c: A config in which the user did not set `optimizer.lr`.
        earlier: The learning rate of the run being resumed, if any. It takes precedence.
    """
    if c.optimizer.lr != Optimizer.lr or not starts_from_weights(c.model):
        return c
    usual = LORA_LR if c.adapter.rank else FINE_TUNING_LR
    lr = usual if earlier is None else earlier
    return dataclasses.replace(c, optimizer=dataclasses.replace(c.optimizer, lr=lr))


def default_lr_note(c: Config) -> str:
    """Return a log note that the learning rate is the fine-tuning default, or "" if it is any other rate."""
    if c.adapter.rank:
        return "the default for LoRA; override it with optimizer.lr" if c.optimizer.lr == LORA_LR else ""
    low = c.optimizer.lr == FINE_TUNING_LR and starts_from_weights(c.model)
    return "the default for fine-tuning pretrained weights; override it with optimizer.lr" if low else ""


def warmup_warning(c: Config) -> str:
    """Return a warning if the warm-up outlasts the run, else an empty string."""
    warmup = c.lr_scheduler.warmup_steps
    steps = c.training.steps
    if warmup <= steps:
        return ""
    return (
        f"warning: lr_scheduler.warmup_steps = {warmup} exceeds training.steps = {steps}, so the learning rate reaches "
        f"only {steps / warmup:.0%} of optimizer.lr; shorten the warm-up"
    )
