"""Plain attributes of a custom loop's objects as state: an EMA's counter, a curriculum's stage, a running center."""

import copy
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from outlast.numerics.tensor_hash import tensor_bytes

MAX_VALUES = 1000
"""The maximum number of elements in a tracked attribute. It bounds the cost of comparing attributes in every step."""
MAX_BYTES = 64 << 20
"""The size in bytes of the largest tensor attribute that is stored in checkpoints."""
MAX_COUNTER_BYTES = 1 << 20
"""The size in bytes of the largest tensor attribute that is copied to undo the effects of a recomputed microbatch."""

_BUILTIN = frozenset(vars(nn.Module()))
_OPTIMIZER_BUILTIN = frozenset({"state", "param_groups", "defaults", "step", "_opt_called"})
_SCALARS = (type(None), bool, int, float, str, np.number, np.bool_, Enum, torch.dtype)
_CONTAINERS = (list, tuple, dict, set, deque)
_MISSING = object()

Key = tuple[str, str]
"""The names of an object and of its attribute."""


@dataclass(frozen=True, eq=False)
class _Snapshot:
    """A snapshot of one attribute.

    Attributes:
        value: The live object.
        signature: A signature that is equal for two snapshots if nothing has changed between them.
        parts: All objects that the value contains, referenced so that their ids aren't reused.
        is_storable: Whether the value consists of plain values and tensors without an autograd graph.
    """

    value: Any
    signature: list[Any]
    parts: list[Any]
    is_storable: bool

    @classmethod
    def of(cls, value: Any) -> "_Snapshot":
        signature, parts, is_storable = list[Any](), [value], True
        for part in parts:
            if isinstance(part, _SCALARS):
                signature.append(repr(part))
            elif type(part) in _CONTAINERS and len(parts) + len(part) <= MAX_VALUES:
                signature.append((type(part), len(part)))
                parts += [*part, *part.values()] if isinstance(part, dict) else part
            elif type(part) is Tensor and not (part.requires_grad or part.is_inference() or part.is_meta):
                is_dense = part.layout == torch.strided and not (part.is_quantized or part.is_nested)
                is_small = is_dense and part.is_cpu and 0 < part.numel() <= MAX_VALUES  # `.data` bypasses the version
                signature.append((id(part), part._version, is_small and bytes(tensor_bytes(part.resolve_conj()))))
                is_storable &= is_dense and part.nbytes <= MAX_BYTES
            elif type(part) is torch.Generator and part is value:
                signature.append(bytes(tensor_bytes(part.get_state())))
            elif type(part) is np.ndarray and part.size <= MAX_VALUES and part.dtype.kind in "biuf":
                signature.append(part.tobytes())
            else:
                signature.append(id(part))
                is_storable &= part is _MISSING
        return cls(value, signature, parts, is_storable)

    def differs(self, value: Any) -> bool:
        if value is self.value and isinstance(value, _SCALARS):
            return False
        return _Snapshot.of(value).signature != self.signature


_ABSENT = _Snapshot.of(_MISSING)


class ScriptAttributes:
    """Checkpoints plain Python attributes that a script changes outside microbatches, such as an EMA's counter.

    An attribute that is assigned inside a microbatch is treated as a cache, and isn't stored.

    Args:
        owners: Returns the objects whose attributes are tracked, by name.
        warn: Logs a warning, once per text.
    """

    _outlast_label = "ScriptAttributes"
    compared = False
    """Not compared between replica groups, because the leader may fill a cache when it evaluates alone."""
    followed = False
    """Not sent to a group that replays an optimizer step, because its script makes the same changes."""

    def __init__(self, owners: Callable[[], Mapping[str, Any]], warn: Callable[[str], None]) -> None:
        self._list_owners, self._warn = owners, warn
        self._owners = owners()
        self._initial_owners = frozenset(self._owners)
        self._caches, self._counters = set[Key](), set[Key]()
        self._initial = {key: _Snapshot.of(value) for key, value in self._attributes()}
        self._copies = {key: _copied(each.value) for key, each in self._initial.items() if each.is_storable}
        self._before: dict[Key, _Snapshot] = {}

    def _attributes(self) -> Iterator[tuple[Key, Any]]:
        for prefix, owner in self._owners.items():
            values = vars(owner)
            for name in values.keys() - (_OPTIMIZER_BUILTIN if isinstance(owner, Optimizer) else _BUILTIN):
                if (prefix, name) not in self._caches:
                    yield (prefix, name), values[name]

    def _changed(self, since: Mapping[Key, _Snapshot]) -> dict[Key, Any]:
        return {key: value for key, value in self._attributes() if since.get(key, _ABSENT).differs(value)}

    def before_microbatches(self) -> None:
        """Snapshot the tracked attributes, so that `after_microbatches` can see which ones the microbatches changed."""
        self._before = {key: _Snapshot.of(v) for key, v in self._changed(self._initial).items()}

    def after_microbatches(self) -> None:
        """Stop tracking the attributes that the step's microbatches changed: except for counters, they are caches."""
        self._caches |= self._changed(self._initial | self._before).keys() - self._counters
        self._before = {}

    def add_counter(self, key: Key) -> None:
        """Mark an attribute as a counter, which is checkpointed even though microbatches change it."""
        self._counters.add(key)
        self._caches.discard(key)

    def state_dict(self) -> dict[str, Any]:
        """Return the tracked attributes that differ from their initial values.

        If one of an object's changed attributes can't be serialized, all of that object's attributes are omitted.
        """
        self._owners = self._list_owners()
        changed = {key: v for key, v in self._changed(self._initial).items() if key[0] in self._initial_owners}
        unstorable = {key for key, value in changed.items() if not self._is_storable(key, value)}
        for prefix, name in sorted(unstorable):
            value = changed[prefix, name]
            if callable(value) or not (name[0] == "_" or isinstance(value, Tensor)):  # the others are caches
                self._warn(
                    f"warning: {prefix}.{name} has changed and can't be stored in a checkpoint, so a resume resets "
                    f"all plain Python attributes of {prefix}; if training depends on them, use register_buffer() or "
                    "get_extra_state()"
                )
                break
        skipped = {prefix for prefix, _ in unstorable}
        return {
            f"{key[0]}.{key[1]}": {
                "value": _copied(value, clones=False),
                "in_place": value is self._initial.get(key, _ABSENT).value,
                "is_counter": key in self._counters,
            }
            for key, value in sorted(changed.items())
            if key[0] not in skipped and (key in self._initial or key[1][0] != "_")  # else a library's bookkeeping
        }

    def _is_storable(self, key: Key, value: Any) -> bool:
        if isinstance(value, torch.Generator):
            return value is self._initial.get(key, _ABSENT).value
        return _Snapshot.of(value).is_storable

    def load_state_dict(self, stored: Mapping[str, Any]) -> None:
        """Set the tracked attributes to the stored values, and reset all others to their initial values."""
        for path in self.state_dict().keys() - stored.keys():
            prefix, _, name = path.rpartition(".")
            if (prefix, name) in self._copies:
                self._assign((prefix, name), _copied(self._copies[prefix, name]), in_place=True)
            elif (prefix, name) not in self._initial:
                del vars(self._owners[prefix])[name]
        for path, entry in stored.items():
            prefix, _, name = path.rpartition(".")
            if entry["is_counter"]:
                self.add_counter((prefix, name))
            if prefix in self._owners and (prefix, name) not in self._caches:
                self._assign((prefix, name), entry["value"], entry["in_place"])

    def _assign(self, key: Key, value: Any, in_place: bool) -> None:
        """Set an attribute, in place if requested, because the script may hold a reference to the old value."""
        target = self._initial.get(key, _ABSENT).value
        vars(self._owners[key[0]])[key[1]] = _overwrite(target, value) if in_place else value


