"""`survive`, which makes a Lightning Trainer fault-tolerant without changes to the module or the data module.

    from outlast.lightning import survive

    survive(trainer).fit(module, datamodule=data)

The trainer keeps its own loop. `accumulate_grad_batches` is the number of microbatches in a step, and so limits how
many groups can share the work.
"""

import functools
import os
from typing import Any, TypeVar, cast

from outlast.api.integrations.mixins import mix_in
from outlast.api.integrations.rejection import reject_unsupported
from outlast.api.integrations.run_options import with_current_names
from outlast.config.launch_context import launch_context
from outlast.errors import ConfigError, exit_for_error, exit_on_user_error
from outlast.lightning.device_setup import use_group_ranks
from outlast.lightning.device_strategy import DeviceStrategy
from outlast.lightning.fit_loop import FitLoop
from outlast.lightning.internals import check_private_api, package_of
from outlast.lightning.leader import LeaderRole, StrategyMixin
from outlast.lightning.loop_mixins import EpochLoop, LoggerConnector, Optimization
from outlast.lightning.multiplied_batches import multiplied_accumulation, multiply_evaluation_limits
from outlast.lightning.progress_bar import make_metrics_printer
from outlast.lightning.run_selection import sampling_of, select_checkpoint
from outlast.utils.signals import NOTICE_SIGNALS, program_handlers

T = TypeVar("T")


def survive(trainer: T, *, sequential: bool | None = None, **options: Any) -> T:
    """Make a trainer's `fit` fault-tolerant, and return the trainer.

    Args:
        trainer: A `Trainer` of `lightning` or `pytorch_lightning`.
        sequential: Whether every group computes all batches of a step, in order, instead of a share of them. By
            default that is done while a batch changes what the next one could see.
        options: Arguments of `outlast.run`, such as `checkpoint_every`, `recheck`, `allow_change` and `seed`. `check`
            is "buffers" by default, which makes no extra calls of `training_step`. `accumulate_in_backward` is on by
            default if the model isn't small and no hook could use a batch's `p.grad`.

    Raises:
        SystemExit: The trainer has a setting that isn't supported. One line names it.
    """
    with exit_on_user_error():
        if not isinstance(cast(Any, trainer).strategy, StrategyMixin):
            _install(trainer)
            if sampling_of(trainer, options).num_ranks > 1:
                multiply_evaluation_limits(trainer)
        strategy = cast(Any, trainer).strategy
        seed = strategy.seed if isinstance(strategy, DeviceStrategy) else int(os.environ.get("PL_GLOBAL_SEED", 0))
        options = with_current_names(options)
        fixed = {"sequential": sequential, "allow_change": ["steps", *options.get("allow_change", ())]}
        defaults = {"check": "buffers"} | ({"seed": seed} if seed else {})
        cast(Any, trainer).fit_loop.options = {**defaults, **options, **fixed}
    return trainer


def _install(trainer: Any) -> None:
    """Add the mixins that make a trainer's loops take steps of `outlast.run`.

    Raises:
        ConfigError: The trainer isn't supported.
    """
    root = package_of(trainer)
    if not root.endswith(("lightning.pytorch", "pytorch_lightning")):
        raise ConfigError(f"survive({type(trainer).__name__}): expected a Lightning Trainer")
    check_private_api(root)
    _check_supported(trainer)
    use_group_ranks(trainer)
    fit = trainer.fit_loop
    mix_in(fit, FitLoop)
    mix_in(fit.epoch_loop, EpochLoop)
    mix_in(fit.epoch_loop.automatic_optimization, Optimization)
    mix_in(trainer._logger_connector, LoggerConnector)
    mix_in(trainer.strategy, StrategyMixin)
    connector = trainer._checkpoint_connector
    connector._select_ckpt_path = functools.partial(select_checkpoint, trainer, connector._select_ckpt_path)
    has_handler = trainer._signal_connector._has_already_handler  # outlast's own mustn't keep it from requeueing
    trainer._signal_connector._has_already_handler = lambda n: (
        n in program_handlers() if n in NOTICE_SIGNALS else has_handler(n)
    )
    if launch_context.is_launched and trainer.progress_bar_callback:
        trainer.callbacks.insert(0, make_metrics_printer(trainer))
    leader_role, original_fit = LeaderRole(trainer), trainer.fit
    fit.leader_role = leader_role

    @functools.wraps(original_fit)
    def fit_with_leader(model: Any, *args: Any, **kwargs: Any) -> Any:
        if trainer.world_size > 1 and not getattr(model, "automatic_optimization", True):
            raise exit_for_error(
                ConfigError(
                    f"{type(model).__name__}.automatic_optimization = False on {trainer.world_size} devices: expected "
                    "devices=1, because training_step applies each batch's gradient itself"
                )
            )
        with leader_role.during_fit(), multiplied_accumulation(trainer, model):
            return original_fit(model, *args, **kwargs)

    trainer.fit = fit_with_leader


def _check_supported(trainer: Any) -> None:
    """Raise a `ConfigError` for the first unsupported setting of a trainer."""
    callbacks = {type(callback).__name__ for callback in trainer.callbacks}
    unsupported = {
        "GradientAccumulationScheduler changes the number of microbatches: expected a fixed accumulate_grad_batches": (
            "GradientAccumulationScheduler" in callbacks
        ),
        "reload_dataloaders_every_n_epochs isn't supported: expected one loader for the entire run": (
            trainer.reload_dataloaders_every_n_epochs > 0
        ),
    }
    reject_unsupported(trainer, unsupported)
