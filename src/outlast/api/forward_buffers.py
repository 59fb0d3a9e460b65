"""The microbatch hook for buffers that a forward pass writes, such as BatchNorm's running statistics."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from outlast.api.workload import CustomLoop
from outlast.state.forward_buffers import BufferRecorder


class ForwardBuffers:
    """A `MicrobatchHook` for the buffers of the run's modules.

    Args:
        loop: The run's workload.
        is_checked: False if the script has turned off the checks of its microbatches. A process that computes all
            microbatches of its steps then lets them write buffers other than running statistics directly.

    Attributes:
        recorder: The mechanism, whose attributes an integration may set.
    """

    key = "outlast.buffers"

    def __init__(self, loop: CustomLoop, is_checked: bool = True) -> None:
        engine = loop.engine
        self.recorder = BufferRecorder(loop.objects.named_modules, engine.ranks.size, engine.log)
        self.recorder.records_writes = is_checked or engine.sync.shares_steps or engine.ranks.size > 1

    def recording(self, slot: int, record: dict[str, Any]) -> AbstractContextManager[Any]:
        return self.recorder.recording(record)

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        self.recorder.apply(records)
