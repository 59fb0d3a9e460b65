"""Undoes the hook that starts a framework's training, which the check of a finished run calls one more time."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.utils.hooks import RemovableHandle

from outlast.state.tracking.program import TrackedProgram
from outlast.utils.patching import replaced


@contextmanager
def undone_by(stack: ExitStack, program: TrackedProgram) -> Iterator[None]:
    """Context manager whose changes to tracked values and whose new torch hooks last only until `stack` is closed."""
    before, initialize = program.snapshot(), RemovableHandle.__init__

    def remove_later(handle: RemovableHandle, *args: Any, **kwargs: Any) -> None:
        initialize(handle, *args, **kwargs)
        stack.enter_context(handle)

    with replaced(RemovableHandle, "__init__", remove_later):
        yield
    stack.callback(program.frames.write)
    for change in program.changes(before):
        stack.callback(change.undo)
