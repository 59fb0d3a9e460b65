"""Lets a script's changed settings take effect in the objects that a resume loads.

A variable that training leaves alone isn't stored, so the script's new value applies by itself. But a checkpoint has
the whole state of optimizers, schedulers and buffers, and loading it would bring back their old settings. So it also
has what those were at the start, and a resume keeps whatever the script now sets to something else.
"""

import copy
import inspect
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from outlast.core.checkpoint.state_dict import StoredState
from outlast.errors import UserError
from outlast.programs.state.constant_tensors import content_hash, content_hashes
from outlast.programs.state.fingerprint.allowed_changes import Changes, apply_changes
from outlast.programs.state.fingerprint.custom_loop import state_settings
from outlast.programs.state.fingerprint.hyperparameters import short_hash
from outlast.programs.state.fingerprint.initial_state import leaves
from outlast.programs.state.object_keys import object_label, unique_labels
from outlast.programs.state.stateful_objects import StatefulObjects, numeric_leaves
from outlast.programs.state.tensor_inventory import buffers

_RATES = ("base_lrs", "_last_lr")
"""The entries of a scheduler's state that begin as copies of the learning rates."""


@dataclass(frozen=True)
class InitialSettings:
    """How a script has set up its objects when it enters its loop. Checkpoints store these fields.

    Attributes:
        values: The settings of its optimizers, schedulers and loss scalers, such as `AdamW.param_groups.0.lr`.
        buffers: A hash of each persistent buffer.
        trained: A hash of which parameters require a gradient, and of which are in each optimizer's groups.
    """

    values: Mapping[str, str]
    buffers: Mapping[str, str]
    trained: str

    @classmethod
    def of(cls, objects: StatefulObjects) -> "InitialSettings":
        """Describe the present state of some objects."""
        inventory = objects.inventory()
        trainable = [name for name, p in inventory.parameters.items() if p.requires_grad]
        values = {name: value for name, value in state_settings(objects.others).items() if ".params." not in name}
        return cls(
            values=values | {name: repr(tensor.item()) for name, tensor in _tensor_settings(objects).items()},
            buffers=content_hashes(_buffers_of(objects), on_gpu=True),  # which gives one result on all devices
            trained=short_hash([repr(trainable), repr([*inventory.groups.values()])]),
        )

    def before(self, fingerprint_changes: Changes) -> "InitialSettings":
        """Return the settings of a checkpoint that has none, as far as the changes of its fingerprint show them."""
        values = dict(self.values)
        for key, (old, new) in fingerprint_changes.items():
            setting = key.rpartition(".")[2]
            copies = {setting, "initial_lr", *_RATES} if setting == "lr" else {setting}
            values |= {name: old for name in values if values[name] == new and copies.intersection(name.split("."))}
        return replace(self, values=values)


