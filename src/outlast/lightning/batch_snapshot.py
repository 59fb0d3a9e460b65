"""A snapshot that is compared several times for each batch."""

from collections.abc import Callable, Collection, Mapping
from functools import cached_property
from typing import Any

from torch import nn
from torch.utils.hooks import RemovableHandle
from torchmetrics import Metric, MetricCollection

from outlast.state.tracking.objects import Kind, Scope
from outlast.state.tracking.snapshot import Entry, Limits, Path, Snapshot
from outlast.utils.dict_contents import DictContents

METRICS = (Metric, MetricCollection)


class BatchSnapshot(Snapshot):
    """A snapshot that compares all layers at once, because they are most of its objects, and rarely change.

    They are compared one by one only if one of their dictionaries has another key or value.

    Args:
        previous: An earlier snapshot with the same scope and limits. The layers and large tensors that haven't changed
            since then aren't read again.
    """

    def __init__(
        self, roots: Mapping[Any, Any], scope: Scope, limits: Limits, previous: "BatchSnapshot | None" = None
    ) -> None:
        super().__init__(roots, scope, limits, previous._find_unchanged() if previous else lambda _: None)
        self._layer_dicts: list[dict[str, Any]] = []
        self._layers: list[tuple[nn.Module, dict[str, Any]]] = []
        """Each layer with its `__dict__`, which a hook could replace."""
        self._other_entries: list[Entry] = []
        for entry in self.entries.values():
            if dicts := _layer_dicts(entry):
                self._layer_dicts += dicts
                self._layers.append((entry.value, vars(entry.value)))
            elif entry.contents is not entry.value:  # a tuple can't change
                self._other_entries.append(entry)
        self._layer_contents = DictContents(self._layer_dicts)

    def is_current(self) -> bool:
        """Return whether a new snapshot is known to be equal to this one."""
        if self._fields or self.has_new_hooks():
            return False
        return not any(self._changes_by_entry(None))

    def has_new_hooks(self) -> bool:
        """Return whether any hook of PyTorch has been registered since this snapshot."""
        return self.next_hook_id != RemovableHandle.next_id

    @cached_property
    def metrics(self) -> list[tuple[Path, Any]]:
        """The torchmetrics objects, each with its path."""
        entries = (entry for entry in self._other_entries if isinstance(entry.value, METRICS))
        return [(tuple(owner.key for owner in entry.owners), entry.value) for entry in entries]

    def _find_unchanged(self) -> Callable[[Any], Entry | None]:
        """Return a function that gives the entry of an object if it is known not to have changed."""
        uncertain = set(self._entries_to_compare())

        def find(value: Any) -> Entry | None:
            entry = self.entries.get(id(value))
            return self.unchanged(value) if entry in uncertain else entry

        return find

    def _entries_to_compare(self) -> Collection[Entry]:
        has_same_dicts = all(vars(layer) is attributes for layer, attributes in self._layers)
        if has_same_dicts and self._layer_contents.matches(self._layer_dicts):
            return self._other_entries
        return self.entries.values()


def _layer_dicts(entry: Entry) -> list[dict[str, Any]]:
    """Return the dictionaries that hold all members of a layer. A root or a metric has none, since it often changes."""
    layer, cls = entry.value, type(entry.value)
    if entry.kind is not Kind.OBJECT or not issubclass(cls, nn.Module):
        return []
    if entry.parent is None or Metric in cls.__mro__ or MetricCollection in cls.__mro__:
        return []
    has_wrapped_child = any(entry.contents.get(name) is not child for name, child in layer._modules.items())
    if has_wrapped_child or getattr(cls, "__slots__", None):  # the dictionaries lack those members
        return []
    return [vars(layer), layer._modules, layer._parameters, layer._buffers]
