"""The settings that mean something else for a `Trainer`'s loader under DDP than in one process."""

from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from outlast.errors import ConfigError
from outlast.utils.patching import assigned


def split_batches(trainer: Any, num_ranks: int, stack: ExitStack) -> None:
    """With accelerate's `split_batches`, divide the batch size among the ranks until `stack` is closed.

    Raises:
        ConfigError: It isn't a multiple of their number.
    """
    if num_ranks == 1 or not trainer.accelerator.split_batches:
        return
    if (size := trainer.args.per_device_train_batch_size) % num_ranks:
        raise ConfigError(
            f"per_device_train_batch_size={size} with split_batches: expected a multiple of --data-parallel {num_ranks}"
        )
    stack.enter_context(assigned(trainer.args, "per_device_train_batch_size", size // num_ranks))
    stack.enter_context(assigned(trainer, "_train_batch_size", size // num_ranks))
    stack.enter_context(assigned(trainer.accelerator.dataloader_config, "split_batches", False))


def grouping_by_length(trainer: Any, num_ranks: int) -> AbstractContextManager[None]:
    """Return a context manager in which a new sampler sorts as many samples by length at once as it does under DDP."""
    args = trainer.args
    is_grouped = getattr(args, "train_sampling_strategy", "") == "group_by_length" or getattr(
        args, "group_by_length", 0
    )
    if not is_grouped or args.accelerator_config.split_batches:
        return nullcontext()
    return assigned(args, "gradient_accumulation_steps", args.gradient_accumulation_steps // num_ranks)
