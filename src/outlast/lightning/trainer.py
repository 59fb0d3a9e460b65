"""`survive`, which makes a Lightning Trainer fault-tolerant without changes to the module or the data module.

    from outlast.lightning import survive

    survive(trainer).fit(module, datamodule=data)

The trainer keeps its own loop. `accumulate_grad_batches` is the number of microbatches in a step, and so limits how
many groups can share the work.
"""

import functools
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, cast

import torch

from outlast.config.context.launch_context import launch_context
from outlast.config.context.training_context import TrainingContext
from outlast.config.sources.script_options import MIN_RANDOM_SEED
from outlast.errors import ConfigError, exit_for_error, exit_on_user_error
from outlast.frameworks.ddp_sampling import DdpSampling
from outlast.frameworks.mixins import mix_in, remove_mixin
from outlast.frameworks.rejection import reject_unsupported
from outlast.frameworks.run_options import normalize_options
from outlast.frameworks.starting_point import run_dir_in
from outlast.lightning.fit_loop import FitLoop
from outlast.lightning.internals import check_private_api, package_of
from outlast.lightning.logs.leader import LeaderRole, make_follower
from outlast.lightning.logs.progress_bar import printing_metrics
from outlast.lightning.loop_mixins import EpochLoop, LoggerConnector, Optimization
from outlast.lightning.ranks.device_setup import use_group_ranks
from outlast.lightning.ranks.device_strategy import DeviceStrategy
from outlast.lightning.ranks.multiplied_batches import (
    check_multiplier,
    multiplied_accumulation,
    multiply_evaluation_limits,
)
from outlast.lightning.ranks.rank_setup import showing_ranks, why_no_rank_loop
from outlast.lightning.run_selection import sampling_of, select_checkpoint
from outlast.lightning.sanity_check import SanityCheck
from outlast.programs.api.resume.default_seed import default_seed
from outlast.programs.data.worker_start import forking_unpicklable_workers
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.patching import replaced
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.processes.signals import NOTICE_SIGNALS, program_handlers


def survive[T](trainer: T, *, sequential: bool | None = None, **options: Any) -> T:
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
        if isinstance(getattr(trainer, "fit", None), _FaultTolerantFit):
            detach(trainer)
        else:
            _prepare(trainer)
            if sampling_of(trainer, launch_context.training_context(options)).num_ranks > 1:
                multiply_evaluation_limits(trainer)
        strategy = cast(Any, trainer).strategy
        seed = strategy.seed if isinstance(strategy, DeviceStrategy) else int(os.environ.get("PL_GLOBAL_SEED", 0))
        options = normalize_options(options)
        if ignored := [name for name in ("steps", "microbatches", "check_data") if options.get(name)]:
            logger.warning(f"warning: survive ignores {', '.join(ignored)} for a Lightning trainer")
        fixed = {"sequential": sequential, "allow_change": ["steps", *options.get("allow_change", ())]}
        defaults = {"check": "buffers"} | ({"seed": seed} if seed else {})
        _attach(trainer, {**defaults, **options, **fixed})
    return trainer


def detach(trainer: Any) -> Callable[[Any], None]:
    """Give a trainer its own `fit` back, and return a function that takes the trainer and undoes that."""
    del trainer._fit_impl
    fit = vars(trainer).pop("fit")
    if trainer.fit != fit.__wrapped__:  # the script had assigned one to the object
        trainer.fit = fit.__wrapped__
    return functools.partial(_attach, options=fit.options)


def _attach(trainer: Any, options: Mapping[str, Any]) -> None:
    trainer.fit = _FaultTolerantFit(trainer, trainer.fit, options)
    # `super().fit()` in a subclass doesn't go through the object's `fit`.
    trainer._fit_impl = _FaultTolerantFit(trainer, trainer._fit_impl, options)


