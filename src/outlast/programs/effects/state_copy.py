"""Undoes what repeated code does to the stateful objects, with the functions that write and load a checkpoint."""

import copy
from collections.abc import Mapping
from itertools import accumulate
from typing import Any

from torch import Tensor

from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.parallel.shards import local
from outlast.programs.state.constant_tensors import content_hashes
from outlast.programs.state.export_restore import export_state, restore_state
from outlast.programs.state.stateful_objects import CapturedState, StatefulObjects
from outlast.programs.state.tracking.snapshot import is_readable

_SPARE_BYTES = 256 << 20
"""Unchanged frozen tensors are copied up to this size, plus twice that of the other tensors, which covers a teacher."""


class StateCopy:
    """A copy in host memory of what a checkpoint would hold of the stateful objects now.

    That is too slow for each batch, and is meant for code that a process repeats once, such as a start hook. Frozen
    tensors beyond `_SPARE_BYTES` are only observed. All ranks call the methods together.
    """

    def __init__(self, objects: StatefulObjects) -> None:
        self._objects = objects
        capture = objects.capture()
        self._summaries = _summarize_objects(capture)
        tensors, metadata = export_state(objects, capture, also=_small_constants(capture))
        self._tensors = {name: local(t).to("cpu", copy=True) for name, t in tensors.items()}
        self._metadata = copy.deepcopy(metadata)

    def restore(self, loads_all: bool = False) -> CapturedState:
        """Give the objects the copied state, and return it as they have it now.

        Args:
            loads_all: Whether to call `load_state_dict` even of an object whose `state_dict()` hasn't changed.

        Raises:
            StorageError: A frozen parameter that was too large to copy has changed.
        """
        now = _summarize_objects(self._objects.capture())
        changed = [key for key, summary in self._summaries.items() if loads_all or now[key] != summary]
        keys = {key for of_rank in self._objects.ranks.all(changed) for key in of_rank}
        plain = {key: node for key, node in self._metadata["plain"].items() if key in keys}
        stored = StoredState.in_memory(
            "the state before repeated code", self._tensors, self._metadata | {"plain": plain}
        )
        return restore_state(self._objects, stored)


def _summarize_objects(capture: CapturedState) -> dict[str, Any]:
    """Return a value for each object but the model, by its key, which changes when its `state_dict()` does."""
    hashes = content_hashes({name: t for name, t in capture.tensors.items() if not name.startswith("model.")})
    return {
        key: (repr(node), {name: each for name, each in hashes.items() if name.startswith(f"{key}.")})
        for key, node in capture.plain.items()
    }


def _small_constants(capture: CapturedState) -> list[str]:
    """Return the names of the smallest frozen parameters and non-persistent buffers, as far as the limit allows."""
    sizes = _sizes(capture.constants)
    limit = _SPARE_BYTES + 2 * sum(_sizes(capture.tensors).values())
    names = sorted(sizes, key=sizes.__getitem__)
    return [
        name for name, total in zip(names, accumulate(sizes[name] for name in names), strict=True) if total <= limit
    ]


def _sizes(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    return {name: t.numel() * t.itemsize for name, t in tensors.items() if is_readable(t)}
