"""The microbatch hook for buffers that a forward pass writes, such as BatchNorm's running statistics."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from outlast.api.workload import CustomLoop
from outlast.state.forward_buffers import BufferRecorder


class ForwardBuffers:
    """A `MicrobatchHook` for the buffers of the run's modules."""

    key = "outlast.buffers"

    def __init__(self, loop: CustomLoop) -> None:
        self._recorder = BufferRecorder(loop.objects.named_modules, loop.engine.ranks.size, loop.engine.log)

    def recording(self, slot: int, record: dict[str, Any]) -> AbstractContextManager[Any]:
        return self._recorder.recording(record)

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        self._recorder.apply(records)
