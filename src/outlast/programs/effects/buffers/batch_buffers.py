"""Buffers that a batch writes, such as BatchNorm's running statistics."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from outlast.programs.effects.buffers.recorder import BufferRecorder, running_statistics
from outlast.programs.state.tensor_inventory import submodules
from outlast.programs.state.tracking.objects import fill

Slots = dict[tuple[nn.Module, str], Tensor | None]


class BatchBuffers:
    """Records the buffer writes of a shared batch, and applies them when Lightning's loop reaches that batch.

    The run would apply those of a whole step at once, but hooks and validation read the buffers between its batches.
    Every record is made from the step's initial buffers, so it is the same whenever and wherever it is computed.

    Args:
        recorder: The run's recorder, which this object takes over.

    Attributes:
        written: The name of a buffer, other than running statistics, that a batch of this step has written.
    """

    def __init__(self, recorder: BufferRecorder) -> None:
        self._recorder = recorder
        self._roots = recorder.roots
        self._recorder.watches_caches = False  # non-persistent buffers are tracked as attributes
        self.begin_step(has_several_records=False)

    def begin_step(self, has_several_records: bool) -> None:
        """Make the present buffers those from which batches are recorded."""
        self._keeps_initial = has_several_records
        self.written = ""
        self._initial: Slots = {}

    @contextmanager
    def recording(self, record: dict[str, Any]) -> Iterator[None]:
        """Context manager for a batch's forward and backward, which leaves the buffers unchanged and fills `record`."""
        present = _exchanged(self._initial)
        try:
            with self._recorder.recording(record):
                yield
        finally:
            _exchanged(present)

    def apply(self, record: Mapping[str, Any]) -> None:
        """Write a batch's recorded changes to the buffers."""
        if not record:
            return
        writes = [*record.get("writes", ())]
        self.written = self.written or next(iter(writes), "")
        if self._keeps_initial and (writes or not self._initial):
            modules = submodules(self._roots)
            for prefix, _, name in (path.rpartition(".") for path in (*running_statistics(self._roots), *writes)):
                buffer = modules[prefix]._buffers[name]
                self._initial.setdefault((modules[prefix], name), None if buffer is None else buffer.clone())
        self._recorder.apply([record])

    def undo(self) -> None:
        """Give the buffers the values with which a step of several records began."""
        for (module, name), initial in self._initial.items():
            buffer = module._buffers[name]
            if initial is not None and buffer is not None:
                fill(buffer, initial)


def _exchanged(buffers: Slots) -> Slots:
    """Put tensors in place of some modules' buffers, and return the previous ones."""
    previous: Slots = {(module, name): module._buffers[name] for module, name in buffers}
    for (module, name), tensor in buffers.items():
        module._buffers[name] = tensor
    return previous
