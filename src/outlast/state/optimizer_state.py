"""Loading an optimizer's state without the casts and copies that PyTorch applies."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


def set_groups(optimizer: Optimizer, groups: Sequence[Sequence[Tensor]], state: Any) -> None:
    """Replace an optimizer's parameter groups with `groups`, so that it can load the stored state dict `state`."""
    stored = state.get("param_groups", ()) if isinstance(state, Mapping) else ()
    del optimizer.param_groups[len(groups) :]
    for group, params in zip(optimizer.param_groups, groups, strict=False):
        group["params"][:] = params
    for i in range(len(optimizer.param_groups), len(groups)):
        optimizer.add_param_group({**(stored[i] if i < len(stored) else {}), "params": list(groups[i])})


@contextmanager
def exact_loading(stateful: Any) -> Iterator[None]:
    """Context manager in which `load_state_dict` of an optimizer, even a wrapped one, keeps values unchanged.

    `Optimizer.load_state_dict` casts tensors to their parameter's dtype and device, rebuilds every iterable from a
    generator (which garbles strings and fails for arrays), copies a tensor learning rate, and replaces the groups'
    dictionaries, to which scripts and wrappers hold references. Overrides and hooks of the optimizer still run.
    """
    with ExitStack() as hooks:
        for optimizer in optimizers_in(stateful, set()):
            load = _ExactLoad()
            hooks.enter_context(optimizer.register_load_state_dict_pre_hook(load.withhold_state))
            hooks.enter_context(optimizer.register_load_state_dict_post_hook(load.install_state, prepend=True))
        yield


class _ExactLoad:
    def withhold_state(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> dict[str, Any]:
        self._loaded, self._groups, self._state = state_dict, optimizer.param_groups, optimizer.state
        self._defaults = set(optimizer.defaults)
        return {**state_dict, "state": {}}

    def install_state(self, optimizer: Optimizer) -> None:
        for key in optimizer.defaults.keys() - self._defaults:  # added by `__setstate__`, so peers don't have them
            del optimizer.defaults[key]
        parameters = {}
        for group, new, loaded in zip(self._groups, optimizer.param_groups, self._loaded["param_groups"], strict=True):
            values = {key: value for key, value in new.items() if key in loaded or key in group}
            values |= {**loaded, "params": new["params"]}
            group.clear()
            group.update(values)
            parameters |= zip(loaded["params"], group["params"], strict=True)
        self._state.clear()
        self._state.update({parameters.get(key, key): value for key, value in self._loaded["state"].items()})
        optimizer.param_groups, optimizer.state = self._groups, self._state


def optimizers_in(stateful: Any, seen: set[int]) -> Iterator[Optimizer]:
    """Yield an object if it is an optimizer, and the optimizers that it wraps, except those whose ids are `seen`."""
    if id(stateful) in seen:
        return
    seen.add(id(stateful))
    attributes = getattr(stateful, "__dict__", {})
    if "_optimizer_load_state_dict_pre_hooks" in attributes:  # a wrapper may not have called Optimizer.__init__
        yield stateful
    for value in attributes.values():
        for inner in value[:64] if isinstance(value, list | tuple) else [value]:
            if isinstance(inner, Optimizer):
                yield from optimizers_in(inner, seen)
