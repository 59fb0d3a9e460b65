"""Snapshots of the objects that are reachable from some roots, to find what has changed since, or to undo it."""

import dataclasses
import functools
import gc
import hashlib
import io
import itertools
import math
import operator
import sys
import types
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor, nn
from torch.utils.data import Dataset
from torch.utils.hooks import RemovableHandle

from outlast.core.gradients.numerics.rng import generator_states
from outlast.core.gradients.numerics.tensor_hash import device_hash, host_bytes, tensor_from_bytes
from outlast.core.parallel.shards import local
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.state.tracking.content_hash import hash_contents
from outlast.programs.state.tracking.objects import (
    MISSING,
    Kind,
    LoopNumber,
    Scope,
    assign,
    attributes,
    fill,
    is_table,
    kind_of_class,
    raw_memory,
)
from outlast.utils.references import referents
from outlast.utils.stored_types import DICTS, FROZEN_DICTS, SCALARS

MAX_OBJECTS = 100_000
"""How many objects a snapshot has, unless it is complete. Those closest to the roots come first."""
MAX_INSPECTED_ITEMS = 2048
"""How many items of a collection are inspected. Of a longer one, a sample is."""
MAX_FIELDS = 2_000_000
"""How many fields of a long collection's items are compared besides that sample."""
_HASH_TYPE = type(hashlib.sha256())
MAX_HASHED_BYTES = 16 << 20
"""The size of the largest array or CPU tensor that is always compared completely. Of others, a sample is."""
_MAX_NESTED_ITEMS = 20_000
"""A complete snapshot only hashes the items of nested collections that seem to have more than this together."""
_SAMPLED_ELEMENTS = 4096
_SAMPLED_ITEMS = 256
_READ_FAILURE = "outlast was reading {}, to find out whether training changes it"
_COLLECTIONS = (Kind.SEQUENCE, Kind.SET, Kind.DICT)
_EXTENSIBLE = (*_COLLECTIONS, Kind.GENERATOR)
KEYED = (Kind.DICT, Kind.VARIABLES, Kind.OBJECT)

Path = tuple[Any, ...]
"""The attribute names, keys and indices that lead from the roots to a value."""


class Limits(NamedTuple):
    """Bounds on the cost of a snapshot.

    Attributes:
        objects: How many objects it has.
        items: How many items of a sequence it inspects.
        length: The length of the longest sequence that it copies. For dictionaries and sets it is a 50th.
        elements: The size of the largest tensor that it always copies.
        hashed_bytes: See `MAX_HASHED_BYTES`. If it is None, tensors aren't read, so the host never waits for a GPU.
            Tensors up to this size are copied too, until they add up to four times as much.
        is_complete: Whether `Snapshot.compare_completely` also covers the items that aren't inspected.
    """

    objects: int = MAX_OBJECTS
    items: int = MAX_INSPECTED_ITEMS
    length: int = 50_000_000
    elements: int = 1 << 16
    hashed_bytes: int | None = MAX_HASHED_BYTES
    is_complete: bool = False


COMPLETE = Limits(objects=sys.maxsize, length=sys.maxsize, is_complete=True)
"""The limits for the state of a checkpoint, under which no change is missed."""


@dataclass(eq=False)
class Entry:
    """One object in a snapshot.

    Attributes:
        value: The live object, which may have changed since.
        kind: How it is tracked.
        contents: A shallow copy, or None if the object is too large.
        signature: What is compared if the contents aren't.
        parent: The object through which it was reached first.
        key: Its name, key or index there.
        sample_of: The long collection for whose other items this object stands, if any.
        num_alike: The product of the numbers of objects in the collections on the way to this one.
    """

    value: Any
    kind: Kind
    contents: Any = None
    signature: Any = None
    parent: "Entry | None" = None
    key: Any = None
    sample_of: "Entry | None" = None
    num_alike: int = 1

    @functools.cached_property
    def owners(self) -> list["Entry"]:
        """The objects on the way from a root to this one, including both."""
        return [*(self.parent.owners if self.parent else ()), self]

    @functools.cached_property
    def name(self) -> str:
        """The expression by which the program knows the object, such as `ema.shadow['bias']`."""
        if self.kind is Kind.VARIABLES:
            return str(self.value.get("__name__")).removeprefix("__main__")
        return self.parent.name_of(self.key) if self.parent else str(self.key)

    def name_of(self, key: Any) -> str:
        """Return the name of one of the object's members."""
        if self.kind in (Kind.OBJECT, Kind.VARIABLES):
            return self.name if key == "cell_contents" else f"{self.name}.{key}".lstrip(".")
        return f"{self.name}[{repr(key) if type(key) in SCALARS else f'#{self._positions[id(key)]}'}]"

    @functools.cached_property
    def _positions(self) -> dict[int, int]:
        return {id(key): i for i, key in enumerate(self.contents or self.value)}


