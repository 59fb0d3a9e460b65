"""A snapshot that is compared several times for each batch."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import nn
from torch.utils.hooks import RemovableHandle
from torchmetrics import Metric

from outlast.state.tracking.objects import Kind, Scope
from outlast.state.tracking.snapshot import Entry, Limits, Snapshot
from outlast.utils.dict_contents import DictContents


class BatchSnapshot(Snapshot):
    """A snapshot that compares all layers at once, because they are most of its objects, and rarely change.

    They are compared one by one only if one of their dictionaries has another key or value.
    """

    def __init__(
        self, roots: Mapping[Any, Any], scope: Scope, limits: Limits, reuse: Callable[[Any], Entry | None]
    ) -> None:
        super().__init__(roots, scope, limits, reuse)
        self._layer_dicts: list[dict[str, Any]] = []
        self._other_entries: list[Entry] = []
        for entry in self.entries.values():
            if dicts := _layer_dicts(entry):
                self._layer_dicts += dicts
            elif entry.contents is not entry.value:  # a tuple can't change
                self._other_entries.append(entry)
        self._layer_contents = DictContents(self._layer_dicts)

    def is_current(self) -> bool:
        """Return whether a new snapshot is known to be equal to this one."""
        if self._fields or self.next_hook_id != RemovableHandle.next_id:
            return False
        return not any(self._changes_by_entry(None))

    def _entries_to_compare(self) -> Iterable[Entry]:
        return self._other_entries if self._layer_contents.matches(self._layer_dicts) else self.entries.values()


def _layer_dicts(entry: Entry) -> list[dict[str, Any]]:
    """Return the dictionaries that hold all members of a layer. A root or a metric has none, since it often changes."""
    layer, cls = entry.value, type(entry.value)
    if entry.kind is not Kind.OBJECT or not issubclass(cls, nn.Module):
        return []
    if entry.parent is None or Metric in cls.__mro__ or getattr(cls, "__slots__", None):
        return []
    return [vars(layer), layer._modules, layer._parameters, layer._buffers]
