"""Buffers that a forward pass writes. docs/buffers.md has the rules."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn

from outlast.state.running_statistics import STATISTICS, RunningStatistics, tracks_statistics
from outlast.state.tensor_inventory import submodules


class BufferRecorder:
    """Turns the buffer writes of each microbatch into a record, and applies the records of a step in order.

    Args:
        roots: The modules, by the names to show in messages.
        num_ranks: The number of ranks in this replica group.
        log: Receives the warnings.
    """

    def __init__(self, roots: Mapping[str, nn.Module], num_ranks: int, log: Callable[[str], None]) -> None:
        self._roots, self._log, self._warned = roots, log, set[str]()
        self._statistics = RunningStatistics(num_ranks, self._warn)

    @contextmanager
    def recording(self, record: dict[str, Any]) -> Iterator[None]:
        """Context manager for one microbatch, which leaves the persistent buffers as they were and fills `record`."""
        with ExitStack() as stack:
            if layers := _norm_layers(submodules(self._roots)):
                stack.enter_context(self._statistics.recording(layers, record))
            yield

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Apply the records of a step's microbatches.

        Raises:
            UserError: The writes can't be combined.
        """
        if statistics := [record for record in records if "statistics" in record]:
            self._statistics.apply(_norm_layers(submodules(self._roots)), statistics)

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._log(text)


def _norm_layers(modules: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    """Return the layers with running statistics, except those that share these tensors with another layer."""
    layers = {name: module for name, module in modules.items() if module._buffers and tracks_statistics(module)}
    uses = Counter(id(layer._buffers[name]) for layer in layers.values() for name in STATISTICS)
    if len(uses) == len(STATISTICS) * len(layers):
        return layers
    return {key: layer for key, layer in layers.items() if all(uses[id(layer._buffers[n])] == 1 for n in STATISTICS)}
