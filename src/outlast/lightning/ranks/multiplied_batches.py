"""A batch that is multiplied by W, in a run that doesn't have the rank loop. Uses private names of Lightning.

Lightning's loop visits every batch, and accumulates W times as many. W consecutive batches form a *global batch*, which
DDP's ranks would compute at once. Settings that count batches count global batches, as they do under DDP.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import ceil, inf
from typing import Any, cast

from torch.utils.data import DataLoader

from outlast.errors import ConfigError, exit_for_error, exit_on_user_error
from outlast.lightning.ranks.rank_strategy import has_rank_loop
from outlast.utils.batch_multiplier import batch_multiplier, data_parallel, multiplier_flag
from outlast.utils.patching import replaced


def device_multiplier(trainer: Any) -> int:
    """Return W for each of the trainer's devices, which are among the ranks that `--data-parallel` counts."""
    if has_rank_loop(trainer):
        return 1
    return batch_multiplier() // (trainer.world_size if data_parallel() else 1)


def check_multiplier(trainer: Any, module: Any) -> None:
    """Check that the batch of `trainer.fit(module)` can be multiplied.

    Raises:
        SystemExit: The module uses manual optimization, whose batches can't be accumulated, or the devices don't fit.
    """
    with exit_on_user_error():
        if (data_parallel() or 0) % trainer.world_size:
            raise ConfigError(f"{multiplier_flag()}: expected a multiple of the trainer's {trainer.world_size} devices")
        if device_multiplier(trainer) > 1 and not getattr(module, "automatic_optimization", True):
            raise ConfigError(
                f"{multiplier_flag()} with {type(module).__name__}.automatic_optimization = False: "
                "expected 1, because training_step applies each batch's gradient itself; raise the batch size instead"
            )


@contextmanager
def multiplied_accumulation(trainer: Any) -> Iterator[None]:
    """Context manager for `trainer.fit` that multiplies `accumulate_grad_batches`."""
    multiplier = device_multiplier(trainer)
    if multiplier == 1:
        yield
        return
    with replaced(trainer, "accumulate_grad_batches", trainer.accumulate_grad_batches * multiplier):
        yield


def multiply_evaluation_limits(trainer: Any) -> None:
    """Make an evaluation that is limited to some batches cover as many as DDP's ranks would together."""
    for name in ("limit_val_batches", "limit_test_batches"):
        if isinstance(limit := getattr(trainer, name), int):
            setattr(trainer, name, limit * max(1, device_multiplier(trainer)))


def set_up_multiplied(loop: Any, setup_data: Callable[[], None]) -> None:
    """Call Lightning's `setup_data`, with `limit_train_batches` and `val_check_interval` in global batches."""
    trainer = loop.trainer
    multiplier = device_multiplier(loop.trainer)
    if multiplier == 1 or loop._combined_loader is not None:
        setup_data()
        return
    limit = trainer.limit_train_batches
    with replaced(trainer, "limit_train_batches", limit * multiplier if isinstance(limit, int) else 1.0):
        setup_data()
    combined = cast(Any, loop)._combined_loader
    if combined is None or loop.max_batches in (0, inf):
        return
    drops_last = all(getattr(loader, "drop_last", False) for loader in combined.flattened)
    count = loop.max_batches // multiplier if drops_last else ceil(loop.max_batches / multiplier)
    count = count if isinstance(limit, int) else int(count * limit)
    interval: Any = getattr(trainer, "val_check_interval", None)  # missing if it is a time
    counts_in_epoch = isinstance(interval, int) and trainer.check_val_every_n_epoch and trainer.enable_validation
    needed: Any = interval if counts_in_epoch else 1
    if count < needed:
        setting = f"val_check_interval={interval}" if needed > 1 else "the batch size"
        raise exit_for_error(
            ConfigError(
                f"{multiplier_flag()} leaves {count} global batches in an epoch: expected at least "
                f"{needed}; lower that number or {setting}"
            )
        )
    loop.max_batches = min(loop.max_batches, count * multiplier)
    if isinstance(interval, float):
        trainer.val_check_batch = max(1, int(count * interval))


def global_indices(epoch_loop: Any) -> tuple[int, int]:
    """Return the index of the current global batch in its epoch, and across epochs."""
    progress = epoch_loop.batch_progress
    epochs = max(1, epoch_loop.trainer.current_epoch)
    multiplier = device_multiplier(epoch_loop.trainer)
    index = (progress.current.ready - 1) // multiplier
    return index, index + epochs * ceil((progress.total.ready - progress.current.ready) / (epochs * multiplier))


def loss_factor(loop: Any, index: int, length: float, multiplier: int) -> float:
    """Return the weight of a batch's loss that makes an epoch's short last global batch a mean over its samples.

    Args:
        loop: Lightning's fit loop.
        index: The batch's index in the epoch.
        length: The number of batches in the epoch, or infinity while that is unknown.
        multiplier: The number of batches in a global batch.
    """
    first = index - index % multiplier
    if multiplier == 1 or first + multiplier < length:
        return 1.0
    last_size = 1.0
    match loop._combined_loader.flattened:
        case [DataLoader(batch_size=int(size), drop_last=False) as loader]:
            with suppress(TypeError):  # a stream has no length
                last_size = min(1.0, len(loader.sampler) / size - (length - 1))  # pyright: ignore[reportArgumentType]
    last_size = last_size if last_size > 0 else 1.0
    return multiplier * (last_size if index == length - 1 else 1.0) / (length - 1 - first + last_size)