class Change(NamedTuple):
    """A difference between an object and its snapshot.

    Attributes:
        entry: The object's snapshot.
        action: "set" or "delete" for a member; "append" or "fill" for the object itself; "replace" for a long
            collection whose items have changed in place.
        key: The member's key, or `MISSING`.
        value: The member's value, the appended items, or the new contents. `MISSING` if they can't be read.
    """

    entry: Entry
    action: str
    key: Any
    value: Any

    @property
    def path(self) -> Path:
        """The location of the change."""
        return tuple(key for key in (*(owner.key for owner in self.entry.owners), self.key) if key is not MISSING)

    @property
    def name(self) -> str:
        """The name of what has changed."""
        return self.entry.name if self.key is MISSING else self.entry.name_of(self.key)

    @property
    def subject(self) -> tuple[str, bool]:
        """The name, and whether the change is in place. An object may be edited and then replaced under its name."""
        return self.name, self.key is MISSING

    @property
    def old(self) -> Any:
        """The member's earlier value, or `MISSING`."""
        return MISSING if self.key is MISSING else self.entry.contents.get(self.key, MISSING)

    @property
    def is_new_variable(self) -> bool:
        """Whether a variable was assigned for the first time."""
        return self.entry.kind is Kind.VARIABLES and self.old is MISSING

    @property
    def dataset(self) -> str:
        """The name of the dataset that has changed, if any."""
        return next((owner.name for owner in self.entry.owners if issubclass(type(owner.value), Dataset)), "")

    @property
    def is_activation(self) -> bool:
        """Whether a layer has kept a tensor with an autograd graph, or a variable has kept a large one."""
        owners = self.entry.owners
        parts = self.value[:8] if type(self.value) in (list, tuple) else [self.value]
        if not (sizes := [t.numel() for t in parts if issubclass(type(t), Tensor) and t.grad_fn]):
            return False
        in_layer = any(isinstance(owner.value, nn.Module) for owner in owners[1:])
        return in_layer or (owners[0].kind is Kind.VARIABLES and max(sizes) > _SAMPLED_ELEMENTS)

    @property
    def is_equal(self) -> bool:
        """Whether a value was only replaced or overwritten by an equal one, as far as that can be told."""
        entry = self.entry
        if entry.kind is Kind.ARRAY:
            if entry.contents is not None:
                return is_equal_array(entry.contents, entry.value)
            return type(entry.signature) is tuple and entry.signature[0] == array_hash(entry.value)
        return self.action != "append" and _is_equal(entry.contents if self.key is MISSING else self.old, self.value, 4)

    def undo(self) -> bool:
        """Put the earlier value back. Return False if the snapshot has no copy of it."""
        entry = self.entry
        if entry.contents is None:
            return False
        if self.key is MISSING:
            fill(entry.value, entry.contents)
        else:
            assign(entry.value, self.key, self.old)
        return True


