"""A check for changes that is cheap enough for every step, because it covers only the program's own small objects."""

import argparse
import types
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import xxhash
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from outlast.core.checkpoint.serialization import memory_of
from outlast.programs.state.tracking.objects import MISSING, Kind, Scope, kind_of_class
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import Change, Entry, Limits, Snapshot, array_hash
from outlast.programs.state.tracking.tensor_versions import TensorVersions, tensors_in
from outlast.utils.stored_types import SCALARS

MAX_WATCHED = 200
"""How many of the objects that existed when the loop began are watched. Those closest to the roots come first."""
_MAX_NEW_OBJECTS = 100
_MAX_ITEMS = 32
"""The length of the longest collection whose items are watched too."""
_MAX_HASHED_ELEMENTS = 4096
_NAMESPACES = (types.SimpleNamespace, argparse.Namespace, types.CellType)
_CODE = (type, types.FunctionType, types.ModuleType)
_COLLECTIONS = (Kind.SEQUENCE, Kind.DICT, Kind.SET)
WITH_NAMED_MEMBERS = (Kind.OBJECT, Kind.VARIABLES)


def holder_name(entry: Entry, key: Any) -> str:
    """Return the name of the variable or attribute that a member of an object is, or that holds it if it is an item.

    A model or a long collection counts as one value, apart from the layers' modes.
    """
    if key != "training" and (whole := _enclosing_value(entry)):
        return whole.name
    return entry.name_of(key) if entry.kind in WITH_NAMED_MEMBERS and key is not MISSING else entry.name


def _enclosing_value(entry: Entry) -> Entry | None:
    """Return the model, long collection or collection of arrays that an object is, or is a part of."""
    for owner in entry.owners[1:]:
        if issubclass(type(owner.value), nn.Module) or _is_long(owner):
            return owner
    is_item = entry.parent and entry.parent.kind in _COLLECTIONS and kind_of_class(type(entry.value)) is Kind.ARRAY
    return entry.parent if is_item else None


def _is_long(entry: Entry) -> bool:
    return entry.kind in _COLLECTIONS and len(entry.contents or ()) > _MAX_ITEMS


def shallow_snapshot(
    roots: Mapping[Any, Any], scope: Scope, max_objects: int, skipped: Collection[int] = ()
) -> Snapshot:
    """Return a snapshot of the collections and the user's objects below some roots. It reads no tensor."""
    root_ids = set(map(id, roots.values()))

    def leaf(value: Any) -> Entry | None:
        kind = kind_of_class(type(value))
        is_read = kind is not Kind.ARRAY and (id(value) in root_ids or _is_users(value, scope))
        return None if is_read else Entry(value, Kind.OPAQUE)

    limits = Limits(objects=max_objects, items=_MAX_ITEMS, length=10_000, hashed_bytes=None)
    return Snapshot(roots, scope, limits, leaf, skipped)


