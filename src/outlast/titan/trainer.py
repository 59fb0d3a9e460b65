"""`survive` and `building`: the two calls that make torchtitan's trainer fault-tolerant."""

import inspect
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torchtitan.tools import utils

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.errors import ConfigError, exit_for_error, exit_on_user_error
from outlast.frameworks.run_options import normalize_options
from outlast.frameworks.subclasses import is_from
from outlast.titan import internals, logger_internals
from outlast.titan.session import Session
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.messages.log import logger
from outlast.utils.patching import replaced

_SET_BY_CONFIG = {"model", "others", "steps", "data", "epochs", "variables", "microbatches", "units", "mesh"}
"""The parameters of `outlast.run` that come from the trainer."""


def survive[T](
    trainer: T,
    *,
    data_shards: int | None = None,
    restore_shard: Callable[[int, Any, int], None] | None = None,
    **options: Any,
) -> T:
    """Make `trainer.train()` fault-tolerant, and return the trainer. All ranks call this.

    Example:
        ```python
        with outlast.titan.building(config):
            trainer = config.build()
        outlast.titan.survive(trainer).train()
        ```

    Args:
        trainer: A `torchtitan.trainer.Trainer` of torchtitan 0.3, 0.4 or 0.5.
        data_shards: Into how many shards the dataset is split, as by torchft's `group_size`. A group tokenizes only the
            shards that it trains on. By default the batches are plain torchtitan's.
        restore_shard: Given a shard's number, its loader and a step, loads the shard's position. It is called if the
            run starts from a torchtitan checkpoint that has no single position.
        options: Arguments of `outlast.run`, such as `checkpoint_every`, `store` or `allow_change`. `run_dir` is
            `outlast` in the config's `dump_folder` by default.
    """
    target: Any = trainer
    with exit_on_user_error():
        options = normalize_options(options)
        _check_options(options)
        _check_class(target)
        launch_context.count_mesh_as_one_rank()
        internals.check_private_api(target)
        _check_losses(target, data_shards or 1)
        _check_optimizers(target.config)
    if _disable_cuda_graphs(target.config):
        internals.unwrap_cuda_graphs(target)
    original = getattr(target.train, "_outlast_original", target.train)

    def train() -> None:
        with exit_on_user_error(), _checking_train_step(target):
            Session(target, options, data_shards, restore_shard).train(original)

    vars(train)["_outlast_original"], target.train = original, train
    return trainer


@contextmanager
def building(config: Any) -> Iterator[None]:
    """Context manager for `config.build()` of a trainer that will be passed to `survive`.

    It sets a missing `debug.seed` to 0, so that all groups build the same model, and turns CUDA graphs off. It also
    keeps the constructor from opening a TensorBoard directory and a Weights & Biases run in every process.
    """
    if utils.device_module is torch.cuda and not torch.cuda.is_available():  # torch's own error would blame the fork
        remedy = "to train on the CPU, import outlast.examples.titan.cpu in the config's module"
        raise exit_for_error(ConfigError(f"torch sees no GPU, but torchtitan needs one: {remedy}"))
    if config.debug.seed is None:
        config.debug.seed = 0
    _disable_cuda_graphs(config)
    with logger_internals.without_loggers(config):
        yield


def _disable_cuda_graphs(config: Any) -> bool:
    were_on = internals.disable_cuda_graphs(config)
    if were_on and torch.cuda.is_available() and os.environ.get("RANK", "0") == "0":
        logger.info("notice: CUDA graphs are turned off, because outlast takes each microbatch's gradients itself")
    return were_on


def _check_options(options: dict[str, Any]) -> None:
    known = inspect.signature(outlast.run).parameters.keys() - _SET_BY_CONFIG
    for name in sorted(options.keys() - known)[:1]:
        raise ConfigError(
            f"survive(…, {name}=…): expected data_shards or one of {', '.join(sorted(known))}; the model, steps, batch "
            "size and data come from torchtitan's config"
        )


def _check_class(trainer: Any) -> None:
    """Reject an object that isn't torchtitan's plain trainer or a subclass."""
    if any(cls.__name__ == "FaultTolerantTrainer" for cls in type(trainer).__mro__):
        raise ConfigError(
            "survive was given torchft's FaultTolerantTrainer: expected a plain Trainer; see `outlast docs torchtitan` "
            "for how to run its config"
        )
    if not is_from(trainer, "torchtitan.trainer"):
        raise ConfigError(f"survive was given a {type(trainer).__name__}: expected torchtitan's Trainer, once built")


@contextmanager
def _checking_train_step(trainer: Any) -> Iterator[None]:
    """Context manager that rejects a `train_step` that doesn't call torchtitan's, before its first step is committed.

    A copy of that method may read batches or scale losses differently.
    """
    base: Any = next(cls for cls in type(trainer).__mro__ if cls.__module__ == "torchtitan.trainer")
    original = base.train_step
    was_called = type(trainer).train_step is original  # there is no override to check

    def record(*args: Any, **kwargs: Any) -> Any:
        nonlocal was_called
        was_called = True
        return original(*args, **kwargs)

    def train_step(batches: Any) -> None:
        failure = ""
        try:
            own(batches)
        except Exception as e:  # a copy is likely to fail on the placeholders that it gets for batches
            if was_called:
                raise
            failure = f", and raised {e!r}"
        if not was_called:
            raise ConfigError(
                f"{type(trainer).__name__} replaces train_step{failure}: expected a call of "
                f"super().train_step(data_iterator); move the changes into {internals.FORWARD_BACKWARD}, the loss or "
                "an optimizer hook, or use outlast.run(mesh=)"
            )

    with replaced(base, "train_step", record):
        own = trainer.train_step
        with replaced(trainer, "train_step", train_step):
            yield


def _check_optimizers(config: Any) -> None:
    if internals.offloads_moments(config):
        raise ConfigError(
            "an optimizer has a moment_cpu_offload_fraction, but CPU offloading isn't supported: expected 0; to save "
            "GPU memory, shard the model over more ranks"
        )


def _check_losses(trainer: Any, data_shards: int) -> None:
    microbatches = trainer.gradient_accumulation_steps * batch_multiplier()
    if (name := internals.auxiliary_losses(trainer.config)[1]) and microbatches > data_shards:
        raise ConfigError(
            f"{name} depends on the earlier microbatches of a step, but groups compute the {microbatches} microbatches "
            "independently: use MicrobatchWiseLoadBalanceLoss (aux_loss_type='microbatch_wise'), the expert bias "
            f"(load_balance_coeff), or data_shards={microbatches}, which balances each microbatch on its own"
        )
