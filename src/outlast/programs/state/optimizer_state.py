"""Loading an optimizer's state without the casts and copies that PyTorch applies.

A resumed or healed optimizer must be bitwise identical to the saved one, but `Optimizer.load_state_dict` changes what
it loads. It casts tensors to their parameter's dtype and device, rebuilds every iterable from a generator (which
garbles strings and fails for arrays), and copies a tensor learning rate. It also replaces the groups' dictionaries, to
which scripts and wrappers hold references.

The method must still be called, because an optimizer may override it or have hooks. So `exact_loading` adds two hooks
of its own. The first hides the per-parameter state from PyTorch, and the second installs the saved values as they are.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

_MAX_SEARCHED_ITEMS = 64
"""How many items of a list or tuple are searched for wrapped optimizers."""


def set_groups(optimizer: Optimizer, groups: Sequence[Sequence[Tensor]], state: Any) -> None:
    """Replace an optimizer's parameter groups with `groups`, so that it can load the stored state dict `state`."""
    stored_groups = state.get("param_groups", ()) if isinstance(state, Mapping) else ()
    del optimizer.param_groups[len(groups) :]
    for group, params in zip(optimizer.param_groups, groups, strict=False):
        group["params"][:] = params
    for i in range(len(optimizer.param_groups), len(groups)):
        options = stored_groups[i] if i < len(stored_groups) else {}
        optimizer.add_param_group({**options, "params": list(groups[i])})


@contextmanager
def exact_loading(stateful: Any) -> Iterator[None]:
    """Context manager in which `load_state_dict` of an optimizer, even a wrapped one, keeps values unchanged."""
    with ExitStack() as hooks:
        for optimizer in optimizers_in(stateful, set()):
            load = _ExactLoad()
            hooks.enter_context(optimizer.register_load_state_dict_pre_hook(load.withhold_state))
            hooks.enter_context(optimizer.register_load_state_dict_post_hook(load.install_state, prepend=True))
        yield


class _ExactLoad:
    """The two hooks around `load_state_dict` of one optimizer, and what the first passes to the second."""

    def withhold_state(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Remember the state dict and the optimizer's own containers, and give PyTorch no per-parameter state."""
        self._groups = optimizer.param_groups
        self._state = optimizer.state
        self._loaded = state_dict
        self._default_keys = set(optimizer.defaults)
        return {**state_dict, "state": {}}

    def install_state(self, optimizer: Optimizer) -> None:
        """Put the saved values into the optimizer's own containers, and give it those back in place of PyTorch's."""
        for key in optimizer.defaults.keys() - self._default_keys:  # added by `__setstate__`, so peers don't have them
            del optimizer.defaults[key]

        parameters_by_id: dict[Any, Any] = {}  # a state dict refers to each parameter by a number
        saved_groups = self._loaded["param_groups"]
        for group, rebuilt, saved in zip(self._groups, optimizer.param_groups, saved_groups, strict=True):
            _refill_group(group, rebuilt, saved)
            parameters_by_id.update(zip(saved["params"], group["params"], strict=True))

        self._state.clear()
        # An optimizer may also keep state under keys that aren't parameters.
        self._state.update({parameters_by_id.get(key, key): value for key, value in self._loaded["state"].items()})
        optimizer.param_groups = self._groups
        optimizer.state = self._state
        vars(optimizer)["_opt_called"] = True  # or a scheduler that steps next warns that it precedes the optimizer


def _refill_group(group: dict[str, Any], rebuilt: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
    """Give a parameter group its saved options, in place.

    Args:
        group: The dictionary that the optimizer had before the load.
        rebuilt: The one that PyTorch has made instead. Options that only this one has are dropped.
        saved: The group in the state dict.
    """
    values = {key: value for key, value in rebuilt.items() if key in saved or key in group}
    values.update(saved)
    values["params"] = rebuilt["params"]  # the parameters themselves, not their numbers
    group.clear()
    group.update(values)


def optimizers_in(stateful: Any, seen: set[int]) -> Iterator[Optimizer]:
    """Yield an object if it is an optimizer, and the optimizers that it wraps, except those whose ids are `seen`."""
    if id(stateful) in seen:
        return
    seen.add(id(stateful))
    attributes = getattr(stateful, "__dict__", {})
    if "_optimizer_load_state_dict_pre_hooks" in attributes:  # a wrapper may not have called Optimizer.__init__
        yield stateful
    for value in attributes.values():
        candidates = value[:_MAX_SEARCHED_ITEMS] if isinstance(value, list | tuple) else [value]
        for candidate in candidates:
            if isinstance(candidate, Optimizer):
                yield from optimizers_in(candidate, seen)
