"""Buffers that a forward pass writes. docs/state.md has the rules."""

import functools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn

from outlast.state.buffer_writes import BufferWrites
from outlast.state.changing_caches import ChangingCaches
from outlast.state.running_statistics import STATISTICS, RunningStatistics, tracks_statistics
from outlast.state.tensor_inventory import ModuleTree, submodules, with_buffers


class BufferRecorder:
    """Turns the buffer writes of each microbatch into a record, and applies the records of a step in order.

    Args:
        roots: The modules, by the names to show in messages.
        num_ranks: The number of ranks in this replica group.
        log: Receives the warnings.

    Attributes:
        records_writes: Whether persistent buffers other than running statistics are recorded. Otherwise microbatches
            write them directly, which is right only if this process computes all of them, once each.
        watches_caches: Whether to warn about non-persistent buffers that keep changing.
    """

    key = "outlast.buffers"
    """For its use as a `MicrobatchHook`, like the `slot` of `recording`."""

    def __init__(self, roots: Mapping[str, nn.Module], num_ranks: int, log: Callable[[str], None]) -> None:
        self.roots, self._tree, warn = roots, ModuleTree(roots), functools.cache(log)
        self._statistics, self._writes = RunningStatistics(num_ranks, warn), BufferWrites(warn)
        self._caches = ChangingCaches(warn)
        self.records_writes = self.watches_caches = True

    @contextmanager
    def recording(self, record: dict[str, Any], slot: int = 0) -> Iterator[None]:
        """Context manager for one microbatch, which leaves the persistent buffers as they were and fills `record`.

        Raises:
            UserError: The microbatch changed a buffer in a way that can't be recorded.
        """
        modules = self._tree.submodules()
        owners = with_buffers(modules)
        with ExitStack() as stack:
            if layers := _norm_layers(owners):
                stack.enter_context(self._statistics.recording(layers, record))
            if self.records_writes:
                stack.enter_context(self._writes.recording(modules, owners, layers, record))
            if self.watches_caches and owners:
                stack.enter_context(self._caches.watching(owners))
            yield

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Apply records in order: all those of a step, or a few at a time.

        Raises:
            UserError: The writes can't be combined.
        """
        if not any(records):
            return
        modules = self._tree.submodules()
        if statistics := [record for record in records if "offsets" in record]:
            self._statistics.apply(_norm_layers(with_buffers(modules)), statistics)
        self._writes.apply(modules, records)


def running_statistics(roots: Mapping[str, nn.Module]) -> dict[str, Tensor]:
    """Return the running statistics of the modules' BatchNorm and InstanceNorm layers, by their names in the state."""
    layers = _norm_layers(submodules(roots))
    return {f"{prefix}.{name}": layer.get_buffer(name) for prefix, layer in layers.items() for name in STATISTICS}


def _norm_layers(modules: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    """Return the layers with running statistics, except those that share these tensors with another layer."""
    layers = {name: module for name, module in modules.items() if tracks_statistics(module)}
    uses = Counter(id(layer._buffers[name]) for layer in layers.values() for name in STATISTICS)
    if len(uses) == len(STATISTICS) * len(layers):
        return layers
    return {key: layer for key, layer in layers.items() if all(uses[id(layer._buffers[n])] == 1 for n in STATISTICS)}
