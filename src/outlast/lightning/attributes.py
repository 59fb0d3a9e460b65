"""The attributes of the module, the data module and the callbacks, as training state."""

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler

from outlast.frameworks.subclasses import assigned_in_module
from outlast.lightning.hooks import inherits, is_builtin
from outlast.lightning.internals import import_for, package_of
from outlast.lightning.migrations import assign_earlier_attributes
from outlast.lightning.state import DeferredState
from outlast.lightning.step.metric_calls import METRICS, is_metric_state
from outlast.programs.effects.batch_watch import BatchScope, BatchWatcher
from outlast.programs.effects.record import describe
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.tracker import StateTracker
from outlast.programs.state.value_encoding import decode, encode
from outlast.utils.user_sources import is_user_module

_LOCAL_CALLBACKS = ("ProgressBar", "Checkpoint", "LearningRateMonitor", "ModelSummary", "ThroughputMonitor")
_TRACKED_BUILTINS = ("StochasticWeightAveraging", "WeightAveraging", "BaseFinetuning", "SpikeDetection")
_INTERNALS = {
    "_trainer",
    "trainer",
    "_current_fx_name",
    "_metric_attributes",
    "_dtype",
    "_hparams_initial",
    "log",
    "log_dict",
}


def stateful_callbacks(trainer: Any) -> dict[str, Any]:
    """Return by name the callbacks whose own attributes can affect training."""
    return _by_name(filter(_is_stateful, trainer.callbacks))


def tracked_callbacks(trainer: Any) -> dict[str, Any]:
    """Return by name the callbacks that have state, or hold the user's functions, whose closures may have some."""
    stateful = [*filter(_is_stateful, trainer.callbacks)]
    lambdas = [c for c in trainer.callbacks if is_builtin(type(c)) and inherits(c, ["LambdaCallback"])]
    return _by_name([*stateful, *lambdas])  # stored runs know the former by their positions among themselves


def _local_subclasses(trainer: Any) -> dict[str, Any]:
    """Return by name the callbacks that extend one whose own attributes belong to each process."""
    return _by_name(c for c in trainer.callbacks if inherits(c, _LOCAL_CALLBACKS) and not is_builtin(type(c)))


def _is_added_to_callback(callback: Any, name: str) -> bool:
    """Return whether an attribute of a callback is neither Lightning's, nor a method that has been replaced."""
    bases = filter(is_builtin, type(callback).__mro__)
    return not any(name in vars(base) or name in _assigned_to_self(base.__module__) for base in bases)


@cache
def _assigned_to_self(module: str) -> set[str]:
    return assigned_in_module(module, "self")


def _is_stateful(callback: Any) -> bool:
    is_tracked = not is_builtin(type(callback)) or inherits(callback, _TRACKED_BUILTINS)
    return is_tracked and not inherits(callback, _LOCAL_CALLBACKS)


