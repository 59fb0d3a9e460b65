"""Lightning's own state, as stateful objects for `outlast.run`."""

import copy
from collections.abc import Mapping
from math import inf
from typing import Any

import torch
from torch import Tensor, nn

from outlast.frameworks.relocation import WORKING_DIR
from outlast.lightning.hooks import inherits, is_builtin
from outlast.lightning.internals import end_restart
from outlast.lightning.logs.checkpoint_files import CheckpointFiles
from outlast.lightning.shared_clock import SharedClock
from outlast.utils.stored_types import SCALARS

_PATIENCE = "configured patience"
_CLOCK = "shared clock"
_LIMITS = "limits"
_LAST_SAVED = "last saved"
_RECENT_FILES = "recent files"
_UNUSED_STATE_DICTS = ("Callback.state_dict", "SpikeDetection.state_dict")
"""The first is empty. Lightning fails to load the second, so that callback's attributes are tracked instead."""


class DeferredState:
    """Base class for Lightning state that is captured at each commit, and applied by the fit loop after loading.

    Hooks change the live values before a step's exchange, while peers may ask for those of the last commit. After a
    load, the start hooks run again, and the loaded values are put in place once more.
    """

    loaded: Mapping[str, Any] | None = None
    """Values that were loaded since the last commit."""

    def __init__(self) -> None:
        self.commit()

    def read(self) -> dict[str, Any]:
        """Return this state's current values, read from Lightning's objects."""
        raise NotImplementedError

    def write(self, values: Mapping[str, Any]) -> None:
        """Write `values` into the Lightning objects that this state covers."""
        raise NotImplementedError

    def commit(self) -> None:
        """Capture the current values from Lightning's objects as the result of `state_dict`."""
        self._values = self.read()
        self.loaded = None

    def apply(self) -> None:
        """Write the values loaded from a checkpoint or peer, if any, into Lightning's objects."""
        if self.loaded is not None:
            self.write(self.loaded)

    def state_dict(self) -> dict[str, Any]:
        """Return the values of the last commit or load."""
        return self._values

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Store the values from a checkpoint or peer until `apply` writes them into Lightning's objects."""
        self._values = self.loaded = dict(values)


class LoopProgress(DeferredState):
    """Checkpoints the epoch, batch and optimizer progress counters of Lightning's loops."""

    _outlast_label = "Progress"

    def __init__(self, loop: Any) -> None:
        self._loop = loop
        super().__init__()

    def read(self) -> dict[str, Any]:
        """Return the loops' progress counters as Lightning saves them, without the position of a stateful loader."""
        return {name: value for name, value in self._loop.state_dict().items() if name != "state_dict"}

    def write(self, values: Mapping[str, Any]) -> None:
        """Restore the loops' progress counters exactly, turning off Lightning's adjustments for a restart."""
        self._loop.load_state_dict(dict(values))
        inner = self._loop.epoch_loop
        for loop in (self._loop, inner, inner.automatic_optimization, inner.manual_optimization, inner.val_loop):
            end_restart(loop)


