"""The choice of the rank loop, and the setup of a trainer and its loaders for it. Uses private names of Lightning."""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from outlast.config.context.training_context import TrainingContext
from outlast.core.gradients.numerics.rng import RngState
from outlast.core.run_dir.run_identity import LIGHTNING_LOOP
from outlast.errors import ConfigError, exit_for_error
from outlast.frameworks.ddp_sampling import DdpSampling
from outlast.frameworks.mixins import mix_in, remove_mixin
from outlast.lightning.attributes import limit_to_program, program_roots
from outlast.lightning.data.loader_sources import count_shards, has_readable_shards, resharded, unsharded
from outlast.lightning.hooks import inherits
from outlast.lightning.internals import import_for
from outlast.lightning.ranks.ddp_ranks import with_distributed_sampler
from outlast.lightning.ranks.rank_collectives import emulating_collectives
from outlast.lightning.ranks.rank_strategy import RANK, WORLD_SIZE, RankStrategy, call_in_own_view
from outlast.programs.api.checks.collectives import warn_of_difference
from outlast.programs.effects.training_watch import watch_flags
from outlast.programs.effects.watch import ONCE, Watch, combine, watch_objects
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.ownership import summarize
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.patching import replaced

_START_HOOKS = ("on_fit_start", "on_train_start", "on_train_epoch_start")


def why_no_rank_loop(trainer: Any, sampling: DdpSampling, context: TrainingContext) -> str:
    """Return the line that says why a run of several DDP ranks has the loop of `multiplied_batches`, or "".

    A stored run's fingerprint has the choice. For a new run it follows from the script, so all groups make the same.
    """
    difference = "hooks, batch_idx and the trainer's counts cover the batches of all ranks, and not only rank 0's"
    if sampling.num_ranks == 1:
        is_multiplied = context.is_semi_sync and batch_multiplier() > 1
        line = f"notice: in semi-synchronous training, {difference}" if is_multiplied else ""
    elif sampling.stored_entries is not None:
        line = "" if LIGHTNING_LOOP in sampling.stored_entries else f"notice: as when this run began, {difference}"
    elif any(inherits(callback, ["BatchSizeFinder", "LearningRateFinder"]) for callback in trainer.callbacks):
        line = f"warning: unlike under DDP, {difference}, because a callback tunes the trainer: use Tuner before fit"
    else:
        line = ""
    return line and StartupNotice("fewer_ranks", line)


@contextmanager
def showing_ranks(trainer: Any, num_ranks: int, seed: int) -> Iterator[None]:
    """Context manager for `fit`, in which the trainer has the world size and the training loaders of DDP's rank 0."""
    strategy = trainer.strategy
    data = _DataSetup(trainer, num_ranks, seed)
    calls = import_for(trainer, "trainer.call")
    validation = trainer.fit_loop.epoch_loop.val_loop
    with ExitStack() as stack:
        _forget_logged_results(trainer)
        stack.callback(_forget_logged_results, trainer)
        mix_in(strategy, RankStrategy)
        stack.callback(remove_mixin, strategy)
        strategy.num_ranks = strategy.shown_size = num_ranks
        for owner, name, wrapper in (
            (calls, "_call_lightning_module_hook", data.call_hook),
            (calls, "_call_lightning_datamodule_hook", data.call_hook),
            (trainer._data_connector, "_prepare_dataloader", data.prepare_loader),
            (trainer.fit_loop, "setup_data", data.set_up_loaders),
            (validation, "setup_data", partial(call_in_own_view, trainer)),
            (validation, "run", partial(call_in_own_view, trainer)),
        ):
            stack.enter_context(replaced(owner, name, partial(wrapper, getattr(owner, name))))
        stack.enter_context(replaced(type(trainer), "num_devices", property(_count_devices)))
        stack.enter_context(emulating_collectives(strategy))
        yield


def _forget_logged_results(trainer: Any) -> None:
    """Let the same names be logged with another `strategy.reduce`, as a tuner's trials do before or after `fit`.

    Lightning would reject that as a change of the arguments of `self.log`. The trainer's last metrics stay.
    """
    trainer.fit_loop.epoch_loop._results.clear()
    trainer.fit_loop.epoch_loop.val_loop._results.clear()


