"""Buffers that a forward pass writes. docs/reference/scripts.md has the rules.

A microbatch must not change the training state, because peers may be copying that state while it runs. So it reports
its writes with its gradient, and all groups apply them in the order of the microbatches.
"""

import functools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn

from outlast.programs.effects.buffers.running_statistics import STATISTICS, RunningStatistics, tracks_statistics
from outlast.programs.effects.buffers.writes import BufferWrites
from outlast.programs.state.constant_tensors import content_hash, version_of
from outlast.programs.state.tensor_inventory import ModuleTree, buffers, submodules

CHECK_EVERY = 32
"""All buffers are hashed around two of this many microbatches, to see writes through `.data`, which have no version."""
MAX_BYTES = 64 << 20
"""The size of the largest buffer that is hashed without a sign of a write."""


class BufferRecorder:
    """Turns the buffer writes of each microbatch into a record, and applies the records of a step in order.

    Args:
        tree: The modules, by the names to show in messages.
        num_ranks: The number of ranks in this replica group.
        log: Receives the warnings.

    Attributes:
        records_writes: Whether persistent buffers other than running statistics are recorded. Otherwise microbatches
            write them directly, which is right only if this process computes all of them, once each.
        watches_caches: Whether to warn about non-persistent buffers that keep changing.
    """

    key = "outlast.buffers"
    """For its use as a `MicrobatchHook`, like the `slot` of `recording`."""

    def __init__(self, tree: ModuleTree, num_ranks: int, log: Callable[[str], None]) -> None:
        self.roots = tree.roots
        self._tree = tree
        warn = functools.cache(log)
        self._statistics = RunningStatistics(num_ranks, warn)
        self._writes = BufferWrites(warn)
        self._caches = ChangingCaches(warn)
        self.records_writes = self.watches_caches = True

    @contextmanager
    def recording(self, record: dict[str, Any], slot: int = 0) -> Iterator[None]:
        """Context manager for one microbatch, which leaves the persistent buffers as they were and fills `record`.

        Raises:
            UserError: The microbatch changed a buffer in a way that can't be recorded.
        """
        owners = self._tree.buffer_owners()
        with ExitStack() as stack:
            if layers := _norm_layers(owners):
                stack.enter_context(self._statistics.recording(layers, record))
            if self.records_writes:
                stack.enter_context(self._writes.recording(self._tree, owners, layers, record))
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
        owners = self._tree.buffer_owners()
        if statistics := [record for record in records if "offsets" in record]:
            self._statistics.apply(_norm_layers(owners), statistics)
        self._writes.apply(owners, records)


class ChangingCaches:
    """Warns about each non-persistent buffer whose values, but not its shape, two microbatches have changed.

    A cache is filled once, or grows. A queue, a running mean or a counter keeps changing.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._num_microbatches = 0
        self._written = set[str]()
        self._changes = Counter[str]()
        self._reported = set[tuple[type, str]]()

    @contextmanager
    def watching(self, modules: Mapping[str, nn.Module]) -> Iterator[None]:
        """Context manager for one microbatch. `modules` must list every submodule that has buffers."""
        owners = {prefix: module for prefix, module in modules.items() if module._non_persistent_buffers_set}
        before = buffers(owners)[1]
        is_due = self._num_microbatches % CHECK_EVERY < 2
        self._num_microbatches += 1
        versions = {name: (version_of(t), t.shape) for name, t in before.items() if self._changes[name] < 2}
        hashes = {
            name: content_hash(t)
            for name, t in before.items()
            if name in versions and (name in self._written or (is_due and t.numel() * t.itemsize <= MAX_BYTES))
        }
        yield
        for name, t in buffers(owners)[1].items():
            if name not in versions or versions[name][1] != t.shape:
                continue
            is_changed = name in hashes and hashes[name] != content_hash(t)
            if is_changed or versions[name][0] != version_of(t):
                self._written.add(name)
            self._changes[name] += is_changed
            prefix, _, attribute = name.rpartition(".")
            if self._changes[name] == 2 and (kind := (type(owners[prefix]), attribute)) not in self._reported:
                self._reported.add(kind)
                self._warn(
                    f"warning: forward passes keep changing the non-persistent buffer {name}, which is treated as a "
                    "cache: each process has its own. If training depends on its earlier "
                    "values, register it with persistent=True"
                )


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