class CallbackStates(DeferredState):
    """Checkpoints the state dicts of Lightning's callbacks, such as best scores and paths, and the training time.

    Args:
        trainer: Lightning's trainer.
        clock: The training time.
        limits: The trainer's limits that the run's number of steps doesn't reflect, by name.
        files: The files of the checkpoint callbacks.
    """

    _outlast_label = "Callbacks"
    compared = False
    """Not compared between groups, because checkpoint paths and times differ."""

    def __init__(self, trainer: Any, clock: SharedClock, limits: Mapping[str, float], files: CheckpointFiles) -> None:
        self._clock = clock
        self._limits = dict(limits)
        self._files = files
        self._callbacks = [c for c in trainer.callbacks if type(c).state_dict.__qualname__ not in _UNUSED_STATE_DICTS]
        self._patience = {c.state_key: c.patience for c in trainer.early_stopping_callbacks}
        """The configured patience by callback. If a resumed run changes it, it replaces the one in the state dict."""
        super().__init__()

    def read(self) -> dict[str, Any]:
        """Return each callback's state dict under its `state_key`."""
        states = {callback.state_key: _pack(callback.state_dict()) for callback in self._callbacks}
        states |= {_CLOCK: self._clock.state_dict()} if self._clock.is_used else {}
        states |= {_LIMITS: self._limits} if self._limits else {}
        saved = {
            callback.state_key: [str(path), callback._last_global_step_saved]
            for callback in self._callbacks
            if (path := getattr(callback, "_last_checkpoint_saved", ""))
        }
        states |= {_LAST_SAVED: saved} if saved else {}  # a healed group that becomes the leader writes that file
        states |= {_RECENT_FILES: self._files.recent} if self._files.recent else {}
        states |= {WORKING_DIR: self._files.cwd}
        return states | ({_PATIENCE: self._patience} if self._patience else {})

    def write(self, values: Mapping[str, Any]) -> None:
        """Load the callbacks' state dicts, and keep writing Lightning checkpoints to the run's directories."""
        values = self._files.relocated(values, values.get(WORKING_DIR))
        if _CLOCK in values:
            self._clock.load_state_dict(values[_CLOCK])
        self._files.recent = dict(values.get(_RECENT_FILES, {}))
        for callback in self._callbacks:
            if state := _unpack(values.get(callback.state_key)):
                if "dirpath" in state:
                    callback.dirpath = state["dirpath"]
                patience = self._patience.get(callback.state_key)
                if patience not in (None, values.get(_PATIENCE, {}).get(callback.state_key)):
                    state["patience"] = patience
                callback.load_state_dict(state)
            if saved := values.get(_LAST_SAVED, {}).get(callback.state_key):
                callback._last_checkpoint_saved, callback._last_global_step_saved = saved

    def export(self) -> dict[str, Any] | None:
        """Return the committed states of the user's subclasses of `ModelCheckpoint`, which may watch a clock."""
        subclasses = [c for c in self._callbacks if inherits(c, ["ModelCheckpoint"]) and not is_builtin(type(c))]
        if not subclasses:
            return None
        saved = {c.state_key: [str(c._last_checkpoint_saved), c._last_global_step_saved] for c in subclasses}
        states = {key: self._values[key] for key in saved}
        return states | {_LAST_SAVED: saved, _RECENT_FILES: self._files.recent, WORKING_DIR: self._files.cwd}

    def adopt(self, values: Mapping[str, Any]) -> None:
        """Replace those states with the leader's, which name the files that have really been written."""
        if self.loaded is None and values != self.export():
            self.write(values)
            self.commit()

    def is_limit_raised(self) -> bool:
        """Return whether a limit is higher than in the state that was just loaded, or has been removed."""
        return any(self._limits.get(name, inf) > old for name, old in self.state_dict().get(_LIMITS, {}).items())

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Store a deep copy of the loaded callback states, because hooks may modify their tensors before `apply`."""
        super().load_state_dict(copy.deepcopy(values))


class KeptGradients(DeferredState):
    """The gradients at the end of a step, which manual optimization or a custom `optimizer_zero_grad` may keep."""

    _outlast_label = "KeptGradients"

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        super().__init__()

    def read(self) -> dict[str, Any]:
        """Return the gradients by parameter name."""
        return {name: p.grad.detach().clone() for name, p in self._module.named_parameters() if p.grad is not None}

    def write(self, values: Mapping[str, Any]) -> None:
        """Set each parameter's `.grad` to a copy of its saved gradient, or to None if it has none."""
        for name, p in self._module.named_parameters():
            if (grad := values.get(name)) is None:
                p.grad = None
            else:
                p.grad = grad.to(p.device, copy=True) if grad.is_sparse else torch.empty_like(p).copy_(grad)


def _pack(value: Any) -> Any:
    """Replace the scalar tensors in a callback's state, such as scores, by dicts of their value and dtype."""
    if type(value) in SCALARS:
        return value
    if type(value) is list and SCALARS.issuperset(map(type, value)):  # a long history needs no call per element
        return value.copy()
    if isinstance(value, Tensor) and not value.dim() and not value.is_complex():
        return {"values": value.item(), "dtype": str(value.dtype).removeprefix("torch.")}
    if isinstance(value, Mapping):
        return {key: _pack(item) for key, item in value.items()}
    return type(value)(map(_pack, value)) if type(value) in (list, tuple) else value


def _unpack(value: Any) -> Any:
    """Return a copy of a saved callback state, with its scalar tensors rebuilt from their value and dtype."""
    match value:
        case {"values": values, "dtype": str(dtype)}:
            return torch.tensor(values, dtype=getattr(torch, dtype), device="cpu")
        case Mapping():
            return {key: _unpack(item) for key, item in value.items()}
        case _:
            return type(value)(map(_unpack, value)) if type(value) in (list, tuple) else copy.deepcopy(value)


def callback_models(trainer: Any) -> list[nn.Module]:
    """Return the models that callbacks keep, such as averaged weights."""
    kept = [value for callback in trainer.callbacks for value in vars(callback).values()]
    return [m for m in kept if isinstance(m, nn.Module) and m is not trainer.lightning_module and [*m.parameters()]]