class Snapshot:
    """A shallow copy of each object that is reachable from `roots`, in `entries`, by the object's id.

    Args:
        roots: The objects to start from, by name.
        scope: Decides what is inspected.
        limits: Bound the cost.
        reuse: Given an object, returns an entry to use instead of reading it, or None.
        skipped: The ids of objects to omit, unless they are roots.
    """

    def __init__(
        self,
        roots: Mapping[Any, Any],
        scope: Scope,
        limits: Limits = Limits(),  # noqa: B008
        reuse: Callable[[Any], Entry | None] = lambda _: None,
        skipped: Collection[int] = (),
    ) -> None:
        self.roots = dict(roots)
        self.scope = scope
        self.limits = limits
        self.entries = dict[int, Entry]()
        self.next_hook_id = RemovableHandle.next_id
        """The number that PyTorch gives to the first hook that is registered after this snapshot."""
        self._fields: dict[Entry, list[Any]] = {}
        """The fields of all items of each long collection."""
        self._partly_inspected = list[Entry]()
        self._complete_hashes: dict[Entry, int] | None = None
        self.hashed_ids = set[int]()
        """The ids of the instances in long collections that have no entry, and that `compare_completely` has hashed."""
        self._edited = list[Entry]()
        """The partly inspected collections of which `compare_completely` has found an item to have changed."""
        self._uninspected = dict[int, Entry]()
        self._spare_bytes = 4 * (limits.hashed_bytes or 0)
        unhashed = list[Entry]()
        pending: deque[Any] = deque((None, name, value, None, 1) for name, value in roots.items())
        while pending and len(self.entries) < limits.objects:
            parent, key, value, sample_of, num_alike = pending.popleft()
            if id(value) in self.entries or kind_of_class(type(value)) is Kind.VALUE:
                continue
            reused = reuse(value)
            try:
                read = reused or self._read_unhashed(value)
            except Exception as e:
                e.add_note(_READ_FAILURE.format(parent.name_of(key) if parent else key))
                raise
            entry = Entry(value, read.kind, read.contents, read.signature, parent, key, sample_of, num_alike)
            self.entries[id(value)] = entry
            if entry.kind is Kind.ARRAY and not reused:
                unhashed.append(entry)
            members, is_sample = self._children(entry)
            children = [(key, each) for key, each in members if type(each) not in SCALARS and id(each) not in skipped]
            if limits.is_complete and entry.kind in _COLLECTIONS and entry.contents is not None:
                if num_alike * len(children) > _MAX_NESTED_ITEMS and not isinstance(value, tuple):
                    children = []
                    is_sample = True
                num_alike *= len(children)
                if is_sample or entry.kind is Kind.SET:
                    self._partly_inspected.append(entry)
            elif is_sample and not sample_of and limits.hashed_bytes and (fields := _fields_of_items(entry)):
                self._fields[entry] = fields
            sample_of = sample_of or (entry if is_sample else None)
            pending += [(entry, key, child, sample_of, num_alike) for key, child in children]
            if entry.kind in _EXTENSIBLE and type(value).__dictoffset__ and scope.is_users(type(value).__module__):
                pending.append((entry, "__dict__", attributes(value), entry.sample_of, entry.num_alike))
        _hash_arrays([(entry, limits) for entry in unhashed])

    def _children(self, entry: Entry) -> tuple[Iterable[tuple[Any, Any]], bool]:
        """Return the members of an object to inspect, and whether they are only a sample."""
        if entry.contents is None or entry.kind not in (*KEYED, Kind.SEQUENCE):
            return (), False
        contents = entry.contents
        count = 8 if entry.sample_of else self.limits.items
        count = {Kind.SEQUENCE: count, Kind.DICT: max(count, _SAMPLED_ITEMS)}.get(entry.kind, len(contents))
        stride = 1 if len(contents) <= count else -(-len(contents) // min(count, _SAMPLED_ITEMS))
        if entry.kind is Kind.SEQUENCE:
            return zip(itertools.count(0, stride), contents[::stride]), stride > 1
        return itertools.islice(contents.items(), 0, None, stride), stride > 1

    def read(self, value: Any, kind: Kind | None = None, copies: bool = True) -> Entry:
        """Return the present state of one object. Unless `copies` is set, a list or tensor is its own contents."""
        entry = self._read_unhashed(value, kind, copies)
        if entry.kind is Kind.ARRAY:
            _hash_arrays([(entry, self.limits)])
        return entry

    def _read_unhashed(self, value: Any, kind: Kind | None = None, copies: bool = True) -> Entry:
        """Like `read`, but leave the signature of a tensor or array to `_hash_arrays`."""
        kind = kind or self.scope.kind_of(value)
        entry = Entry(value, kind)
        if kind is Kind.ARRAY:
            self._read_array(entry, copies)
        elif kind is Kind.GENERATOR:
            entry.contents = generator_states({"": value})[""]
            entry.signature = self.limits.hashed_bytes is not None and hash_batch(entry.contents)
        elif kind is Kind.OPAQUE and self.limits.hashed_bytes:
            entry.signature = _opaque_signature(value)
        elif kind is Kind.ITERATOR:
            entry.signature = _position(value, 4)
        elif kind in _COLLECTIONS:
            self._read_collection(entry, copies)
        elif kind in KEYED:
            entry.contents = self.scope.members(value, kind)
        return entry

    def _read_array(self, entry: Entry, copies: bool) -> None:
        """Fill in the contents of a tensor or array, if the limits allow."""
        value = entry.value
        if not is_readable(value):
            return
        entry.signature = False  # until it is hashed
        if not copies:
            entry.contents = value
        elif self._reserve_copy(value):
            entry.contents = value.copy() if isinstance(value, np.ndarray) else value.detach().clone()

    def _read_collection(self, entry: Entry, copies: bool) -> None:
        """Fill in the items of a collection, or only its length if it is too long to copy."""
        value = entry.value
        kind = entry.kind
        base: Any = next(base for base in (list, tuple, *DICTS, set, deque) if issubclass(type(value), base))
        length = base.__len__(value)
        max_length = self.limits.length if kind is Kind.SEQUENCE else self.limits.length // 50
        if length > max_length:
            entry.signature = length
        elif kind is Kind.DICT:
            entry.contents = self.scope.members(value, kind)
        elif type(value) is tuple or (type(value) is list and not copies):
            entry.contents = value
        elif kind is Kind.SET:
            entry.contents = set(base.__iter__(value))
        else:
            entry.contents = list(base.__iter__(value))

    def _reserve_copy(self, value: Any) -> bool:
        """Return whether the limits allow a copy of a tensor or array, and count it."""
        size = math.prod(value.shape)
        is_trained = getattr(value, "requires_grad", False)
        if size <= (_SAMPLED_ELEMENTS if is_trained else self.limits.elements):
            return True
        if isinstance(value, nn.Parameter) or value.nbytes > min(self._spare_bytes, self.limits.hashed_bytes or 0):
            return False
        self._spare_bytes -= value.nbytes
        return True

    def unchanged(self, value: Any) -> Entry | None:
        """Return the entry of a large tensor or array that hasn't changed, so that a later snapshot needn't copy it."""
        entry = self.entries.get(id(value))
        if not entry or entry.kind is not Kind.ARRAY or entry.contents is None or value.nbytes <= _SAMPLED_ELEMENTS:
            return None
        return None if _compare(entry, self.view(value)) else entry

    def view(self, value: Any, at: "Snapshot | None" = None, kind: Kind | None = None) -> Entry:
        """Return the state of an object as far as the later snapshot `at` has it, and otherwise its present one."""
        if not (then := at and at.entries.get(id(value))):
            return self.read(value, kind, copies=False)
        if then.kind is Kind.GENERATOR:  # a step's snapshot doesn't hash it
            return dataclasses.replace(then, signature=hash_batch(then.contents))
        if then.contents is not None:
            return then
        now = self.read(value, kind, copies=False)
        return Entry(value, now.kind, now.contents[: then.signature]) if then.kind is Kind.SEQUENCE else now

    def changes(self, at: "Snapshot | None" = None, exact: bool = False) -> list[Change]:
        """Return what has changed since the snapshot, until now or until the later snapshot `at`.

        Unless `exact` is set, a change in a sampled item counts as one of its whole collection too.
        """
        return Snapshot.changes_of([self], at, exact)

    @staticmethod
    def changes_of(snapshots: Sequence["Snapshot"], at: "Snapshot | None" = None, exact: bool = False) -> list[Change]:
        """Return the `changes` of several snapshots, with one wait for each GPU."""
        compared = [(each, each._entries_to_compare()) for each in snapshots]
        later = at.entries if at else {}
        arrays = _present_arrays((each, (e for e in entries if id(e.value) not in later)) for each, entries in compared)
        changes = list[Change]()
        for each, entries in compared:
            found = dict(each._compare_entries(entries, arrays, at))
            for whole in () if exact else each._edited_collections(found):
                is_immutable = type(whole.value) in (tuple, *FROZEN_DICTS)
                found[whole] = [Change(whole, "replace", MISSING, MISSING if is_immutable else whole.value)]
            changes += itertools.chain(*found.values())
        return changes

    def _edited_collections(self, changed: Iterable[Entry]) -> list[Entry]:
        """Return the long collections of which an item has changed in place, given the entries that have changed."""
        edited = self._edited + [entry.sample_of for entry in changed if entry.sample_of]
        return edited + [e for e, fields in self._fields.items() if not _starts_with(_fields_of_items(e), fields)]

    def _compare_entries(
        self, entries: Iterable[Entry], arrays: Mapping[Entry, Entry], at: "Snapshot | None"
    ) -> Iterator[tuple[Entry, list[Change]]]:
        for entry in entries:
            if entry.contents is entry.value or (entry.contents is None and entry.signature is None):
                continue
            try:
                changes = _compare(entry, arrays.get(entry) or self.view(entry.value, at, entry.kind))
            except Exception as e:
                e.add_note(_READ_FAILURE.format(entry.name))
                raise
            if changes:
                yield entry, changes

    def _entries_to_compare(self) -> Collection[Entry]:
        return self.entries.values()

    def compare_completely(self) -> None:
        """Make `changes` include the sampled arrays and collections that have changed at all since the first call."""
        if self._complete_hashes is None:
            sampled = [*filter(self._has_sampled_elements, self.entries.values())]
            sampled += filter(_has_mutable_items, self._partly_inspected)
            self._complete_hashes = {entry: self._complete_hash(entry) for entry in sampled}
            return
        for entry, initial in [*self._complete_hashes.items()]:
            if self._complete_hash(entry) == initial:
                continue
            del self._complete_hashes[entry]
            if entry.kind in _COLLECTIONS:
                self._edited.append(entry)
            else:
                entry.signature = MISSING

    def _has_sampled_elements(self, entry: Entry) -> bool:
        """Return whether an entry's signature may miss a change to an array, a table or a byte array."""
        if entry.kind is Kind.OPAQUE:
            return self.limits.is_complete and entry.signature is not None
        if entry.kind is not Kind.ARRAY or not is_readable(entry.value):
            return False
        if isinstance(entry.value, np.ndarray) and entry.value.dtype.hasobject:
            return self.limits.is_complete
        is_on_host = isinstance(entry.value, np.ndarray) or (type(entry.value) is Tensor and entry.value.is_cpu)
        return is_on_host and entry.value.nbytes > MAX_HASHED_BYTES

    def _complete_hash(self, entry: Entry) -> int:
        """Return a hash of an array's elements, or of the present state of the items that a collection has had."""
        try:
            state = entry.contents if entry.kind in _COLLECTIONS else self._state_of(entry.value)
            return hash_contents(state, self._describe_item)
        except Exception as e:
            e.add_note(_READ_FAILURE.format(entry.name))
            raise

    def _describe_item(self, value: Any) -> Any:
        """Return what `hash_contents` reads of an object in a collection."""
        if isinstance(value, np.generic):
            return value.tobytes()
        if kind_of_class(type(value)) is Kind.VALUE:  # a new value may get the id of the one that it replaces
            is_hashable = type(value).__hash__ and not self.scope.is_users(type(value).__module__)
            return hash(value) if is_hashable else id(value)
        if id(value) in self.entries:
            return id(value)
        if self._complete_hashes is None and kind_of_class(type(value)) in (None, Kind.OBJECT):
            self.hashed_ids.add(id(value))
        return id(value), self._state_of(value)

    def _state_of(self, value: Any) -> Any:
        """Return all of an object's own state, with hashes in place of elements."""
        kind = self.scope.kind_of(value)
        if kind is Kind.ARRAY:
            return is_readable(value) and _all_elements(value)
        if kind is Kind.OPAQUE:
            return _opaque_elements(value)
        entry = self.read(value, kind, copies=False)
        if kind is Kind.OBJECT:  # the members that have entries are compared by themselves
            return {key: id(each) if id(each) in self.entries else each for key, each in entry.contents.items()}
        return entry.signature, entry.contents, attributes(value)

    def entry_of(self, value: Any) -> Entry:
        """Return an object's entry. For one that wasn't inspected, that has its state at the first such call."""
        if id(value) not in self.entries and id(value) not in self._uninspected:
            self._uninspected[id(value)] = self.read(value)
        return self.entries.get(id(value)) or self._uninspected[id(value)]

    def resolve(self, path: Sequence[Any]) -> Any:
        """Return the object that was at a path, or `MISSING`."""
        value = self.roots.get(path[0], MISSING)
        for key in path[1:]:
            value = member(self.entry_of(value), key)
        return value


def _hash_arrays(entries: Sequence[tuple[Entry, Limits]]) -> None:
    """Fill in the signatures of some tensors and arrays, each within its limits, with one wait for each GPU."""
    readable = [(entry, limits.hashed_bytes) for entry, limits in entries if entry.signature is not None]
    hashes = _array_hashes([(entry.value, max_bytes) for entry, max_bytes in readable]) if readable else []
    for (entry, _), found in zip(readable, hashes, strict=True):
        value = entry.value
        has_version = isinstance(value, Tensor) and value.numel() > _SAMPLED_ELEMENTS and not value.is_inference()
        entry.signature = (found, value._version) if has_version else found


def _present_arrays(compared: Iterable[tuple["Snapshot", Iterable[Entry]]]) -> dict[Entry, Entry]:
    """Return the present state of the tensors and arrays among some entries of some snapshots."""
    present = {
        entry: (snapshot._read_unhashed(entry.value, Kind.ARRAY, copies=False), snapshot.limits)
        for snapshot, entries in compared
        for entry in entries
        if entry.kind is Kind.ARRAY and entry.signature is not None
    }
    _hash_arrays([*present.values()])
    return {entry: now for entry, (now, _) in present.items()}


def member(entry: Entry, key: Any) -> Any:
    """Return an item or an attribute of an entry's contents, or `MISSING`."""
    if entry.kind in _EXTENSIBLE and type(key) is str and key == "__dict__":
        return attributes(entry.value)
    if entry.kind is Kind.SEQUENCE and type(key) is int and key < len(entry.contents or ()):
        return entry.contents[key]
    return (entry.contents or {}).get(key, MISSING) if entry.kind in KEYED else MISSING


def is_same(a: Any, b: Any) -> bool:
    """Return whether two values are the same object, or equal and immutable."""
    if a is b:
        return True
    if type(a) is not type(b):  # an earlier training's step or epoch is restored as a plain int
        return all(cls is int or issubclass(cls, LoopNumber) for cls in map(type, (a, b))) and a == b
    if type(a) is functools.partial:
        return is_same(*((each.func, each.args, *each.keywords.items()) for each in (a, b)))
    if type(a) is tuple:
        return len(a) == len(b) and all(map(is_same, a, b))
    return (kind_of_class(type(a)) is Kind.VALUE or type(a) is types.MethodType) and bool(a == b or (a != a and b != b))


def _is_equal(a: Any, b: Any, depth: int) -> bool:
    if a is b or type(a) is not type(b) or (kind := kind_of_class(type(a))) is Kind.VALUE:
        return is_same(a, b)
    if kind in (Kind.SEQUENCE, Kind.DICT) and depth:
        pairs = zip(*((a.items(), b.items()) if kind is Kind.DICT else (a, b)), strict=False)
        return len(a) == len(b) and all(_is_equal(x, y, depth - 1) for x, y in pairs)
    if dataclasses.is_dataclass(a) and depth:
        return _is_equal(attributes(a), attributes(b), depth - 1)
    return is_equal_array(a, b) if kind is Kind.ARRAY else kind is Kind.SET and a == b


def is_equal_array(a: Any, b: Any) -> bool:
    """Return whether two values are dense tensors or arrays with equal elements."""
    if type(a) is not type(b) or type(a) not in (Tensor, np.ndarray) or (a.shape, a.dtype) != (b.shape, b.dtype):
        return False
    is_comparable = type(a) is np.ndarray or (a.device == b.device and a.layout is b.layout is torch.strided)
    pairs = zip(_slices(a), _slices(b), strict=True)
    return is_comparable and all(bool(((x == y) | ((x != x) & (y != y))).all()) for x, y in pairs)


def _slices(array: Any) -> Iterator[Any]:
    """Yield a dense tensor or array in slices of its first dimension, so that temporary copies stay small."""
    if array.nbytes <= MAX_HASHED_BYTES:
        yield array
        return
    num_rows = max(1, len(array) * MAX_HASHED_BYTES // array.nbytes)
    for start in range(0, len(array), num_rows):
        yield array[start : start + num_rows]


def _starts_with(items: Collection[Any], first: Collection[Any]) -> bool:
    return len(first) <= len(items) and (all(map(operator.is_, first, items)) or all(map(is_same, first, items)))


def _fields_of_items(entry: Entry) -> list[Any]:
    """Return the values in all of a collection's records, and their number, unless there are too many."""
    items = entry.contents.values() if entry.kind is Kind.DICT else entry.contents
    first = next(iter(items))
    is_container = (cls := type(first)) in (dict, list)
    is_record = is_container or not kind_of_class(cls) or cls is types.SimpleNamespace
    if not is_record or len(items) * (len(first if is_container else attributes(first)) or 1) > MAX_FIELDS:
        return []
    fields = referents(*(items if is_container else map(attributes, items)))
    return [len(fields), *fields]


def _compare(old: Entry, new: Entry) -> list[Change]:
    before = old.contents
    after = new.contents
    filled = [Change(old, "fill", MISSING, MISSING if after is None else after)]
    if old.signature is not None or after is None:
        return [] if old.signature == new.signature else filled
    if old.kind is Kind.SET:
        return [] if before == after else filled
    if old.kind is Kind.SEQUENCE:
        if not _starts_with(after, before):
            return filled
        return [Change(old, "append", MISSING, after[len(before) :])] if len(before) < len(after) else []
    has_keys = _starts_with(after, before)
    if has_keys and len(before) == len(after) and all(map(operator.is_, before.values(), after.values())):
        return []
    keys = [key for key, value in after.items() if not is_same(before.get(key, MISSING), value)]
    is_simple = has_keys and len(keys) <= 32 and all(type(key) in (str, int) for key in keys)
    if old.kind is Kind.DICT and not is_simple:
        return filled
    deleted = [Change(old, "delete", key, None) for key in before if key not in after]
    return [*deleted, *(Change(old, "set", key, after[key]) for key in keys)]


def is_readable(array: Any) -> bool:
    """Return whether a tensor or array has ordinary memory that training could change."""
    if isinstance(array, np.ndarray):
        return array.flags.writeable and not isinstance(array.base, np.memmap)
    t = local(array)
    is_dense = type(t) in (Tensor, nn.Parameter) and t.layout is torch.strided and not (t.is_nested or t.is_quantized)
    if not is_dense or t.is_meta:
        return False
    try:
        return t.untyped_storage().nbytes() > 0 or not t.numel()  # FSDP2 frees storages
    except RuntimeError:  # a CUDA graph has overwritten its earlier output
        return False


def array_hash(array: Any, max_bytes: int | None = MAX_HASHED_BYTES) -> Any:
    """Return a hash of a tensor or array. For a parameter or a large one, it covers evenly spaced elements."""
    return is_readable(array) and _array_hashes([(array, max_bytes)])[0]


def _array_hashes(arrays: Sequence[tuple[Any, int | None]]) -> list[Any]:
    """Return `array_hash` of each readable tensor or array and its `max_bytes`, with one copy from each GPU."""
    parts = [None if max_bytes is None else _hashed_part(array, max_bytes) for array, max_bytes in arrays]
    on_gpu = {i: part for i, part in enumerate(parts) if isinstance(part, Tensor) and not part.is_cpu}
    for (i, part), data in zip(on_gpu.items(), host_bytes([*on_gpu.values()]), strict=True):
        parts[i] = tensor_from_bytes(bytes(data), part.dtype, part.shape)
    return [part is not None and _hash_part(array, part) for (array, _), part in zip(arrays, parts, strict=True)]


def _hash_part(array: Any, part: Any) -> Any:
    return hash_batch(part) if isinstance(part, Tensor) else (array.shape, xxhash.xxh3_64_intdigest(part.tobytes()))


def _hashed_part(array: Any, max_bytes: int) -> Any:
    """Return the elements that `array_hash` covers, or their `device_hash` if they are many and on a GPU."""
    if isinstance(array, np.ndarray):
        return array if array.nbytes <= max_bytes else array.flat[:: array.size // _SAMPLED_ELEMENTS | 1]
    t = local(array.detach())
    if t.numel() > _SAMPLED_ELEMENTS and (t.nbytes > max_bytes or isinstance(array, nn.Parameter)):
        span = 1 + sum((size - 1) * stride for size, stride in zip(t.shape, t.stride(), strict=True))
        t = t.as_strided([span], [1])[:: span // _SAMPLED_ELEMENTS | 1]
    if t.is_cpu:
        return t
    t = t.resolve_conj().resolve_neg()
    return t if t.numel() <= _SAMPLED_ELEMENTS else device_hash(t)


def _opaque_signature(value: Any) -> Any:
    """Return a hash of an opaque object whose contents Python shows, such as a table, or None for any other."""
    if type(value) is io.StringIO:
        return value.closed or (hash(value.getvalue()), value.tell())
    if type(value) is _HASH_TYPE:
        return value.digest()
    if is_table(value):
        return value.shape, hash(value.iloc[:: value.size // _SAMPLED_ELEMENTS + 1].to_csv()), str(value.dtypes)
    memory = raw_memory(value)
    return None if memory is None else array_hash(np.frombuffer(memory, np.uint8))


def _opaque_elements(value: Any) -> Any:
    """Return the arrays of a table or the memory of a byte array or a ctypes object, and otherwise None."""
    if is_table(value):
        columns = [value] if value.ndim == 1 else [column for _, column in value.items()]
        return [_all_elements(np.asarray(part)) for part in (*value.axes, *columns)]
    memory = raw_memory(value)
    return None if memory is None else xxhash.xxh3_64_intdigest(memory)


def _all_elements(array: Any) -> Any:
    """Return a hash of a tensor or array, or the objects in it. A GPU's tensor is known by its version instead."""
    if isinstance(array, Tensor):
        if array.is_cpu:
            return [*map(hash_batch, _slices(local(array).detach()))]
        return array.is_inference() or array._version
    if array.dtype.hasobject:
        return array.tolist()
    # A slice of a dataset's columns is copied in order to be hashed.
    slices = _slices(array.T if array.flags.f_contiguous else array)
    return array.shape, [xxhash.xxh3_64_intdigest(each.ravel("K").view(np.uint8)) for each in slices]


def _has_mutable_items(entry: Entry) -> bool:
    items = entry.contents.values() if entry.kind is Kind.DICT else entry.contents
    return any(kind_of_class(cls) is not Kind.VALUE for cls in set(map(type, items)))


def _position(value: Any, depth: int) -> Any:
    """Return a value that changes when an iterator advances."""
    cls = type(value)
    if cls in SCALARS or cls is itertools.count:
        return repr(value)[:100]
    if kind_of_class(cls) is Kind.GENERATOR:
        return hash_batch(generator_states({"": value}))
    if not depth or not issubclass(cls, Iterator) or is_own_iterator(value):
        return id(value), cls is list and len(value)
    parts = attributes(value).values() or gc.get_referents(value)
    remaining = cls.__module__ == "builtins" and operator.length_hint(value)
    return remaining, [_position(part, depth - 1) for part in parts]


def is_exhausted(value: Any) -> bool:
    """Return whether a value is a built-in iterator that has reached its end, and so has no position to restore."""
    cls = type(value)
    if cls is types.GeneratorType:
        return value.gi_frame is None
    if cls is itertools.chain:  # which releases its arguments at its end
        return all(part is cls for part in gc.get_referents(value))
    if cls in (filter, map, zip, enumerate):
        sources = (part for held in gc.get_referents(value) for part in (held if type(held) is tuple else [held]))
        return any(map(is_exhausted, sources))
    return cls.__module__ == "builtins" and issubclass(cls, Iterator) and operator.length_hint(value, 1) == 0


def is_own_iterator(value: Any) -> bool:
    """Return whether a value is one of outlast's iterators, such as `iter(run)`, whose position is the run's."""
    frame = value.gi_frame if type(value) is types.GeneratorType else None
    return bool(frame and str(frame.f_globals.get("__name__")).startswith("outlast.programs.api."))
