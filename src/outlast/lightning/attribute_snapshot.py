"""Snapshots of the plain attributes of Python objects: find what user code changed, undo it, or repeat it elsewhere.

A snapshot is a tree of nodes. It shares every unchanged subtree with the previous one, so taking it costs about one
identity comparison per attribute.
"""

import argparse
import dataclasses
import functools
import random
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from operator import is_
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torchmetrics import Metric, MetricCollection

from outlast.lightning.value_encoding import Encoded, UnsupportedValue, concatenate, encode, join
from outlast.lightning.weight_changes import tensor_signature

Path = tuple[Any, ...]
"""The attribute names, keys and indices that lead from the roots to a value."""

METRICS = (Metric, MetricCollection)
MAX_DEPTH = 8
"""The deepest nesting of collections and helper objects that a snapshot inspects. Submodules don't count."""
_SAMPLES = 16
"""The number of items of a long collection that are checked for in-place changes."""
_SMALL_ELEMENTS = 4096
_SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
_FRAMEWORK_NAMES = frozenset(
    {*vars(nn.Module()), "_trainer", "trainer", "_current_fx_name", "_metric_attributes", "_device", "_dtype"}
    | {"_hparams_initial", "log", "log_dict"}
) - {"training"}
_METRIC_NAMES = _FRAMEWORK_NAMES | {"update", "compute", "forward", "reset", "_defaults", "_reductions", "_persistent"}
_STATEFUL: Mapping[Any, tuple[Callable[[Any], Any], Callable[[Any, Any], Any]]] = {
    (Optimizer, LRScheduler): (lambda o: o.state_dict(), lambda o, state: o.load_state_dict(state)),
    torch.Generator: (
        lambda g: g.get_state().numpy().tobytes(),
        lambda g, state: g.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8)),
    ),
    random.Random: (lambda g: g.getstate(), lambda g, state: g.setstate(state)),
    np.random.RandomState: (lambda g: g.get_state(), lambda g, state: g.set_state(state)),
    np.random.Generator: (lambda g: g.bit_generator.state, lambda g, state: setattr(g.bit_generator, "state", state)),
}
"""Classes -> functions that get and set the state of an instance."""


class Kind(Enum):
    """The category of a value in a snapshot, which determines how it is copied and compared."""

    SCALAR = auto()
    ARRAY = auto()
    SEQUENCE = auto()
    SET = auto()
    MAPPING = auto()
    OBJECT = auto()
    STATEFUL = auto()
    OPAQUE = auto()
    """A value whose replacement is detected, but whose contents are not inspected."""


@dataclass(eq=False, slots=True)
class Node:
    """One value in an attribute snapshot, with what is needed to detect and undo later changes to it.

    Attributes:
        value: The live object, which may have changed since.
        kind: How the value is tracked.
        content: Child nodes of a collection or object; a copy of a set, an array (unless it is large) or a state.
        signature: The value that is compared to detect a change in place.
        is_activation: Whether the value is, or directly contains, a tensor that is part of an autograd graph.
    """

    value: Any
    kind: Kind
    content: Any = None
    signature: Any = None
    is_activation: bool = False
    _encoded: Encoded | None = None
    _span: tuple[int, int, Encoded] | None = None
    """The start, end and encoding of the longest range of a sequence's items that has been encoded so far."""

    def extended(self, value: Any, items: list[Any], added: list["Node"]) -> "Node":
        """Return the node of a sequence that begins with this node's unchanged items."""
        is_activation = self.is_activation or any(child.is_activation for child in added)
        return Node(value, Kind.SEQUENCE, self.content + added, items, is_activation, _span=self._span)

    def encoded_items(self, start: int) -> list[Encoded]:
        """Return the parts that `join` needs for a sequence's items from `start`, reusing those already combined."""
        span, end = self._span, len(self.content)
        known, first_new = ([span[2]], span[1]) if span and span[0] == start else ([], start)
        parts = known + [child.encoded() for child in self.content[first_new:]]
        if end - start > (span[1] - span[0] if span else _SAMPLES):
            self._span = start, end, concatenate(parts)
            return [self._span[2]]
        return parts

    def encoded(self) -> Encoded:
        """Return this node's value serialized as JSON text and tensors, or raise `UnsupportedValue`."""
        if self._encoded is None:
            if self.kind is Kind.SEQUENCE and not hasattr(self.value, "_fields"):
                self._encoded = encode(self.value, self.encoded_items(0))
            elif self.kind is Kind.MAPPING:
                self._encoded = encode(
                    self.value, [e for k, c in self.content.items() for e in (encode(k), c.encoded())]
                )
            elif self.kind is Kind.STATEFUL:
                self._encoded = self.content.encoded()
            elif self.kind is Kind.ARRAY and self.content is not None and not isinstance(self.value, nn.Parameter):
                self._encoded = encode(self.content, copy=False)
            else:
                self._encoded = encode(self.value, copy=False)
        assert self._encoded is not None
        return self._encoded