def _by_name(callbacks: Iterable[Any]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for callback in callbacks:
        name = type(callback).__name__
        found[f"{name}#{len(found)}" if name in found else name] = callback
    return found


def program_roots(trainer: Any) -> dict[str, Any]:
    """Return the user's objects that take part in a `fit`, by name."""
    roots = {"module": trainer.lightning_module, "datamodule": trainer.datamodule, **tracked_callbacks(trainer)}
    return roots | ({"trainer": trainer} if _is_users(trainer) else {})


def limit_to_program(scope: Scope, trainer: Any) -> None:
    """Keep a scope out of the loggers, and out of Lightning's own attributes of the trainer and the user's objects."""
    lightning = import_for(trainer)
    scope.opaque_types = (lightning.loggers.Logger, *([] if _is_users(trainer) else [lightning.Trainer]))
    owners = (lightning.LightningModule, lightning.LightningDataModule, lightning.Callback)
    scope.filters = {owners: lambda _, name: name not in _INTERNALS, METRICS: is_metric_state}
    if _is_users(trainer):
        scope.filters |= {lightning.Trainer: _is_added_to_trainer}


def _is_users(trainer: Any) -> bool:
    return is_user_module(type(trainer).__module__)


def _is_added_to_trainer(trainer: Any, name: str) -> bool:
    """Return whether an attribute of a trainer is neither Lightning's, nor a method that has been replaced."""
    return not (name in _assigned_by_lightning(package_of(trainer)) or hasattr(type(trainer), name))


@cache
def _assigned_by_lightning(package: str) -> set[str]:
    """Return the attributes that the trainer, its connectors, its loops and its tuners give the trainer."""
    prefixes = tuple(f"{package}.{part}." for part in ("trainer", "loops", "tuner"))
    modules = [name for name in [*sys.modules] if name.startswith(prefixes)]
    by_others = (assigned_in_module(name, "trainer") for name in modules)
    return assigned_in_module(f"{package}.trainer.trainer", "self").union(*by_others)


class UserAttributes(DeferredState):
    """Connects a `fit` to the tracker, and reads the attributes in the checkpoints of earlier releases.

    A value that can't be stored, such as a new function or scheduler, is recreated by running `on_train_epoch_start`
    of the epoch in which it was assigned. This object's state lists those epochs.

    Args:
        trainer: Lightning's trainer, which provides the module, the data module and the callbacks.
        loader: The training loader.
    """

    _outlast_label = "Attributes"
    compared = followed = False
    tracker: StateTracker
    watcher: BatchWatcher
    """Watches what a batch may change of those attributes."""

    def __init__(self, trainer: Any, loader: Any) -> None:
        self._trainer = trainer
        self._loader = loader
        self._created_in = dict[Any, int]()
        self.roots = program_roots(trainer)
        super().__init__()

    def attach(self, tracker: StateTracker) -> None:
        """Have a run's tracker cover the `fit`."""
        self.tracker = tracker
        subclasses = _local_subclasses(self._trainer)
        roots = subclasses | self.roots
        tracker.program.roots = roots | {"schedulers": self._trainer.lr_scheduler_configs} | tracker.program.roots
        tracker.restores_itself = False
        scope = tracker.program.scope
        scope.tracks_modes = True
        scope.inspected = set(map(id, roots.values()))
        scope.skip(callback for callback in self._trainer.callbacks if id(callback) not in scope.inspected)
        limit_to_program(scope, self._trainer)
        scope.filters = {**scope.filters, tuple(map(type, subclasses.values())): _is_added_to_callback}
        opaque_types = (*scope.opaque_types, DataLoader, Dataset, Sampler)
        batch_scope = BatchScope(**vars(scope) | {"opaque_types": opaque_types, "follows_code": False})
        batch_scope.skip(subclasses.values())
        batch_scope.skip([getattr(self._loader, "dataset", self._loader), *self._trainer.optimizers])
        self.watcher = BatchWatcher(tracker, self.roots, batch_scope, METRICS)

    @contextmanager
    def starting_epoch(self, epoch: int) -> Iterator[None]:
        """Context manager for an epoch's start hooks, which records what a later process needs to repeat them."""
        with self.tracker.opening_code(epoch, kept=self._created_in.values()) as changes:
            yield
        self.tracker.recreated |= {change.name for change in changes}
        # A change in place builds on those of earlier epochs.
        self._created_in |= {c.name if c.action == "set" else (c.name, epoch): epoch for c in changes}

    def epochs_to_replay(self) -> set[int]:
        """Return the epochs whose start hooks must run again, to recreate values that a checkpoint can't hold."""
        return set(decode((self.loaded["created in"], ())).values()) if self.loaded else set()

    def read(self) -> dict[str, Any]:
        """Return the epochs in which hooks have created such values."""
        return {"created in": encode(self._created_in).text}

    def write(self, values: Mapping[str, Any], epoch: int | None = None) -> None:
        """Assign the loaded attributes, or those with which an epoch began."""
        self._created_in = decode((values["created in"], ()))
        for key in self._created_in:  # a name, a name and an epoch, or an earlier release's path
            self.tracker.recreated |= {key} if isinstance(key, str) else {key[0], describe(key)}
        self.tracker.restore(epoch)
        if "changes" in values:
            schedulers = [config.scheduler for config in self._trainer.lr_scheduler_configs]
            roots = self.roots | {"schedulers": schedulers}
            assign_earlier_attributes(values, epoch, roots, self._loader, self.tracker)