class ChangeProbe:
    """Finds the variables and attributes that have changed since it last looked.

    It waits for a GPU only around the steps that are powers of two, and for the main process's values.

    Args:
        program: The program, once it has its initial snapshot.
    """

    def __init__(self, program: TrackedProgram) -> None:
        self._program = program
        self._watched = [*_watched_entries(program)][:MAX_WATCHED]
        self.reset()

    @property
    def _entries(self) -> dict[int, Entry]:
        """The watched part of the initial snapshot, which gains the variables of functions that are called later."""
        initial = self._program.initial.entries
        frames = [initial[id(mirror)] for mirror in self._program.frames.mirrors.values() if id(mirror) in initial]
        return {id(entry.value): entry for entry in (*frames, *self._watched)}

    @cached_property
    def _parts(self) -> dict[str, list[Entry]]:
        """The entries of the initial snapshot that have an `_enclosing_value`, by its name."""
        parts = defaultdict(list)
        for entry in self._program.initial.entries.values():
            if whole := _enclosing_value(entry):
                parts[whole.name].append(entry)
        return parts

    @cached_property
    def _shared_storages(self) -> set[int]:
        return self._program.shared_storages()

    def reset(self) -> None:
        """Count changes from now on."""
        program = self._program
        program.read_frames()
        roots = {key: entry.value for key, entry in self._entries.items()}
        self._before = shallow_snapshot(roots, program.scope, len(roots) + _MAX_NEW_OBJECTS, program.initial.entries)
        self._release_untracked()
        arrays = (entry for entry in self._before.entries.values() if kind_of_class(type(entry.value)) is Kind.ARRAY)
        self._versions = {entry: _version(entry.value) for entry in arrays if len(entry.owners) <= 2}
        self._containers = [
            (change, TensorVersions(change.value, self._needs_elements(change)))
            for change in self._possible_edits()
            if tensors_in(change.value)
        ]

    def _possible_edits(self) -> Iterator[Change]:
        """Yield a change for each collection and each model besides the run's, whose tensors may change in place."""
        registered = self._program.scope.registered
        for entry in self._before.entries.values():
            if entry.kind in _COLLECTIONS:
                yield Change(entry, "fill", MISSING, entry.value)
            for key, value in entry.contents.items() if entry.kind in WITH_NAMED_MEMBERS else ():
                if issubclass(type(value), nn.Module) and id(value) not in registered:
                    yield Change(entry, "set", key, value)

    def _needs_elements(self, change: Change) -> bool:
        """Return whether to look for writes through `.data` too, which change no version. All groups must agree."""
        return (self._program.step + 1).bit_count() == 1 or self._name_of(change) in self._program.main_names()

    def _release_untracked(self) -> None:
        """Drop the references to a microbatch's variables, which would keep its activations until the next probe."""
        entries = self._before.entries
        for entry in (entry for entry in entries.values() if entry.kind is Kind.VARIABLES):
            entry.contents = {k: v for k, v in entry.contents.items() if entry.name_of(k) not in self._program.ignored}
        for key, entry in [*entries.items()]:
            root, *below = entry.owners
            if below and root.kind is Kind.VARIABLES and below[0].key not in root.contents:
                del entries[key]

    def take(self) -> dict[str, str]:
        """Return the result of `peek`, and count from now on."""
        changes = self._changes()
        marks = self._marks(changes)
        if changes or any(each.reads_elements != self._needs_elements(change) for change, each in self._containers):
            self.reset()
        return marks

    def peek(self) -> dict[str, str]:
        """Return the names of what has changed.

        Each name has a short hash of the scalars and lengths in its changes, which equal changes have in common.
        """
        return self._marks(self._changes())

    def _changes(self) -> list[Change]:
        self._program.read_frames()
        edited = (entry for entry, version in self._versions.items() if _version(entry.value) != version)
        changes = [*self._before.changes(exact=True), *(Change(entry, "fill", MISSING, MISSING) for entry in edited)]
        return changes + [change for change, versions in self._containers if self._is_edited(change, versions)]

    def _is_edited(self, change: Change, versions: TensorVersions) -> bool:
        """Return whether a container's tensors have changed, unless the run has them or a microbatch changes some."""
        if all(memory_of(t)[0] in self._shared_storages for t in versions.changed()):
            return False
        name = self._name_of(change)
        return not any(each.startswith((f"{name}.", f"{name}[")) for each in self._program.per_group)

    def _name_of(self, change: Change) -> str:
        root, key, *_ = *change.path, MISSING
        return holder_name(self._program.initial.entries[root], key)

    def _marks(self, changes: Sequence[Change]) -> dict[str, str]:
        found = dict[str, str]()
        for change in changes:
            if not (change.action == "delete" and change.entry.kind is Kind.VARIABLES):
                name = self._name_of(change)
                found[name] = found.get(name, "") + _describe(change)
        return {name: xxhash.xxh32_hexdigest(text.encode(errors="replace")) for name, text in found.items()}

    def changes_of(self, names: Collection[str]) -> dict[str, list[Change]]:
        """Return how each of some variables and attributes differs from the beginning of the loop."""
        part = Snapshot({}, self._program.scope)
        found = {name: list[Change]() for name in names}
        part.entries = {key: e for key, e in self._entries.items() if any(name.startswith(e.name) for name in names)}
        part.entries |= {id(entry.value): entry for name in names for entry in self._parts.get(name, ())}
        uncompared = self._program.uncompared_changes(lambda entry: holder_name(entry, MISSING) in found)
        for change in uncompared + self._program.changes(part) if names else ():
            if (name := holder_name(change.entry, change.key)) in found:
                found[name].append(change)
        return found


def _watched_entries(program: TrackedProgram) -> Iterator[Entry]:
    """Yield the entries of the initial snapshot that can be reached through the user's objects alone."""
    reached = set[Entry]()
    for entry in program.initial.entries.values():
        value = entry.value
        parent = entry.parent
        if parent is None:
            is_reached = entry.key not in program.optimizer_states and not _is_data_or_optimizer(type(value))
        else:
            is_reached = parent in reached and not _is_long(parent) and _is_users(value, program.scope)
        if is_reached and (
            entry.kind in (Kind.ARRAY, *_COLLECTIONS, *WITH_NAMED_MEMBERS) or id(value) in program.uncompared
        ):
            reached.add(entry)
            if not issubclass(type(value), tuple | types.FunctionType | types.ModuleType):  # they only lead to others
                yield entry


def _is_users(value: Any, scope: Scope) -> bool:
    """Return whether a value is a collection, an array, or an object of the program other than its layers and data."""
    cls = type(value)
    if kind_of_class(cls) in (Kind.ARRAY, *_COLLECTIONS) or issubclass(cls, _NAMESPACES + _CODE):
        return True
    return scope.is_users(cls.__module__) and not (issubclass(cls, nn.Module) or _is_data_or_optimizer(cls))


def _is_data_or_optimizer(cls: type) -> bool:
    return issubclass(cls, Dataset | DataLoader | Sampler | Optimizer)


def _version(array: Any) -> Any:
    """Return a value that changes when a tensor or a small array is written, or None if there is no cheap one."""
    if isinstance(array, np.ndarray):
        return array_hash(array) if array.size <= _MAX_HASHED_ELEMENTS else None
    return None if not isinstance(array, Tensor) or array.is_inference() else array._version


def _describe(change: Change) -> str:
    value = change.entry.value if change.key is MISSING else change.value
    if type(value) in SCALARS:
        return repr(value)
    base: Any = next((base for base in (list, dict, set) if issubclass(type(value), base)), None)
    return f"{type(value).__name__}{base.__len__(value) if base else ''}"