@dataclass(frozen=True)
class Scope:
    """Limits on which objects an attribute snapshot inspects, and on how much it copies.

    Attributes:
        opaque_types: Classes whose instances are tracked by identity only.
        opaque_ids: The ids of single objects that are tracked by identity only.
        registered_ids: Modules whose parameters and persistent buffers are tracked elsewhere, as are their submodules'.
        open_types: Classes whose instances are inspected even if a library defines them.
        max_items: A collection that is longer when it is first seen is opaque.
        max_copied_elements: A larger tensor isn't copied, so a change in place can't be undone.
    """

    opaque_types: tuple[type, ...] = ()
    opaque_ids: Collection[int] = ()
    registered_ids: Collection[int] = ()
    open_types: tuple[type, ...] = ()
    max_items: int = 100_000
    max_copied_elements: int = 2**24


def take_snapshot(roots: dict[str, Any], scope: Scope, previous: Node | None = None) -> Node:
    """Snapshot the attributes of the objects in `roots`, recursively. Return `previous` if nothing has changed."""
    return _Scanner(scope).scan(roots, previous, 0, False)


@functools.cache
def _is_helper(kind: type) -> bool:
    """Return whether instances of a class probably hold training state in their attributes."""
    if issubclass(kind, type | Enum) or not getattr(kind, "__dictoffset__", 0):
        return False
    if issubclass(kind, SimpleNamespace | argparse.Namespace) or hasattr(kind, "state_dict"):
        return not issubclass(kind, torch.jit.ScriptModule)
    if dataclasses.is_dataclass(kind) or kind.__module__ == "__main__":
        return True
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return bool(file) and "-packages/" not in file and not file.startswith(sysconfig.get_path("stdlib"))


@functools.cache
def _accessors(kind: type) -> tuple[Callable[[Any], Any], Callable[[Any, Any], Any]] | None:
    if issubclass(kind, random.SystemRandom):
        return None
    return next((functions for kinds, functions in _STATEFUL.items() if issubclass(kind, kinds)), None)


