"""A snapshot of a program's objects that is cheap enough to take and compare several times for each batch.

A `Snapshot` keeps a shallow copy (an `Entry`) of each object that is reachable from some roots, and finds changes by
comparing them one by one. That is slow for a model with thousands of layers, which hardly ever change. `BulkSnapshot`
finds the same changes, but first rules out such *stable* objects with two quick tests:

- A stable tensor is unchanged if its version counter is, which PyTorch increments in every in-place operation.
- Most other stable objects keep their members in built-in containers, such as `__dict__`. One pass in native code shows
  whether all of these still hold the same objects. Unlike a hook on assignments, that sees every way to change them.

The remaining objects are always compared one by one. A later snapshot takes over the subtrees that have only stable
objects, without visiting them. An object that was seen to change is left out of those from then on.
"""

import gc
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from itertools import chain
from operator import is_, itemgetter
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from outlast.programs.state.tracking.objects import Kind, Scope, attributes, c_memory
from outlast.programs.state.tracking.snapshot import Entry, Limits, Snapshot
from outlast.utils.patching import assigned
from outlast.utils.references import referents

_COLLECTIONS = (dict, OrderedDict, list, set)
_REGISTRIES = ("_modules", "_parameters", "_buffers")
_MAX_CHANGING = 32
"""A change of more objects at once, and of an eighth of all, isn't expected to recur soon. `eval()` makes one."""


