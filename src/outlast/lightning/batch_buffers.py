"""Buffers that a batch writes, such as BatchNorm's running statistics."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from outlast.api.forward_buffers import ForwardBuffers
from outlast.api.run import Run


class BatchBuffers:
    """Records the buffer writes of a forward or backward pass, and applies them when the loop reaches that pass.

    The run would apply those of a whole step at once, but hooks and validation read the buffers between its batches.

    Args:
        run: The open run, whose hook for buffers this object takes over.
    """

    def __init__(self, run: Run) -> None:
        hooks = run._driver.runner.hooks
        self._hook = next(hook for hook in hooks if isinstance(hook, ForwardBuffers))
        hooks.remove(self._hook)

    def recording(self, record: dict[str, Any]) -> AbstractContextManager[Any]:
        """Return a context manager for a pass, which leaves the buffers unchanged and fills `record`."""
        return self._hook.recording(0, record)

    def apply(self, record: Mapping[str, Any]) -> None:
        """Write a pass's recorded changes to the buffers."""
        if record:
            self._hook.apply([record])

    def recorded(self, fn: Callable[..., Any] | None, consume: Callable[[Mapping[str, Any]], None]) -> Any:
        """Return a version of a pass that hands the record of its buffer writes to `consume`. None stays None."""
        if fn is None:
            return None

        def call(*args: Any) -> Any:
            record: dict[str, Any] = {}
            with self.recording(record):
                result = fn(*args)
            consume(record)
            return result

        return call