class ForwardCounters:
    """Attributes and non-persistent buffers that every forward pass increments, such as the token counts of experts.

    A recomputed microbatch must not be counted twice.
    """

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        self._modules = modules
        self.keys: list[Key] = [
            (prefix, name)
            for prefix, module in modules.items()
            for name in sorted({*vars(module), *module._non_persistent_buffers_set} - _BUILTIN)
        ]
        """The counters' module and attribute names. Until `narrow` is called, every attribute is a candidate."""

    def values(self) -> dict[Key, Any]:
        """Return a copy of each counter's current value, for a later `restore`."""
        found = {key: getattr(self._modules[key[0]], key[1], None) for key in self.keys}
        return {
            key: _copied(value)
            for key, value in found.items()
            if (type(value) is Tensor and _Snapshot.of(value).is_storable and value.nbytes <= MAX_COUNTER_BYTES)
            or type(value) in (int, float, list)
        }

    def narrow(self, before: Mapping[Key, Any], first: Mapping[Key, Any], second: Mapping[Key, Any]) -> None:
        """Keep only the attributes that changed both times that one microbatch was computed.

        A cache changes only the first time. The arguments are the values before, between and after the two passes.
        """
        common = [key for key in before if key in first and key in second]
        self.keys = [
            key for key in common if _has_grown(before[key], first[key]) and _has_grown(first[key], second[key])
        ]

    def restore(self, values: Mapping[Key, Any]) -> None:
        """Reset the counters to a copy that `values` returned earlier."""
        for prefix, name in values.keys() & self.keys:
            module = self._modules[prefix]
            setattr(module, name, _overwrite(getattr(module, name), values[prefix, name]))


def _has_grown(old: Any, new: Any) -> bool:
    if isinstance(old, Tensor) and isinstance(new, Tensor):
        return old.shape != new.shape or not torch.equal(old.nan_to_num(), new.nan_to_num().to(old))
    return len(old) != len(new) if isinstance(old, list) and isinstance(new, list) else repr(old) != repr(new)


def _copied(value: Any, clones: bool = True) -> Any:
    """Copy an attribute's value, including nested containers but not the tensors in them.

    A value that is itself a small tensor is cloned if `clones` is set. A generator is replaced by its state.
    """
    if type(value) is dict:
        return {key: _copied(item, clones=False) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_copied(item, clones=False) for item in value)
    if isinstance(value, torch.Generator):
        return value.get_state()
    if type(value) is Tensor:
        return value.clone() if clones and value.nbytes <= MAX_COUNTER_BYTES else value
    return copy.copy(value) if type(value) in (set, deque, np.ndarray) else value


def _overwrite(target: Any, value: Any) -> Any:
    """Copy `value` into `target` in place and return `target`; if that isn't possible, return `value`."""
    if isinstance(target, torch.Generator):
        return target.set_state(value.cpu())
    if type(target) is not type(value) or target is value:
        return value
    if isinstance(target, Tensor | np.ndarray):
        if target.shape != value.shape or target.dtype != value.dtype or getattr(target, "requires_grad", False):
            return value
        target[...] = value
    elif isinstance(target, list | deque | dict | set):
        target.clear()
        (target.update if isinstance(target, dict | set) else target.extend)(value)
    else:
        return value
    return target