class BulkSnapshot(Snapshot):
    """A snapshot that compares all of its stable objects at once, because they are most of them.

    Args:
        roots: The objects to start from, by name.
        scope: Decides what is inspected.
        limits: Bound the cost.
        is_stable: Returns whether an object is expected to change rarely.
        previous: An earlier snapshot with the same scope and limits. The stable objects and large tensors that haven't
            changed since then aren't read again.
        skipped: The ids of objects to omit, unless they are roots.

    Attributes:
        other_entries: The objects that neither quick test covers.
    """

    def __init__(
        self,
        roots: Mapping[Any, Any],
        scope: Scope,
        limits: Limits,
        is_stable: Callable[[Entry], bool] = lambda _: True,
        previous: "BulkSnapshot | None" = None,
        skipped: Collection[int] = (),
    ) -> None:
        reuse = previous._unchanged_entry_lookup() if previous else lambda _: None
        self._changing: set[int] = previous._changing if previous else set()
        """The ids of the stable objects that were seen to change."""
        subtrees = previous._subtrees if previous and previous._may_pass_on_subtrees and not skipped else None
        if subtrees:
            super().__init__(roots, scope, limits, reuse, subtrees.entries)
        if not subtrees or self._links_to(subtrees.entries, subtrees.held_ids) != subtrees.links:
            super().__init__(roots, scope, limits, reuse, skipped)
            subtrees = None

        self._tensor_versions: dict[Entry, int] = {}
        """The version counter of each stable tensor."""
        self.other_entries: list[Entry] = []
        containers = self._classify_entries(is_stable)
        self._subtrees = subtrees or self._find_subtrees(containers, is_stable)
        self._may_pass_on_subtrees = True
        self._visited = [entry for key, entry in self.entries.items() if key not in self._subtrees.entries]
        self._contents = _Contents({entry: containers[entry] for entry in self._visited if entry in containers})
        self.entries.update(self._subtrees.entries)

    @property
    def possible_owners(self) -> list[Entry]:
        """The objects outside the stable subtrees, and those in them that hold one of the former."""
        return [*self._visited, *self._subtrees.holders]

    @property
    def aliased_ids(self) -> Collection[int]:
        """The objects that a stable subtree holds under another path than their own."""
        return self._subtrees.aliased_ids

    def trusting_subtrees(self, latest: "BulkSnapshot") -> AbstractContextManager[None]:
        """Return a context manager that skips the test of the stable subtrees, if they have just passed it.

        `latest` is the snapshot that was compared last. None of the program's code may have run since.
        """
        contents = self._subtrees.contents
        return assigned(contents, "is_trusted", latest._subtrees is self._subtrees and contents.has_matched)

    def _classify_entries(self, is_stable: Callable[[Entry], bool]) -> dict[Entry, list[Any]]:
        """Decide how each object is checked, and return the containers of those that are checked by them."""
        containers: dict[Entry, list[Any]] = {}
        for entry in filter(_can_change, self.entries.values()):
            if not is_stable(entry):
                self.other_entries.append(entry)
            elif entry.kind is Kind.ARRAY and isinstance(entry.value, Tensor) and not entry.value.is_inference():
                self._tensor_versions[entry] = entry.value._version  # an inference tensor has none
            elif found := _containers(entry):
                containers[entry] = found
            else:
                self.other_entries.append(entry)
        return containers

    def _find_subtrees(self, containers: Mapping[Entry, list[Any]], is_stable: Callable[[Entry], bool]) -> "_Subtrees":
        """Return the largest subtrees whose objects are all checked by their containers, and haven't changed so far."""
        outside = set[Entry]()
        for key, entry in self.entries.items():
            is_checked = entry in containers if _can_change(entry) else is_stable(entry)
            is_always_visited = entry.parent is None or entry.sample_of or _comparable(entry.key) == "__dict__"
            if not is_checked or is_always_visited or key in self._changing:
                outside.update(entry.owners)
        entries = {key: entry for key, entry in self.entries.items() if entry not in outside}

        holders = list[Entry]()
        aliased_ids = set[int]()
        for entry in entries.values():
            for key, child in self._children(entry)[0]:
                found = self.entries.get(id(child))
                if found and (found.parent, _comparable(found.key)) != (entry, _comparable(key)):
                    aliased_ids.add(id(child))
                    holders += [entry] if found in outside else []
        held_ids = aliased_ids.difference(entries)
        contents = _Contents({entry: containers[entry] for entry in entries.values() if entry in containers})
        return _Subtrees(
            entries, contents, aliased_ids, held_ids, [*dict.fromkeys(holders)], self._links_to(entries, held_ids)
        )

    def _links_to(self, subtrees: Collection[int], held_ids: Iterable[int]) -> list[Any]:
        """Describe all references between some subtrees and the other objects, which decide each object's path."""
        outside = (entry for key, entry in self.entries.items() if key not in subtrees)
        inward = [
            (_location(entry), _comparable(key), id(child))
            for entry in outside
            for key, child in self._children(entry)[0]
            if id(child) in subtrees
        ]
        return [inward, [key in self.entries and _location(self.entries[key]) for key in held_ids]]

    def is_current(self) -> bool:
        """Return whether this snapshot can stand in for a new one, which would be equal and no quicker to compare."""
        if self._fields:
            return False  # the items of a long collection may have been edited, which the tests below could miss
        has_failed_quick_test = len(self._entries_to_compare()) > len(self.other_entries)
        if has_failed_quick_test:
            return False
        return not self.other_entries or not self.changes(exact=True)

    def has_new_hooks(self) -> bool:
        """Return whether any hook of PyTorch has been registered since this snapshot."""
        return self.next_hook_id != RemovableHandle.next_id

    def _unchanged_entry_lookup(self) -> Callable[[Any], Entry | None]:
        """Return a function that gives the entry of an object if it is known not to have changed."""
        uncertain = set(self._entries_to_compare())

        def find(value: Any) -> Entry | None:
            entry = self.entries.get(id(value))
            return self.unchanged(value) if entry in uncertain else entry

        return find

    def _entries_to_compare(self) -> Collection[Entry]:
        """Return the objects that the quick tests can't rule out. `Snapshot.changes` compares only these."""
        written = [entry for entry, version in self._tensor_versions.items() if entry.value._version != version]
        if in_subtrees := self._subtrees.contents.changed():
            self._may_pass_on_subtrees = False
            if len(in_subtrees) <= max(_MAX_CHANGING, len(self._subtrees.entries) // 8):
                self._changing.update(id(entry.value) for entry in in_subtrees)
        uncertain = [*self.other_entries, *written]
        if edited := [*self._contents.changed(), *in_subtrees]:
            return sorted([*uncertain, *edited], key=lambda entry: len(entry.owners))  # owners before their members
        return uncertain


class _Contents:
    """What the containers of some objects hold at one moment, compared by identity and without a Python loop.

    Attributes:
        has_matched: Whether the last comparison has found no change.
        is_trusted: Whether to assume that there still is none.
    """

    def __init__(self, containers: Mapping[Entry, list[Any]]) -> None:
        self.has_matched = True
        self.is_trusted = False
        self._by_entry = containers
        self._layers = defaultdict[tuple[str, ...], list[dict[str, Any]]](list)
        """The `__dict__` of each layer, by the names that matter. Most of the others are those of empty hook tables."""
        others = list[Any]()
        for entry, (first, *rest) in containers.items():
            if issubclass(type(entry.value), nn.Module):
                self._layers[(*_REGISTRIES, *filter(first.__contains__, entry.contents))].append(first)
                others += rest
            else:
                others += [first, *rest]
        everything = chain.from_iterable(containers.values())
        self._collections = [each for each in everything if type(each) in _COLLECTIONS]
        self._containers = [each for each in others if type(each) not in _COLLECTIONS or each]
        self._dicts = [each for each in self._containers if issubclass(type(each), dict)]
        self._lengths = [*map(len, self._collections)]
        self._members = self._read_members()
        self._keys = [*chain.from_iterable(self._dicts)]  # which aren't among the referents if they are strings
        self._members_by_entry = [_members(each) for each in containers.values()]

    def _read_members(self) -> list[Any]:
        members = referents(*self._containers)
        with suppress(KeyError):  # an attribute was deleted, so the result is shorter
            for names, dicts in self._layers.items():
                members += chain.from_iterable(map(itemgetter(*names), dicts))
        return members

    def changed(self) -> list[Entry]:
        """Return the objects whose containers hold anything else now."""
        self.has_matched = self.is_trusted or (
            self._lengths == [*map(len, self._collections)]
            and _are_identical(self._members, self._read_members())
            and self._keys == [*chain.from_iterable(self._dicts)]
        )
        if self.has_matched:
            return []
        compared = zip(self._by_entry.items(), self._members_by_entry, strict=True)
        return [entry for (entry, each), members in compared if not _are_identical(members, _members(each))]


class _Subtrees(NamedTuple):
    """The part of a snapshot that later ones share.

    Attributes:
        entries: Its objects, by id.
        contents: What those hold.
        aliased_ids: The objects that they hold, and that the snapshot has under another path.
        held_ids: Those of these that are outside this part.
        holders: The objects that hold the latter.
        links: The result of `BulkSnapshot._links_to` for this part.
    """

    entries: dict[int, Entry]
    contents: _Contents
    aliased_ids: set[int]
    held_ids: set[int]
    holders: list[Entry]
    links: list[Any]


def _members(containers: Iterable[Any]) -> list[Any]:
    """Return the keys and values in some containers, and the containers themselves as separators."""
    parts = ((each, *referents(each), *(each if issubclass(type(each), dict) else ())) for each in containers)
    return [*chain.from_iterable(parts)]


def _are_identical(a: list[Any], b: list[Any]) -> bool:
    return len(a) == len(b) and all(map(is_, a, b))


def _location(entry: Entry) -> list[Any]:
    return [(_comparable(owner.key), id(owner.value)) for owner in entry.owners]


def _comparable(key: Any) -> Any:
    return key if type(key) in (str, int) else id(key)


def _can_change(entry: Entry) -> bool:
    """Return False for a tuple, and for an opaque object of which nothing is known."""
    return not (entry.contents is entry.value or (entry.contents is None and entry.signature is None))


def _containers(entry: Entry) -> list[Any]:
    """Return the objects that directly refer to all members of an object, or none if it has other members too."""
    value = entry.value
    cls = type(entry.value)
    if entry.kind is Kind.VARIABLES or (cls in (dict, list, set) and entry.contents is not None):
        return [value]
    if entry.kind is not Kind.OBJECT:
        return []
    if issubclass(cls, type):  # the object is a class
        return gc.get_referents(vars(value))  # the dictionary behind the read-only view
    has_slots = getattr(cls, "__slots__", None) or not cls.__dictoffset__  # the offset is 0 without a `__dict__`
    if has_slots or c_memory(value) is not None:
        return []
    if not issubclass(cls, nn.Module):
        return [attributes(value), value]  # an object refers to its `__dict__`, which the program could replace
    members = entry.contents or {}
    has_wrapped_child = any(members.get(name) is not child for name, child in value._modules.items())
    registered = [vars(value).get(name) for name in _REGISTRIES]
    if has_wrapped_child:  # the snapshot has another object than `_modules` under that name
        return []
    if not all(type(each) in (dict, OrderedDict) for each in registered):
        return []
    return [vars(value), value, *registered]