def _count_devices(trainer: Any) -> int:
    return max(1, trainer.world_size // trainer.num_nodes)


def watch_program(trainer: Any) -> Watch:
    """Watch the user's objects and the variables of their code, before the run tracks them."""
    roots = program_roots(trainer)
    scope = Scope(inspected=set(map(id, roots.values())))
    limit_to_program(scope, trainer)
    return combine(watch_objects(roots, scope, ONCE), watch_flags(dict(trainer.lightning_module.named_parameters())))


class _RankAndSizeRead(BaseException):
    """Raised to leave `setup` before it can select one rank's data."""


class _DataSetup:
    """Gives Lightning the training loaders and the number of batches of rank 0, and keeps all samples within reach.

    Code that reads both the rank and the world size may select rank 0's samples, and no process would have the others.
    So on one device, such a hook runs again with a world size of 1.
    """

    def __init__(self, trainer: Any, num_ranks: int, seed: int) -> None:
        self._trainer = trainer
        self._num_ranks = num_ranks
        self._seed = seed
        self._has_one_device = trainer.world_size == 1
        self._reads = set[str]()
        """What the hooks that may set up data have read of the ranks, except in the calls that were repeated."""

    def call_hook(self, call: Callable[..., Any], trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        """Call a hook of the module or the data module, and observe those that may set up data."""
        hook = partial(call, trainer, name, *args, **kwargs)
        if trainer is not self._trainer or name not in ("setup", "train_dataloader", *_START_HOOKS):
            return hook()
        if self._has_one_device and name not in _START_HOOKS:
            return self._call_for_all_data(hook, name)
        with replaced(trainer.strategy, "on_read", self._reads.add):
            result = hook()
        self._check_division(is_training=True)
        return result

    def _call_for_all_data(self, hook: Callable[[], Any], name: str) -> Any:
        trainer = self._trainer
        reads = set[str]()
        rng = RngState()
        watch = watch_program(trainer)

        def note_read(attribute: str) -> None:
            reads.add(attribute)
            if reads == {RANK, WORLD_SIZE} and name == "setup":
                raise _RankAndSizeRead

        with suppress(_RankAndSizeRead), replaced(trainer.strategy, "on_read", note_read):
            result = hook()
            if reads != {RANK, WORLD_SIZE} or (name == "train_dataloader" and self._has_shards(result)):
                self._reads |= reads
                return result
        warn_of_difference(
            f"{name} reads both the rank and the world size, so it runs again with a world size of 1, which loses no "
            "samples: leave their division to outlast"
        )
        rng.restore()
        if lasting := summarize(change.name for change in watch.undo()):  # or the hook might find its work done
            warn_of_difference(f"{name} changes {lasting} twice, because its first call can't be undone")
        return call_in_own_view(trainer, hook)

    def _has_shards(self, loaders: Any) -> bool:
        combined = import_for(self._trainer, "utilities").CombinedLoader
        flattened = (loaders if isinstance(loaders, combined) else combined(loaders)).flattened
        return any(map(has_readable_shards, flattened))

    def _check_division(self, is_training: bool) -> None:
        """Report a loader that may have only rank 0's samples."""
        combined = self._trainer.fit_loop._combined_loader
        if WORLD_SIZE not in self._reads or combined is None or min(map(count_shards, combined.flattened)) > 1:
            return
        if RANK not in self._reads:
            if not is_training:  # the rank may have come from elsewhere, such as the variable RANK
                warn_of_difference(
                    "the training data is set up only for rank 0, after a hook has read world_size, and has no "
                    "DistributedSampler: if that hook selects a rank's samples, give the loader all of them instead"
                )
            return
        text = (
            "the training data is set up only for rank 0, by hooks that read global_rank and world_size, and has no "
            "DistributedSampler: give the loader all samples, which outlast divides"
        )
        if not (is_training or self._has_one_device):
            raise exit_for_error(ConfigError(f"{text}, and set devices=1"))
        warn_of_difference(text)

    def prepare_loader(self, _: Callable[..., Any], loader: Any, shuffle: bool, mode: Any) -> Any:
        """Return rank 0's share of a training loader, or a validation loader with all samples."""
        if mode.value == "train":
            loader = resharded(loader, self._num_ranks)
            return with_distributed_sampler(self._trainer, loader, self._seed, self._num_ranks)
        connector = self._trainer._data_connector  # its class gets a mixin during `fit` if there are several devices
        return type(connector)._prepare_dataloader(connector, unsharded(loader), shuffle=shuffle, mode=mode)

    def set_up_loaders(self, setup_data: Callable[[], None]) -> None:
        """Call Lightning's `setup_data`, with the number of batches that each rank takes from a loader."""
        loop = self._trainer.fit_loop
        module = import_for(self._trainer, "loops.fit_loop")
        limit = module._parse_num_batches
        lengths = list[float]()

        def limit_share(stage: Any, length: float, *args: Any) -> float:
            lengths.append(self._share_length(loop._combined_loader.flattened[len(lengths)], length))
            return limit(stage, lengths[-1], *args)

        with replaced(module, "_parse_num_batches", limit_share):
            setup_data()
        if lengths:
            self._check_division(is_training=False)

    def _share_length(self, loader: Any, length: float) -> float:
        if length == math.inf:
            return length
        share = length * count_shards(loader) / self._num_ranks
        if not getattr(loader, "drop_last", False):
            return math.ceil(share)
        if share < 1:
            raise exit_for_error(
                ConfigError(
                    f"--data-parallel {self._num_ranks} leaves 0 global batches in an epoch: expected at least 1; "
                    "lower that number or the batch size"
                )
            )
        return math.floor(share)
