"""Carries the buffer writes of a `Trainer`'s microbatches, such as BatchNorm's statistics, into the update."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn

from outlast.core.engine.run_context import RunContext
from outlast.core.gradients import side_values
from outlast.programs.effects.buffers.recorder import BufferRecorder
from outlast.programs.state.tensor_inventory import ModuleTree, buffers, submodules

_KEY = "outlast.buffers"


class BufferSync:
    """Records each rank's share of a microbatch, and applies the records in the order of the samples.

    Args:
        context: The trainer's run.
        model: The initialized model.
        is_custom: Whether a subclass defines the model or the loss. The built-in ones write no buffers, and recording
            would make them wait for the device.
    """

    def __init__(self, context: RunContext, model: nn.Module, is_custom: bool) -> None:
        self._context = context
        roots = {"model": model}
        persistent, others = buffers(submodules(roots))
        self._is_active = is_custom and bool(persistent or others)
        self._has_persistent = bool(persistent)
        self._recorder = BufferRecorder(ModuleTree(roots), context.ranks.size, context.log)
        self._recorder.records_writes = context.sync.shares_steps

    @property
    def defers_writes(self) -> bool:
        """Whether the buffers keep their values until the update."""
        return not self._is_active or self._recorder.records_writes

    @contextmanager
    def recording(self, is_discarded: bool = False) -> Iterator[dict[str, Any]]:
        """Context manager for a forward and backward pass on all ranks, which leaves the recorded buffers unchanged.

        By its exit, the dictionary that it yields holds the microbatch's side values.
        """
        values = dict[str, Any]()
        record = dict[str, Any]()
        ranks = self._context.ranks
        if not self._is_active:
            yield values
            return
        with self._recorder.recording(record):
            yield values
        records = [{} if is_discarded else record]
        if ranks.size > 1 and self._has_persistent:
            records = [*map(side_values.decode, ranks.all_bytes(side_values.encode(records[0])))]
        if any(records):
            values[_KEY] = records

    def apply(self) -> None:
        """Apply the records of the step that was all-reduced last."""
        if self._is_active:
            by_microbatch = self._context.workload.accumulator.side_values()
            self._recorder.apply([record for values in by_microbatch for record in values.get(_KEY, ())])
