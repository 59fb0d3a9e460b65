"""The attributes of the module, the data module and the callbacks, as training state and as side effects of batches."""

import dataclasses
import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from outlast.errors import UserError
from outlast.lightning.batch_snapshot import METRICS, BatchSnapshot
from outlast.lightning.hooks import inherits, is_builtin
from outlast.lightning.internals import import_for
from outlast.lightning.state import DeferredState
from outlast.state.tracking.hook_flags import without_hook_flags
from outlast.state.tracking.migration import TRANSFORMERS_HOOK_FLAG
from outlast.state.tracking.objects import (
    MISSING,
    Kind,
    Scope,
    assign,
    attributes,
    fill,
    holds_resource,
    kind_of_class,
    resolve,
)
from outlast.state.tracking.snapshot import Change, Limits, Path, Snapshot
from outlast.state.tracking.tracker import StateTracker
from outlast.state.value_encoding import decode, encode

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
_METRIC_INTERNALS = {
    "update",
    "compute",
    "forward",
    "reset",
    "_defaults",
    "_reductions",
    "_persistent",
    "_update_signature",
}
_THOROUGH = Limits(length=1_000_000, elements=2**24)
_QUICK = _THOROUGH._replace(items=16, hashed_bytes=0)
_NUM_THOROUGH = 8
"""How many snapshots are thorough at the start. All are, once a batch has made a change that a quick one may miss."""


def stateful_callbacks(trainer: Any) -> dict[str, Any]:
    """Return by name the callbacks whose own attributes can affect training."""
    return _by_name(filter(_is_stateful, trainer.callbacks))


def tracked_callbacks(trainer: Any) -> dict[str, Any]:
    """Return by name the callbacks that have state, or hold the user's functions, whose closures may have some."""
    stateful = [*filter(_is_stateful, trainer.callbacks)]
    lambdas = [c for c in trainer.callbacks if is_builtin(type(c)) and inherits(c, ["LambdaCallback"])]
    return _by_name([*stateful, *lambdas])  # stored runs know the former by their positions among themselves


def _is_stateful(callback: Any) -> bool:
    is_tracked = not is_builtin(type(callback)) or inherits(callback, _TRACKED_BUILTINS)
    return is_tracked and not inherits(callback, _LOCAL_CALLBACKS)