class _FaultTolerantFit:
    """Replaces a trainer's `fit`, and adapts the trainer for the duration of each call."""

    __wrapped__: Callable[..., Any]

    def __init__(self, trainer: Any, fit: Callable[..., Any], options: Mapping[str, Any]) -> None:
        functools.update_wrapper(self, fit)
        self._trainer = trainer
        self.options = options

    def __call__(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if isinstance(trainer.fit_loop, FitLoop):  # an enclosing call has adapted it
            return self.__wrapped__(model, *args, **kwargs)
        if trainer.world_size > 1 and not getattr(model, "automatic_optimization", True):
            launch_context.on_undividable()
            raise exit_for_error(
                ConfigError(
                    f"{type(model).__name__}.automatic_optimization = False on {trainer.world_size} devices: expected "
                    "devices=1, because training_step applies each batch's gradient itself"
                )
            )
        launch_context.place_training(run_dir_in(trainer.default_root_dir), is_custom_loop=False)
        context = launch_context.training_context(self.options)
        check_multiplier(trainer, model)
        sampling = sampling_of(trainer, context)
        options = self.options
        if "seed" not in options:
            options = {**options, "seed": _default_seed(context, sampling)}
        if sampling.num_ranks > 1 and not why_no_rank_loop(trainer, sampling, context):
            multiplying = showing_ranks(trainer, sampling.num_ranks, options["seed"])
        else:
            multiplying = multiplied_accumulation(trainer)
        with _adapted(trainer, context, options), multiplying:
            return self.__wrapped__(model, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copy or a pickle of the trainer the original `fit`."""
        return functools.partial, (self.__wrapped__,)


def _default_seed(context: TrainingContext, sampling: DdpSampling) -> int:
    """Return the seed of a run whose script hasn't given `seed_everything` one, and say if its own has no effect."""
    # DDP's sampler ignores PyTorch's seed too. Without a launcher, the seed decides which stored run is resumed.
    if context.run_dir and sampling.num_ranks == 1 and RankEnv.from_env().size == 1:
        return default_seed(context.run_dir, context.store)
    seed = torch.initial_seed()
    is_chosen = seed not in (0, context.plan.options.default_seed) and seed < MIN_RANDOM_SEED
    if is_chosen and RankEnv.from_env().rank == 0:
        message = (
            f"notice: shuffling and dropout use seed 0, not torch.manual_seed({seed}): to change that, call "
            f"seed_everything({seed}) before fit, in a new run directory"
        )
        logger.info(StartupNotice("unused_seed", message))
    return 0


def _prepare(trainer: Any) -> None:
    """Check a trainer, and give it this process's rank and device.

    Raises:
        ConfigError: The trainer isn't supported.
    """
    root = package_of(trainer)
    if not root.endswith(("lightning.pytorch", "pytorch_lightning")):
        raise ConfigError(f"survive({type(trainer).__name__}): expected a Lightning Trainer")
    check_private_api(root)
    _check_supported(trainer)
    use_group_ranks(trainer)
    if RankEnv.from_env().rank > 0:
        make_follower(trainer.strategy)


@contextmanager
def _adapted(trainer: Any, context: TrainingContext, options: Mapping[str, Any]) -> Iterator[None]:
    """Context manager in which a trainer's loops take steps of `outlast.run`."""
    loop = trainer.fit_loop
    checkpoints = trainer._checkpoint_connector
    signals = trainer._signal_connector
    has_handler = signals._has_already_handler

    def has_program_handler(number: int) -> bool:  # outlast's own mustn't keep Lightning from requeueing
        return number in program_handlers() if number in NOTICE_SIGNALS else has_handler(number)

    with ExitStack() as stack:
        for part, mixin in (
            (loop, FitLoop),
            (loop.epoch_loop, EpochLoop),
            (loop.epoch_loop.automatic_optimization, Optimization),
            (trainer._logger_connector, LoggerConnector),
        ):
            mix_in(part, mixin)
            stack.callback(remove_mixin, part)
        select = functools.partial(select_checkpoint, trainer, context, checkpoints._select_ckpt_path)
        stack.enter_context(replaced(checkpoints, "_select_ckpt_path", select))
        stack.enter_context(replaced(signals, "_has_already_handler", has_program_handler))
        stack.enter_context(forking_unpicklable_workers())  # a data module refers to the trainer
        if context.is_launched and trainer.progress_bar_callback:
            stack.enter_context(printing_metrics(trainer))
        loop.leader_role = LeaderRole(trainer)
        loop.context = context
        loop.options = options
        stack.enter_context(loop.leader_role.during_fit())
        loop.sanity_check = SanityCheck(trainer, context, loop.leader_role.set_leader)
        check_sanity = loop.sanity_check.running()(trainer._run_sanity_check)
        stack.enter_context(replaced(trainer, "_run_sanity_check", check_sanity))
        yield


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
