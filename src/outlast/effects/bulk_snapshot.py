"""A snapshot of a program's objects that is cheap enough to compare several times for each batch.

A `Snapshot` keeps a shallow copy (an `Entry`) of each object that is reachable from some roots, and finds changes by
comparing them one by one. That is slow for a model with thousands of layers, which hardly ever change. `BulkSnapshot`
finds the same changes, but first rules out such *stable* objects with two quick tests:

- A stable tensor is unchanged if its version counter is, which PyTorch increments in every in-place operation.
- Most other stable objects keep their members in dictionaries, such as `__dict__`. One pass over all of these shows
  whether they still hold the same keys and values. Only if they don't are those objects compared one by one.

The remaining objects are always compared one by one.
"""

from collections.abc import Callable, Collection, Mapping
from operator import is_
from typing import Any

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from outlast.state.tracking.objects import Kind, Scope, attributes, c_memory
from outlast.state.tracking.snapshot import Entry, Limits, Snapshot
from outlast.utils.dict_contents import DictContents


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
        super().__init__(roots, scope, limits, reuse, skipped)
        self._tensor_versions: dict[Entry, int] = {}
        """The version counter of each stable tensor."""
        self._dict_backed_entries: list[Entry] = []
        """The stable objects whose members are all in `_dicts`."""
        self._dicts: list[Mapping[Any, Any]] = []
        self._instances: list[Any] = []
        """Those of these objects whose `__dict__` the program could replace, which `_dicts` wouldn't show."""
        self.other_entries: list[Entry] = []
        self._classify_entries(is_stable)
        self._instance_dicts = list(map(attributes, self._instances))
        self._dict_contents = DictContents(self._dicts)

    def _classify_entries(self, is_stable: Callable[[Entry], bool]) -> None:
        """Decide for each object whether it is checked by its version, by its dictionaries, or individually."""
        for entry in self.entries.values():
            if entry.contents is entry.value:
                continue  # a tuple can't change
            if entry.contents is None and entry.signature is None:
                continue  # nothing is known of an opaque object
            if not is_stable(entry):
                self.other_entries.append(entry)
            elif entry.kind is Kind.ARRAY and isinstance(entry.value, Tensor) and not entry.value.is_inference():
                self._tensor_versions[entry] = entry.value._version  # an inference tensor has none
            elif dicts := _member_dicts(entry):
                self._dict_backed_entries.append(entry)
                self._dicts += dicts
                if entry.kind is Kind.OBJECT and not isinstance(entry.value, type):
                    self._instances.append(entry.value)
            else:
                self.other_entries.append(entry)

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
        if self._has_same_dicts():
            return [*self.other_entries, *written]
        uncertain = {*self._dict_backed_entries, *self.other_entries, *written}
        return [entry for entry in self.entries.values() if entry in uncertain]  # in the snapshot's order

    def _has_same_dicts(self) -> bool:
        """Return whether the stable objects still have the same dictionaries, with the same keys and values."""
        present_dicts = map(attributes, self._instances)
        if not all(map(is_, present_dicts, self._instance_dicts)):  # `map` is faster than a loop in Python
            return False
        return self._dict_contents.matches(self._dicts)


def _member_dicts(entry: Entry) -> list[Mapping[Any, Any]]:
    """Return the dictionaries that hold all members of an object, or none if it has other members too."""
    value = entry.value
    cls = type(entry.value)
    is_copied_dict = cls is dict and entry.contents is not None
    if entry.kind is Kind.VARIABLES or is_copied_dict:
        return [value]
    if entry.kind is not Kind.OBJECT:
        return []
    if issubclass(cls, type):  # the object is a class
        return [vars(value)]
    has_slots = getattr(cls, "__slots__", None) or not cls.__dictoffset__  # the offset is 0 without a `__dict__`
    if has_slots or c_memory(value) is not None:
        return []
    if not issubclass(cls, nn.Module):
        return [attributes(value)]
    members = entry.contents or {}
    has_wrapped_child = any(members.get(name) is not child for name, child in value._modules.items())
    if has_wrapped_child:  # the snapshot has another object than `_modules` under that name
        return []
    return [vars(value), value._modules, value._parameters, value._buffers]
