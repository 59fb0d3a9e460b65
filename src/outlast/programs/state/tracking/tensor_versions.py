"""Finds the tensors of a collection or a model that have been written or replaced, without keeping or copying them."""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from torch import Tensor, nn

from outlast.programs.state.tracking.snapshot import MAX_INSPECTED_ITEMS, array_hash, is_readable

_NUM_READ = 16
"""How many tensors of one container are read, if any are."""


def tensors_in(container: Any) -> list[Tensor]:
    """Return a model's tensors, or those among the items of a list or dictionary. A very long one counts as empty."""
    cls = type(container)
    if issubclass(cls, nn.Module):
        items = [*islice(container.parameters(), MAX_INSPECTED_ITEMS), *container.buffers()]
    elif issubclass(cls, dict) and dict.__len__(container) <= MAX_INSPECTED_ITEMS:
        items = dict.values(container)
    else:
        items = container if cls in (list, tuple) and len(container) <= MAX_INSPECTED_ITEMS else ()
    return [item for item in items if type(item) in (Tensor, nn.Parameter) and not item.is_inference()]


class TensorVersions:
    """The versions that the `tensors_in` a container have now.

    Args:
        container: A collection or a model.
        reads_elements: Whether to hash a sample of the elements too, which waits for their GPU.
    """

    def __init__(self, container: Any, reads_elements: bool) -> None:
        self._container = container
        self.reads_elements = reads_elements
        self._versions = {version for _, version in self._read()}

    def changed(self) -> Iterator[Tensor]:
        """Yield the dense tensors that are new, or have another version by now."""
        return (t for t, version in self._read() if version not in self._versions and is_readable(t))

    def _read(self) -> Iterator[tuple[Tensor, tuple[Any, ...]]]:
        tensors = tensors_in(self._container)
        stride = len(tensors) // _NUM_READ | 1
        for index, t in enumerate(tensors):
            is_read = self.reads_elements and index % stride == 0
            yield t, (id(t), t._version, is_read and array_hash(t, 0))
