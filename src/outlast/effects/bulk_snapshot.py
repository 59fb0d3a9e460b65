"""A snapshot that is compared several times for each batch."""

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

    They are compared one by one only if one of their dictionaries has another key or value. A stable tensor is read
    only if it has another version.

    Args:
        is_stable: Returns whether an object is expected to change rarely.
        previous: An earlier snapshot with the same scope and limits. The stable objects and large tensors that haven't
            changed since then aren't read again.

    Attributes:
        other_entries: The objects that aren't compared at once.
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
        super().__init__(roots, scope, limits, previous._find_unchanged() if previous else lambda _: None, skipped)
        self._dicts: list[Mapping[Any, Any]] = []
        self._instances: list[Any] = []
        self._stable_entries: list[Entry] = []
        self._versions: dict[Entry, int] = {}
        self.other_entries: list[Entry] = []
        for entry in self.entries.values():
            if entry.contents is entry.value or (entry.contents is None and entry.signature is None):
                continue  # a tuple can't change, and nothing is known of an opaque object
            if not is_stable(entry):
                self.other_entries.append(entry)
            elif entry.kind is Kind.ARRAY and isinstance(entry.value, Tensor) and not entry.value.is_inference():
                self._versions[entry] = entry.value._version
            elif dicts := _member_dicts(entry):
                self._stable_entries.append(entry)
                self._dicts += dicts
                if entry.kind is Kind.OBJECT and not isinstance(entry.value, type):
                    self._instances.append(entry.value)
            else:
                self.other_entries.append(entry)
        self._instance_dicts = [*map(attributes, self._instances)]
        """The `__dict__` of each instance, which the program could replace."""
        self._contents = DictContents(self._dicts)

    def is_current(self) -> bool:
        """Return whether a new snapshot is known to be equal to this one, and no quicker to compare."""
        if self._fields or len(self._entries_to_compare()) > len(self.other_entries):
            return False
        return not (self.other_entries and self.changes(exact=True))

    def has_new_hooks(self) -> bool:
        """Return whether any hook of PyTorch has been registered since this snapshot."""
        return self.next_hook_id != RemovableHandle.next_id

    def _find_unchanged(self) -> Callable[[Any], Entry | None]:
        """Return a function that gives the entry of an object if it is known not to have changed."""
        uncertain = set(self._entries_to_compare())

        def find(value: Any) -> Entry | None:
            entry = self.entries.get(id(value))
            return self.unchanged(value) if entry in uncertain else entry

        return find

    def _entries_to_compare(self) -> Collection[Entry]:
        written = [entry for entry, version in self._versions.items() if entry.value._version != version]
        if self._has_same_dicts():
            return [*self.other_entries, *written]
        uncertain = {*self._stable_entries, *self.other_entries, *written}
        return [entry for entry in self.entries.values() if entry in uncertain]

    def _has_same_dicts(self) -> bool:
        are_in_place = all(map(is_, map(attributes, self._instances), self._instance_dicts))
        return are_in_place and self._contents.matches(self._dicts)


def _member_dicts(entry: Entry) -> list[Mapping[Any, Any]]:
    """Return the dictionaries that hold all members of an object, or none if it has other members too."""
    value, cls = entry.value, type(entry.value)
    if entry.kind is Kind.VARIABLES or (cls is dict and entry.contents is not None):
        return [value]
    if entry.kind is not Kind.OBJECT:
        return []
    if issubclass(cls, type):
        return [vars(value)]
    has_slots = getattr(cls, "__slots__", None) or not cls.__dictoffset__
    if has_slots or c_memory(value) is not None:
        return []
    if not issubclass(cls, nn.Module):
        return [attributes(value)]
    members = entry.contents or {}
    has_wrapped_child = any(members.get(name) is not child for name, child in value._modules.items())
    return [] if has_wrapped_child else [vars(value), value._modules, value._parameters, value._buffers]
