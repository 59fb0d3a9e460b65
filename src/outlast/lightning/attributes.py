"""The plain attributes of the module, the callbacks and the data, as training state."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from outlast.errors import UserError
from outlast.lightning.attribute_snapshot import (
    MISSING,
    Change,
    Kind,
    Node,
    Path,
    Scope,
    apply_change,
    describe,
    find_changes,
    resolve,
    restore,
    take_snapshot,
)
from outlast.lightning.hooks import inherits, is_builtin
from outlast.lightning.state import DeferredState
from outlast.lightning.value_encoding import Encoded, decode, encode, join

_LOCAL_CALLBACKS = ("ProgressBar", "Checkpoint", "LearningRateMonitor", "ModelSummary", "ThroughputMonitor")
_TRACKED_BUILTINS = ("StochasticWeightAveraging", "WeightAveraging", "BaseFinetuning")


def tracked_callbacks(trainer: Any) -> dict[str, Any]:
    """Return by name the callbacks whose attributes can affect training."""
    found: dict[str, Any] = {}
    for callback in trainer.callbacks:
        is_tracked = not is_builtin(type(callback)) or inherits(callback, _TRACKED_BUILTINS)
        if is_tracked and not inherits(callback, _LOCAL_CALLBACKS):
            name = type(callback).__name__
            found[f"{name}#{len(found)}" if name in found else name] = callback
    return found


class UserAttributes(DeferredState):
    """Checkpoints the changes that user code has made to attributes of the module, callbacks and data during `fit`.

    A value that can't be encoded, such as a new transform or scheduler, is recreated by running the hook
    `on_train_epoch_start` of the epoch in which it was assigned. Changes to the dataset count only if an epoch's hooks
    make them, because loading fills caches that differ between groups.

    Args:
        trainer: Lightning's trainer, which provides the module, the data module and the callbacks.
        root: The name of Lightning's package.
        loader: The training loader.
        registered: Objects whose state is tracked elsewhere.
    """

    _outlast_label = "Attributes"
    compared = False
    """Not compared between groups: attributes may hold timings, or values that only the leader computes."""

    def __init__(self, trainer: Any, root: str, loader: Any, registered: Sequence[Any]) -> None:
        self._trainer, self._device = trainer, trainer.strategy.root_device
        module, callbacks = trainer.lightning_module, tracked_callbacks(trainer)
        self.roots = {"module": module, "datamodule": trainer.datamodule, **callbacks, "schedulers": []}
        lightning = import_module(root)
        always_opaque = (lightning.Trainer, lightning.loggers.Logger, DataLoader)
        untracked = [c for c in trainer.callbacks if not any(c is other for other in callbacks.values())]
        dataset = getattr(loader, "dataset", loader)  # any iterable can serve as a loader
        self._scope = Scope(
            opaque_types=(*always_opaque, Dataset, Sampler),
            opaque_ids={id(o) for o in (*registered, *untracked, dataset)},
            registered_ids={id(module)},
            open_types=(lightning.Callback,),
        )
        self._data = {"dataset": dataset} | {name: getattr(loader, name, None) for name in ("collate_fn", "sampler")}
        self._data_scope = Scope(
            opaque_types=(*always_opaque, lightning.LightningModule, lightning.LightningDataModule, lightning.Callback),
            open_types=(Dataset, Sampler),
            max_items=1000,
            max_copied_elements=4096,
        )
        self._latest: Node | None = None
        self._initial, self._latest_data = self.snapshot(), take_snapshot(self._data, self._data_scope)
        self._data_changes: dict[Path, Encoded] = {}
        self._epochs: dict[int, Encoded] = {}
        """Epoch -> the changes that undo what the epoch's start hooks did to scalar attributes."""
        self._created_in: dict[Any, int] = {}
        """Path of a value that can't be encoded -> the epoch whose start hooks assigned it."""
        self._unrecoverable: dict[Path, bool] = {}
        super().__init__()

    def snapshot(self) -> Node:
        """Return a snapshot of the attributes of the module, data module, callbacks and schedulers."""
        self.roots["schedulers"][:] = [config.scheduler for config in self._trainer.lr_scheduler_configs]
        self._latest = take_snapshot(self.roots, self._scope, self._latest)
        return self._latest

    def restore(self, snapshot: Node) -> None:
        """Reset the attributes of the module, data module, callbacks and schedulers to a snapshot.

        Raises:
            UserError: A tensor that is too large to be copied has changed in place.
        """
        if lost := restore(snapshot, self.snapshot()):
            raise UserError(
                f"{describe(lost[0])} is changed in place while a batch is computed, and is too large to be sent to "
                "other groups: change it in on_train_batch_end, which every group runs"
            )
        self._latest = snapshot

    @contextmanager
    def epoch_hooks(self, starting_epoch: int | None = None) -> Iterator[None]:
        """Context manager that records the attribute and dataset changes made by epoch-start or epoch-end hooks."""
        before = self.snapshot()
        data_before = take_snapshot(self._data, self._data_scope, self._latest_data)
        yield
        self._latest_data = take_snapshot(self._data, self._data_scope, data_before)
        data_changes = find_changes(data_before, self._latest_data)
        for change in data_changes:
            self._data_changes.pop(change.path, None)
            complete = change._replace(action="fill") if change.action == "append" and change.old else change
            if encoded := complete.encoded():
                self._data_changes[change.path] = encoded
        if starting_epoch is not None:
            self._record_start(starting_epoch, [*find_changes(before, self.snapshot()), *data_changes])

    def _record_start(self, epoch: int, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.encoded() is None:  # a change in place builds on those of earlier epochs
                self._created_in[change.path if change.action == "set" else (change.path, epoch)] = epoch
        scalars = (c for c in changes if c.old and c.old.kind is Kind.SCALAR and c.new and c.new.kind is Kind.SCALAR)
        inverses = (change._replace(old=change.new, new=change.old).encoded() for change in scalars)
        needed = set(self._created_in.values())
        self._epochs = {e: undo for e, undo in self._epochs.items() if e in needed}
        self._epochs[epoch] = join(["list"], filter(None, inverses))

    def read(self) -> dict[str, Any]:
        """Return the attribute changes since `fit` began, serialized for a checkpoint."""
        changes, unencoded = list[Encoded](), dict[Path, bool]()
        for change in find_changes(self._initial, self.snapshot()):
            if encoded := change.encoded():
                changes.append(encoded)
            else:
                unencoded[change.path] = _affects_training(change)
        return {
            "changes": tuple(join(["list"], changes)),
            "data": [[encode(path).text, tuple(encoded)] for path, encoded in self._data_changes.items()],
            "epochs": [[epoch, undo.text] for epoch, undo in self._epochs.items()],
            "created in": encode(self._created_in).text,
            "unencoded": encode(unencoded).text,
        }

    def write(self, values: Mapping[str, Any]) -> None:
        """Undo this process's attribute changes since `fit` began, and apply those from a checkpoint."""
        self._data_changes = {self._decode(path): Encoded(*encoded) for path, encoded in values["data"]}
        self._epochs = {epoch: Encoded(text) for epoch, text in values["epochs"]}
        self._created_in, unencoded = self._decode(values["created in"]), self._decode(values["unencoded"])
        local = find_changes(self._initial, self.snapshot())
        created = {change.path for change in local if change.encoded() is None}
        self._unrecoverable = {path: affects for path, affects in unencoded.items() if path not in created}
        for change in reversed(local):
            if not any(change.path[:n] in created for n in range(len(change.path) + 1)):
                self._revert(change)
        incomplete = {path[:-1] for path in self._unrecoverable}
        for path, action, value in decode(values["changes"], self._device):
            is_present = any(path[:n] in created for n in range(len(path)))
            if isinstance(value, bool) and path[:-1] in incomplete and path[-1] != "training":
                continue  # the flag may mean that the missing object has been created
            if not any(path[:n] in self._unrecoverable for n in range(len(path))):
                apply_change(self.roots, path, "set" if is_present and action == "append" else action, value)
        for encoded in self._data_changes.values():
            apply_change(self._data, *decode(encoded, self._device))

    def _revert(self, change: Change) -> None:
        if change.old is None:
            apply_change(self.roots, change.path, "delete", None)
            return
        restore(change.old, change.new)
        if resolve(self.roots, change.path) is not change.old.value:
            apply_change(self.roots, change.path, "set", change.old.value)

    def _decode(self, text: str) -> Any:
        return decode((text, ()), self._device)

    def epochs_to_replay(self) -> list[int]:
        """Return the epochs whose start hooks must run again, to recreate values that a checkpoint can't hold."""
        return sorted(set(self._decode(self.loaded["created in"]).values())) if self.loaded else []

    def rewind_to_start(self, epoch: int) -> None:
        """Reset the scalar attributes that an epoch's start hooks changed, so that the hooks can run again."""
        for change in decode(self._epochs.get(epoch, encode([])), self._device):
            apply_change(self.roots | self._data, *change)

    def check_restored(self, allowed: Collection[str]) -> list[str]:
        """Return the names of the attributes that could not be restored.

        Raises:
            UserError: Training probably depends on one that `allowed` doesn't name.
        """
        names = {describe(path): affects for path, affects in self._unrecoverable.items() if path[0] in self.roots}
        for name, affects_training in names.items():
            if affects_training and name not in allowed:
                raise UserError(
                    f"{name} was changed during training to a value that a checkpoint can't hold: use tensors and "
                    "plain values, assign it in on_train_epoch_start, or resume with its initial value: "
                    f"survive(trainer, allow_change=[{name!r}])"
                )
        return [*names]


def _affects_training(change: Change) -> bool:
    """Guess whether an attribute that can't be checkpointed affects training, as a list, function or layer does."""
    old = change.old.value if change.old else MISSING
    is_replaced = (
        change.new is not None and callable(change.new.value) and (callable(old) or isinstance(old, nn.Module))
    )
    return is_replaced or (change.new is not None and change.new.kind is Kind.SEQUENCE)
