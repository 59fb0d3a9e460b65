"""Detection of model losses that transformers forgets to average over the accumulation steps.

`Trainer` passes `num_items_in_batch` to every model whose `forward` takes `**kwargs`, and assumes that the loss was
divided by it. Many heads, such as BERT's for classification, ignore it and return the mean of their microbatch. The
gradient and the logged loss are then `gradient_accumulation_steps` times too large. `--data-parallel` leaves them so.
With `average_tokens_across_devices`, the loss is also multiplied by the number of ranks, even without accumulation.
"""

from typing import Any

from torch import Tensor
from transformers import Trainer

from outlast.config.context.launch_context import launch_context
from outlast.frameworks.mixins import original_class
from outlast.frameworks.subclasses import is_user_class
from outlast.utils.batch_multiplier import batch_multiplier, multiplier_flag


class TracedCount(Tensor):
    """A tensor subclass for `num_items_in_batch` that reveals whether a loss was computed from that count."""


def is_correctable(trainer: Any, original: type) -> bool:
    """Return whether outlast may fix a loss that isn't averaged over gradient accumulation steps.

    It may only if transformers alone computes and scales the loss, because other code may rely on the present scale.

    Args:
        trainer: The trainer that was passed to `survive`.
        original: Its class before `survive`.
    """
    model = trainer.model.get_base_model() if hasattr(trainer.model, "get_base_model") else trainer.model
    methods = ("training_step", "compute_loss", "get_batch_samples")
    return (
        all(getattr(original, name) is getattr(Trainer, name) and name not in vars(trainer) for name in methods)
        and trainer.compute_loss_func is None
        and getattr(trainer, "loss_is_scaled_for_ga", None) is None
        and type(model).forward.__module__.startswith("transformers.")
    )


def multiplier_warning(trainer: Any) -> str:
    """Return a line that says how a multiplied batch scales a custom loss, which may be a mean, or an empty string."""
    owner = next((c for c in original_class(trainer).__mro__ if "compute_loss" in vars(c)), Trainer)
    is_summed = trainer.model_accepts_loss_kwargs and getattr(trainer, "loss_is_scaled_for_ga", None) is None
    if batch_multiplier() == 1 or not is_summed or not is_user_class(owner):
        return ""
    if count := launch_context.ddp_ranks:
        return f"notice: as under DDP, {owner.__name__}.compute_loss is summed on each of {count} ranks, then averaged"
    return (
        f"warning: with {multiplier_flag()}, transformers sums {owner.__name__}.compute_loss over "
        f"{trainer.args.gradient_accumulation_steps} microbatches, which is right if it divides by num_items_in_batch; "
        "if it returns a mean, set trainer.model_accepts_loss_kwargs = False"
    )


def summed_notice(trainer: Any, num_microbatches: int, num_ranks: int) -> str:
    """Return the line that says over what transformers sums a mean loss under DDP, or "" if it sums nothing.

    Args:
        trainer: The trainer that was passed to `survive`.
        num_microbatches: The number of batches in a full step, on all ranks together.
        num_ranks: The number of DDP's ranks.
    """
    counts = {
        "gradient accumulation steps": num_microbatches // num_ranks,
        "ranks": num_ranks if trainer.args.average_tokens_across_devices else 1,
    }
    if not (summed := " and ".join(f"{count} {noun}" for noun, count in counts.items() if count > 1)):
        return ""
    return (
        f"notice: {type(trainer.model).__name__} returns a mean loss, which transformers sums over {summed}, "
        "here as without outlast; trainer.model_accepts_loss_kwargs = False averages it"
    )


def averaged_notice(trainer: Any) -> str:
    """Return the line that says that outlast averages a mean loss which transformers would sum."""
    return (
        f"{type(trainer.model).__name__} returns a mean loss, which transformers would sum over "
        f"gradient_accumulation_steps={trainer.args.gradient_accumulation_steps} microbatches; outlast averages it, so "
        "loss and gradient are that many times smaller than without outlast"
    )