def _by_name(callbacks: Iterable[Any]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for callback in callbacks:
        name = type(callback).__name__
        found[f"{name}#{len(found)}" if name in found else name] = callback
    return found


class _BatchScope(Scope):
    """What is compared after every batch: of libraries' objects, only those that hold plain values, such as meters."""

    def kind_in_library(self, value: Any) -> Kind:
        held = attributes(value).values()
        is_plain = all(kind_of_class(type(v)) or callable(v) or dataclasses.is_dataclass(type(v)) for v in held)
        is_small = is_plain or hasattr(type(value), "state_dict") or isinstance(value, Mapping) or callable(value)
        is_skipped = type(value).__module__.startswith(("datasets.", "transformers.tokenization")) or not is_small
        return Kind.OPAQUE if is_skipped or holds_resource(value) else super().kind_in_library(value)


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

    def __init__(self, trainer: Any, loader: Any) -> None:
        self._trainer, self._loader, self._created_in = trainer, loader, dict[Any, int]()
        self.roots = {
            "module": trainer.lightning_module,
            "datamodule": trainer.datamodule,
            **tracked_callbacks(trainer),
        }
        self._latest: BatchSnapshot | None = None
        self._thorough_left: float = _NUM_THOROUGH
        super().__init__()

    def attach(self, tracker: StateTracker) -> None:
        """Have a run's tracker cover the `fit`."""
        self.tracker, scope, lightning = tracker, tracker.program.scope, import_for(self._trainer)
        tracker.program.roots = self.roots | {"schedulers": self._trainer.lr_scheduler_configs} | tracker.program.roots
        tracker.restores_itself, scope.tracks_modes, scope.inspected = False, True, set(map(id, self.roots.values()))
        scope.skip(callback for callback in self._trainer.callbacks if id(callback) not in scope.inspected)
        scope.opaque_types = (lightning.Trainer, lightning.loggers.Logger)
        owners = (lightning.LightningModule, lightning.LightningDataModule, lightning.Callback)
        scope.filters = {
            owners: lambda _, name: name not in _INTERNALS,
            METRICS: lambda _, name: name not in _METRIC_INTERNALS,
        }
        opaque_types = (*scope.opaque_types, DataLoader, Dataset, Sampler)
        self._batch_scope = _BatchScope(**vars(scope) | {"opaque_types": opaque_types, "follows_code": False})
        self._batch_scope.skip([getattr(self._loader, "dataset", self._loader), *self._trainer.optimizers])

    def snapshot(self, is_new_step: bool = False) -> BatchSnapshot:
        """Return a snapshot of what a batch may change.

        Within a step, that is the last one if nothing has changed. A new one reuses its unchanged parts.
        """
        limits = _THOROUGH if self._thorough_left > 0 else _QUICK
        self._thorough_left -= 1
        latest = self._latest if self._latest and self._latest.limits is limits else None
        if latest and not is_new_step and latest.is_current():
            return latest
        self._latest = BatchSnapshot(self.roots, self._batch_scope, limits, latest)
        return self._latest

    def keep_watching(self, changes: Iterable[Change]) -> None:
        """Make sure that all later snapshots show changes like these."""
        if any(map(_needs_thorough_snapshot, changes)):
            self._thorough_left = math.inf

    def after_replays(self, start: Snapshot) -> None:
        """Learn what batches change from a process's first steps, even if other groups have computed all of them."""
        if 0 < self._thorough_left < math.inf:
            self.keep_watching(changes_since(start))

    def restore(self, snapshot: BatchSnapshot) -> None:
        """Undo the changes since a snapshot. New hooks stay, and so do their flags.

        Raises:
            UserError: A tensor that is too large to be copied has changed in place.
        """
        changes = changes_since(snapshot, exact=True)
        self.keep_watching(changes)
        for change in changes:
            if not change.undo() and change.entry.kind is Kind.ARRAY:
                raise UserError(
                    f"{change.name} is changed in place while a batch is computed, and is too large to be sent to "
                    "other groups: change it in on_train_batch_end, which every group runs"
                )
        self._latest = snapshot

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
        return set(self._decode(self.loaded["created in"]).values()) if self.loaded else set()

    def read(self) -> dict[str, Any]:
        """Return the epochs in which hooks have created such values."""
        return {"created in": encode(self._created_in).text}

    def write(self, values: Mapping[str, Any], epoch: int | None = None) -> None:
        """Assign the loaded attributes, or those with which an epoch began."""
        self._created_in = self._decode(values["created in"])
        for key in self._created_in:  # a name, a name and an epoch, or an earlier release's path
            self.tracker.recreated |= {key} if isinstance(key, str) else {key[0], describe(key)}
        self.tracker.restore(epoch)
        if "changes" in values:
            self._write_earlier_format(values, epoch)

    def _write_earlier_format(self, values: Mapping[str, Any], epoch: int | None) -> None:
        roots = self.roots | {"schedulers": [config.scheduler for config in self._trainer.lr_scheduler_configs]}
        roots |= {name: getattr(self._loader, name, self._loader) for name in ("dataset", "collate_fn", "sampler")}
        changes = [*self._decode(*values["changes"]), *(self._decode(*encoded) for _, encoded in values["data"])]
        changes += [change for number, text in values["epochs"] if number == epoch for change in self._decode(text)]
        incomplete = {
            path[:-1]
            for path in self._decode(values["unencoded"])
            if any(resolve(roots, path) is v for v in (None, MISSING))
        }
        for path, action, value in changes:
            if path[-1] == TRANSFORMERS_HOOK_FLAG:
                continue
            if action == "append" and isinstance(present := resolve(roots, path), list | deque):
                action, value = (
                    "fill",
                    [*getattr(self.tracker.program.initial.entries.get(id(present)), "contents", ()), *value],
                )
            if not (isinstance(value, bool) and path[:-1] in incomplete):  # it may mean that the missing object exists
                apply_change(roots, path, action, value)

    def _decode(self, text: str, tensors: Any = ()) -> Any:
        return decode((text, tensors))


def _needs_thorough_snapshot(change: Change) -> bool:
    *owners, entry = change.entry.owners
    is_item = any(o.kind in (Kind.SEQUENCE, Kind.DICT) and len(o.contents) > _QUICK.items for o in owners)
    return is_item or isinstance(entry.value, np.ndarray)  # which has no version counter


def changes_since(snapshot: Snapshot, exact: bool = False) -> Sequence[Change]:
    """Return `snapshot.changes`, except for the flags of new hooks."""
    return without_hook_flags(snapshot, snapshot.changes(exact=exact))


def is_in_metric(change: Change) -> bool:
    """Return whether a change is inside a torchmetrics object, whose calls are recorded instead of its changes."""
    return any(isinstance(owner.value, METRICS) for owner in change.entry.owners)


def as_events(changes: Iterable[Change]) -> Iterator[tuple[Path, str, Any]]:
    """Yield the arguments of `apply_change` for each change, except for metrics and activations."""
    for change in changes:
        if not (is_in_metric(change) or change.is_activation or (change.action != "replace" and change.is_equal)):
            yield change.path, *_action(change)


def _action(change: Change) -> tuple[str, Any]:
    value, old = change.value, [] if change.old is MISSING and change.entry.kind is Kind.DICT else change.old
    if change.action == "set" and type(old) is type(value) is list and [*map(id, value[: len(old)])] == [*map(id, old)]:
        return "append", value[len(old) :]
    if change.action in ("fill", "replace"):
        return "fill", value.detach() if isinstance(value, Tensor) else value
    return change.action, value


def apply_change(roots: dict[str, Any], path: Path, action: str, value: Any) -> None:
    """Set, fill, append to or delete the value at an attribute path. Do nothing if its owner doesn't exist."""
    owner, present = resolve(roots, path[:-1]), resolve(roots, path)
    if action == "append" and isinstance(present, list | deque):
        present.extend(value)
    elif action == "fill" and isinstance(present, Optimizer | LRScheduler):
        present.load_state_dict(value)
    elif action == "fill" and not (present is MISSING or present is None):
        fill(present, value)
    elif action != "fill" and not (owner is MISSING or owner is None):
        assign(owner, path[-1], MISSING if action == "delete" else value)


def describe(path: Path) -> str:
    """Format an attribute path as a dotted name, such as `module.losses`."""
    return ".".join(map(str, path))