def _sample(length: int) -> Sequence[int]:
    return range(length) if length <= _SAMPLES else range(length - 1, -1, -(length // _SAMPLES))


def _array_signature(value: Any) -> Any:
    if isinstance(value, Tensor):
        return tensor_signature(value)
    return value.shape, value.dtype, value.flat[:: max(1, value.size // _SMALL_ELEMENTS)].tobytes()


class _Scanner:
    """Walks objects recursively to build one attribute snapshot, reusing the unchanged nodes of the previous one."""

    def __init__(self, scope: Scope) -> None:
        self._scope, self._seen = scope, set[int]()

    def scan(self, value: Any, old: Node | None, depth: int, registered: bool) -> Node:
        same = old if old is not None and old.value is value else None
        if type(value) in _SCALARS or isinstance(value, Enum | np.generic):
            return same or Node(value, Kind.SCALAR)
        if isinstance(value, Tensor | np.ndarray):
            return self._array(value, same, depth)
        scope, key = self._scope, id(value)
        if not (depth > MAX_DEPTH or key in self._seen or key in scope.opaque_ids):
            if not isinstance(value, tuple):
                self._seen.add(key)
            if not isinstance(value, scope.opaque_types) and (node := self._composite(value, old, depth, registered)):
                return node
        return same if same and same.kind is Kind.OPAQUE else Node(value, Kind.OPAQUE)

    def _composite(self, value: Any, old: Node | None, depth: int, registered: bool) -> Node | None:
        same = old if old is not None and old.value is value else None
        if isinstance(value, list | tuple | deque | dict | set):
            if len(value) > self._scope.max_items and (old is None or old.kind is Kind.OPAQUE):
                sample = [id(value[i]) for i in _sample(len(value))] if isinstance(value, list) else None
                return same if same and same.signature == sample else Node(value, Kind.OPAQUE, signature=sample)
            if isinstance(value, set):
                return same if same and same.content == value else Node(value, Kind.SET, set(value))
            if isinstance(value, dict):
                return self._members(value, Kind.MAPPING, value, old, depth + 1, False)
            return self._sequence(value, old, depth + 1)
        if accessors := _accessors(type(value)):
            previous = same.content if same else None
            state = _Scanner(Scope()).scan(accessors[0](value), previous, 0, False)
            return same if same and previous and _equal(previous, state) else Node(value, Kind.STATEFUL, state)
        if not (_is_helper(type(value)) or isinstance(value, self._scope.open_types)):
            return None
        skipped = _METRIC_NAMES if isinstance(value, METRICS) else _FRAMEWORK_NAMES
        members = {name: member for name, member in vars(value).items() if name not in skipped}
        if not isinstance(value, nn.Module):
            return self._members(value, Kind.OBJECT, members, same, depth + 1, False)
        members |= value._modules
        if registered := registered or id(value) in self._scope.registered_ids:
            members |= {name: value._buffers.get(name) for name in sorted(value._non_persistent_buffers_set)}
        else:
            members |= value._buffers | value._parameters
        return self._members(value, Kind.OBJECT, members, same, depth, registered)

    def _array(self, value: Any, same: Node | None, depth: int) -> Node:
        signature = _array_signature(value)
        if same and same.signature == signature:
            return same
        is_activation = isinstance(value, Tensor) and value.grad_fn is not None
        is_cheap = is_activation or depth > MAX_DEPTH or isinstance(value, nn.Parameter)
        limit = _SMALL_ELEMENTS if is_cheap else self._scope.max_copied_elements
        if isinstance(value, np.ndarray):
            return Node(value, Kind.ARRAY, value.copy() if value.size <= limit else None, signature)
        copy = value.detach().clone() if signature and value.numel() <= limit else None
        return Node(value, Kind.ARRAY, copy, signature, is_activation)

    def _sequence(self, value: Any, old: Node | None, depth: int) -> Node:
        items = [*value]
        old = old if old is not None and old.kind is Kind.SEQUENCE else None
        known: list[Node] = old.content if old else []
        if old and len(known) <= len(items) and all(map(is_, old.signature, items)):
            if all(self.scan(items[i], known[i], depth, False) is known[i] for i in _sample(len(known))):
                if old.value is value and len(known) == len(items):
                    return old
                return old.extended(value, items, [self.scan(item, None, depth, False) for item in items[len(known) :]])
            self._seen -= set(map(id, items))
        children = [self.scan(item, known[i] if i < len(known) else None, depth, False) for i, item in enumerate(items)]
        return Node(value, Kind.SEQUENCE, children, items, any(child.is_activation for child in children))

    def _members(
        self, value: Any, kind: Kind, members: Mapping[Any, Any], old: Node | None, depth: int, registered: bool
    ) -> Node:
        """Return the snapshot node for a mapping's items or an object's attributes, reusing `old` if unchanged.

        The node's signature holds the keys, the values, and the keys of mutable values.
        """
        old = old if old is not None and old.kind is kind else None
        known: dict[Any, Node] = old.content if old else {}
        keys, values = [*members], [*members.values()]
        if old and old.value is value and keys == old.signature[0] and all(map(is_, old.signature[1], values)):
            mutable = old.signature[2]
            scanned = {key: self.scan(members[key], known[key], depth, registered) for key in mutable}
            if all(known[key] is child for key, child in scanned.items()):
                return old
            children = known | scanned
        else:
            children = {key: self.scan(member, known.get(key), depth, registered) for key, member in members.items()}
            mutable = [key for key, child in children.items() if child.kind is not Kind.SCALAR]
        is_activation = kind is Kind.MAPPING and any(children[key].is_activation for key in mutable)
        return Node(value, kind, children, (keys, values, mutable), is_activation)


# Differences -----------------------------------------------------------------------------------------


class Change(NamedTuple):
    """A difference between two snapshots.

    Attributes:
        path: The location of the value.
        action: "set" assigns a value, "fill" replaces its contents in place, "append" extends a list, "delete".
        old: The previous node, if there was one.
        new: The present node, if there is one.
        in_metric: Whether the value is inside a torchmetrics object.
    """

    path: Path
    action: str
    old: Node | None
    new: Node | None
    in_metric: bool

    def encoded(self) -> Encoded | None:
        """Serialize this change for a checkpoint or another group, or return None if its value is unsupported."""
        new = self.new
        try:
            if new is None:
                value = encode(None)
            elif self.action == "append":
                value = join(["list"], new.encoded_items(len(self.old.content) if self.old else 0))
            elif self.action == "set" and new.kind is Kind.STATEFUL:
                return None
            elif self.action == "fill" and new.kind is Kind.ARRAY:
                value = encode(_detached(new.value) if new.content is None else new.content, copy=False)
            else:
                value = new.encoded()
            return join(["tuple"], [encode(self.path), encode(self.action), value])
        except (UnsupportedValue, RecursionError):
            return None


def _detached(array: Any) -> Any:
    return array.detach() if isinstance(array, Tensor) else array


def describe(path: Path) -> str:
    """Format an attribute path as a dotted name, such as `module.losses`."""
    return ".".join(map(str, path))


def find_changes(old: Node, new: Node) -> list[Change]:
    """Return what changed between two snapshots. Activations that submodules keep from their forward don't count."""
    return [*_changes(old, new, (), False, False)]


def _changes(old: Node | None, new: Node, path: Path, in_metric: bool, in_layer: bool) -> Iterator[Change]:
    if old is new or (in_layer and not in_metric and new.is_activation and new.kind is not Kind.MAPPING):
        return
    is_same = old is not None and old.value is new.value
    if old is not None and is_same and old.kind is not new.kind:
        return  # another attribute refers to it too, and was visited first
    is_like = old is not None and old.kind is new.kind and type(old.value) is type(new.value)
    if new.kind is Kind.OBJECT or (new.kind is Kind.MAPPING and is_like and not _has_layer_keys(old, new)):
        known = old.content if old and (is_same or new.kind is Kind.MAPPING) else {}
        if new.kind is Kind.OBJECT and not is_same:
            yield Change(path, "set", old, new, in_metric)
        in_metric |= isinstance(new.value, METRICS)
        in_layer |= len(path) > 1 and isinstance(new.value, nn.Module)
        for key in known.keys() - new.content.keys():
            yield Change((*path, key), "delete", known[key], None, in_metric)
        for key, child in new.content.items():
            if key not in known and new.kind is Kind.MAPPING and type(child.value) is list:
                yield Change((*path, key), "append", None, child, in_metric)
            elif known.get(key) is not child:
                yield from _changes(known.get(key), child, (*path, key), in_metric, in_layer)
    elif old is not None and is_like and new.kind is Kind.SEQUENCE:
        before, after = old.content, new.content
        is_mutable = not isinstance(new.value, tuple)
        if len(before) <= len(after) and (after[: len(before)] == before or all(map(_equal, before, after))):
            if len(before) < len(after):
                yield Change(path, "append" if is_mutable else "set", old, new, in_metric)
        elif len(before) == len(after) and (is_mutable or all(map(is_, old.signature, new.signature))) and is_same:
            for i, (a, b) in enumerate(zip(before, after, strict=True)):
                yield from _changes(a, b, (*path, i), in_metric, in_layer)
        else:
            yield Change(path, "fill" if is_same and is_mutable else "set", old, new, in_metric)
    elif old is None or not _equal(old, new):
        yield Change(path, "fill" if is_same else "set", old, new, in_metric)
        if new.kind is Kind.STATEFUL and not is_same:
            yield Change(path, "fill", None, new, in_metric)


def _has_layer_keys(*mappings: Node | None) -> bool:
    """Return whether a mapping is keyed by layers, which can't be part of a checkpointed path."""
    return any(isinstance(next(iter(mapping.content), None), nn.Module) for mapping in mappings if mapping)


def _equal(a: Node, b: Node) -> bool:
    """Return whether two snapshot nodes hold equal values."""
    if a is b:
        return True
    if a.kind is not b.kind or type(a.value) is not type(b.value):
        return False
    match a.kind:
        case Kind.SCALAR:
            return bool(a.value == b.value or (a.value != a.value and b.value != b.value))
        case Kind.SET:
            return a.content == b.content
        case Kind.ARRAY if all(node.content is not None for node in (a, b)):
            x, y = a.content, b.content
            if x.dtype != y.dtype or x.shape != y.shape or getattr(x, "device", None) != getattr(y, "device", None):
                return False
            return bool(((x == y) | ((x != x) & (y != y))).all())
        case Kind.SEQUENCE:
            return len(a.content) == len(b.content) and all(map(_equal, a.content, b.content))
        case Kind.MAPPING | Kind.OBJECT:
            is_comparable = (a.kind is Kind.MAPPING or a.value is b.value) and a.signature[0] == b.signature[0]
            return is_comparable and all(map(_equal, a.content.values(), b.content.values()))
        case Kind.STATEFUL:
            return a.value is b.value and _equal(a.content, b.content)
        case _:
            return a.value is b.value and a.signature == b.signature


def find_metrics(node: Node, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the torchmetrics objects in a snapshot, with their paths."""
    if isinstance(node.value, METRICS) and node.kind is Kind.OBJECT:
        yield path, node.value
    if node.kind in (Kind.OBJECT, Kind.MAPPING):
        for key in node.signature[2]:
            yield from find_metrics(node.content[key], (*path, key))
    elif node.kind is Kind.SEQUENCE and node.content and node.content[0].kind is Kind.OBJECT:
        for i, child in enumerate(node.content):
            yield from find_metrics(child, (*path, i))


# Changing the live objects ---------------------------------------------------------------------------

MISSING: Any = object()


def resolve(roots: Any, path: Sequence[Any]) -> Any:
    """Follow a path of attribute names, keys and indices from `roots`, and return the value there or `MISSING`."""
    for key in path:
        if isinstance(roots, dict):
            roots = roots.get(key, MISSING)
        elif isinstance(roots, list | tuple | deque) and isinstance(key, int):
            roots = roots[key] if key < len(roots) else MISSING
        elif roots is not MISSING:
            roots = getattr(roots, str(key), MISSING)
    return roots


def apply_change(roots: dict[str, Any], path: Path, action: str, value: Any) -> None:
    """Set, fill, append to or delete the value at an attribute path. Do nothing if its owner doesn't exist."""
    owner, present = resolve(roots, path[:-1]), resolve(roots, path)
    if owner is MISSING or owner is None:
        return
    if action == "append" and isinstance(present, list | deque):
        present.extend(value)
    elif action == "fill" and _fill(present, value):
        return
    elif action != "fill" or not (present is MISSING or present is None):
        _assign(owner, path[-1], MISSING if action == "delete" else value)


def _assign(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, dict | list | deque):
        if value is not MISSING:
            owner[key] = value
        elif isinstance(owner, dict):
            owner.pop(key, None)
    elif isinstance(owner, nn.Module) and key not in vars(owner):
        if value is not MISSING:
            setattr(owner, key, value)
        elif key in owner._modules or key in owner._buffers or key in owner._parameters:
            delattr(owner, key)
    elif value is MISSING:
        vars(owner).pop(key, None)
    else:
        vars(owner)[key] = value


def _fill(target: Any, value: Any) -> bool:
    """Overwrite a tensor, collection or stateful object in place with `value`. Return whether that was possible."""
    if accessors := _accessors(type(target)):
        accessors[1](target, value)
    elif isinstance(target, Tensor) and (target.shape, target.dtype) == (value.shape, value.dtype):
        with torch.inference_mode(target.is_inference()):
            target.detach().copy_(value)
    elif isinstance(target, Tensor):
        target.data = value.clone()
    elif isinstance(target, np.ndarray) and target.shape == value.shape:
        target[...] = value
    elif isinstance(target, list | deque):
        target.clear()
        target.extend(value)
    elif isinstance(target, set):
        target.clear()
        target.update(value)
    else:
        return False
    return True


def restore(target: Node, present: Node | None, path: Path = ()) -> list[Path]:
    """Reset objects in place to the snapshot `target`, skipping what is unchanged in the snapshot `present`.

    Returns:
        The paths of tensors that are too large to have been copied, and so keep their present contents.
    """
    if target is present:
        return []
    present = present if present and present.value is target.value and present.kind is target.kind else None
    value, children = target.value, []
    if target.kind in (Kind.OBJECT, Kind.MAPPING):
        known = present.content if present else {}
        for key in [*(known if present or target.kind is Kind.OBJECT else value)]:
            if key not in target.content:
                _assign(value, key, MISSING)
        for key, child in target.content.items():
            if key not in known or known[key].value is not child.value:
                _assign(value, key, child.value)
        children = [(child, known.get(key), key) for key, child in target.content.items()]
    elif target.kind is Kind.SEQUENCE:
        _fill(value, target.signature)
        others = present.content if present else []
        children = [(c, others[i] if i < len(others) else None, i) for i, c in enumerate(target.content)]
    elif target.kind is Kind.SET:
        _fill(value, target.content)
    elif target.kind is Kind.STATEFUL:
        restore(target.content, None)
        _fill(value, target.content.value)
    elif target.kind is Kind.ARRAY and _array_signature(value) != target.signature:
        if target.content is None:
            return [path]
        _fill(value, target.content)
        target.signature = _array_signature(value)
    return [
        lost for child, other, key in children if child is not other for lost in restore(child, other, (*path, key))
    ]
