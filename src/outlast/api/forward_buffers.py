"""Buffers that a forward pass writes, such as BatchNorm's running statistics."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from outlast.api.workload import CustomLoop


class ForwardBuffers:
    """A `MicrobatchHook` for the buffers of the run's modules."""

    key = "outlast.buffers"

    def __init__(self, loop: CustomLoop) -> None:
        self._loop = loop

    def recording(self, slot: int, record: dict[str, Any]) -> AbstractContextManager[Any]:
        return nullcontext()

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        pass