class SettingChanges:
    """The settings in which a script's start differs from that of a checkpoint. Construct this before training.

    Args:
        objects: The script's objects.
        stored: The checkpoint's settings.
        present: This start's.
        changes_buffers: Whether other buffers are intended. Otherwise they may only be random.

    Attributes:
        settings: The settings with which the run continues.
        new_buffers: The buffers that begin with another value, by name.
        random_buffers: The names of those that do so although the user has allowed no change.

    Raises:
        UserError: The script trains other parameters.
    """

    def __init__(
        self, objects: StatefulObjects, stored: InitialSettings, present: InitialSettings, changes_buffers: bool
    ) -> None:
        if objects.ranks.any(stored.trained != present.trained):
            raise UserError(
                "the script freezes other parameters than when this run began, or gives its optimizers other ones, "
                "which the checkpoint would undo: train the same parameters, or start a new run from this one's "
                "weights in another directory or store"
            )
        self._objects = objects
        self._stored = stored
        others = {name for name, each in present.buffers.items() if stored.buffers.get(name, each) != each}
        # One that differs for no reason is random. It is dropped, so that no later change replaces it either.
        self.random_buffers = set[str]() if changes_buffers else others
        known = present.buffers.keys() & stored.buffers.keys() - self.random_buffers
        self.settings = replace(present, buffers={name: present.buffers[name] for name in sorted(known)})
        pairs = {
            name: (stored.values.get(name), present.values.get(name)) for name in {**stored.values, **present.values}
        }
        self._changes = {name: (old, new) for name, (old, new) in pairs.items() if old != new}
        self._initial = objects.capture().plain
        self.new_buffers = {name: each.clone() for name, each in _buffers_of(objects).items() if name in others & known}
        self._schedules = list[_Schedule]()
        self._schedulers_to_refresh = list[LRScheduler]()
        """The schedulers whose `get_last_lr` returned their optimizer's rates at the checkpoint."""

    def follow_schedules(self, stored: StoredState, may_have_other_functions: bool) -> None:
        """Have the schedulers whose course may be another continue as if they had always had their new settings.

        Args:
            stored: The checkpoint.
            may_have_other_functions: Whether a `LambdaLR`'s function, which isn't stored, may read a changed setting.

        Raises:
            UserError: That is impossible for one, and it would continue from a rate of 0.
        """
        if not (self._changes or may_have_other_functions):
            return
        named = self._objects.named
        labels = dict(zip(named, unique_labels([*map(object_label, named.values())]), strict=True))
        plain = stored.facts["plain"]
        values = {name: value for key in named for name, value in numeric_leaves(plain.get(key), labels[key])}
        label_of = {id(each): labels[key] for key, each in named.items()}
        schedulers = [*filter(_is_scheduler, named.values())]
        parts = {id(part) for each in schedulers for _, part in leaves(vars(each), "")}
        outermost = [each for each in schedulers if id(each) not in parts]
        for scheduler in outermost:
            label = label_of[id(scheduler)]
            optimizer = label_of.get(id(scheduler.optimizer))
            groups = range(len(scheduler.optimizer.param_groups))
            rates = [values.get(f"{optimizer}.param_groups.{index}.lr") for index in groups]
            has_set_rates = rates == [values.get(f"{label}._last_lr.{index}") for index in groups]
            if has_set_rates and None not in rates:  # a rate in a tensor is among `_tensor_settings`
                self._schedulers_to_refresh.append(scheduler)
            if not _steps_without_metric(scheduler):
                continue
            # Repeating its steps would undo whatever another scheduler, or the script itself, has done to the rates.
            is_alone = sum(other.optimizer is scheduler.optimizer for other in outermost) == 1
            bases = [f"{label}.base_lrs.{index}" for index in groups]
            has_own_bases = all(values.get(name) in (None, self._stored.values.get(name)) for name in bases)
            changed = [name for name in self._changes if name.startswith(f"{label}.")]
            has_other_course = any({*name.split(".")}.isdisjoint(_RATES) for name in changed)
            has_function = any(isinstance(part, LambdaLR) for _, part in leaves([scheduler, vars(scheduler)], ""))
            if is_alone and has_set_rates and has_own_bases:
                if has_other_course or (has_function and may_have_other_functions):
                    self._schedules.append(_Schedule(scheduler))
            elif has_other_course and all(rate == "0.0" for rate in rates):
                raise UserError(
                    f"{changed[0]} has changed, but that scheduler isn't all that sets the learning rate, so it would "
                    "continue from the present rate of 0: use the former setting, or start a new run"
                )

    def applied_to(self, stored: StoredState) -> StoredState:
        """Return a checkpoint in which the optimizers, the schedulers and the loss scalers have the new settings."""
        if not self._changes:
            return stored
        plain = apply_changes(stored.facts["plain"], self._initial, self._changes)
        return replace(stored, facts={**stored.facts, "plain": plain})

    @torch.no_grad()
    def after_load(self) -> None:
        """Change the tensors among the settings, and the buffers that training has left alone. Move the schedulers."""
        # Several groups may share one tensor, and a scheduler may have changed it.
        for tensor, name in {tensor: name for name, tensor in _tensor_settings(self._objects).items()}.items():
            old, new = self._changes.get(name, (None, None))
            if old and new:
                tensor.fill_(tensor.item() * float(new) / float(old) if float(old) else float(new))
        live = _buffers_of(self._objects)
        for name, value in self.new_buffers.items():
            if content_hash(live[name], on_gpu=True) == self._stored.buffers[name]:
                live[name].data = value.to(live[name].device)
        for schedule in self._schedules:
            schedule.repeat()
        for scheduler in self._schedulers_to_refresh:
            scheduler._last_lr = [group["lr"] for group in scheduler.optimizer.param_groups]


class _Schedule:
    """A scheduler in its initial state. Most compute each rate from the last, so new settings alone wouldn't do."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self._scheduler = scheduler
        self._state = copy.deepcopy(scheduler.state_dict())
        self._rates = copy.deepcopy([group["lr"] for group in scheduler.optimizer.param_groups])

    def repeat(self) -> None:
        """Return to that state, and make as many steps as the scheduler has made."""
        scheduler = self._scheduler
        groups = scheduler.optimizer.param_groups
        if len(groups) != len(self._rates):  # training has added one
            return
        num_steps = scheduler.last_epoch - self._state["last_epoch"]
        scheduler.load_state_dict(copy.deepcopy(self._state))
        for group, rate in zip(groups, self._rates, strict=True):
            group["lr"] = group["lr"].copy_(rate) if isinstance(rate, Tensor) else rate
        with warnings.catch_warnings(action="ignore"):  # of steps before the optimizer's
            for _ in range(num_steps):
                scheduler.step()


def _is_scheduler(value: Any) -> bool:
    return isinstance(value, LRScheduler) and hasattr(value, "last_epoch")


def _steps_without_metric(scheduler: LRScheduler) -> bool:
    parameters = inspect.signature(scheduler.step).parameters.values()
    return all(each.default is not each.empty for each in parameters)


def _tensor_settings(objects: StatefulObjects) -> dict[str, Tensor]:
    """Return the numbers that optimizers and schedulers have as tensors, such as a compiled optimizer's rate."""
    labels = unique_labels([object_label(each) for each in objects.others])
    found = dict[str, Any]()
    for label, each in zip(labels, objects.others, strict=True):
        if isinstance(each, Optimizer):
            found.update(leaves([group | {"params": ()} for group in each.param_groups], f"{label}.param_groups"))
        elif isinstance(each, LRScheduler):
            found.update(leaves(each.state_dict(), label))
    return {name: value for name, value in found.items() if isinstance(value, Tensor) and value.numel() == 1}


def _buffers_of(objects: StatefulObjects) -> dict[str, Tensor]:
    return buffers(objects.tree.buffer_owners())[0]
