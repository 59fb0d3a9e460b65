"""Undoes the hook that starts a framework's training, when a process has to call it one more time.

PyTorch's hooks are found by wrapping the constructor of `RemovableHandle`, so that none stays registered twice.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.utils.hooks import RemovableHandle

from outlast.programs.effects.program_watch import ProgramWatch
from outlast.programs.effects.watch import ONCE
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import Change
from outlast.utils.patching import replaced


@contextmanager
def undone_by(
    stack: ExitStack, program: TrackedProgram, is_kept: Callable[[Change], bool] = lambda _: False
) -> Iterator[list[Change]]:
    """Context manager whose changes to tracked values and whose new torch hooks last only until `stack` is closed.

    Args:
        stack: Undoes the changes.
        program: The run's tracked objects.
        is_kept: Selects changes that remain.

    Yields:
        A list that receives the changes that can't be undone, when `stack` is closed.
    """
    watch = ProgramWatch(program, limits=ONCE, reads_large_arrays=True)
    initialize = RemovableHandle.__init__
    lasting: list[Change] = []

    def remove_later(handle: RemovableHandle, *args: Any, **kwargs: Any) -> None:
        initialize(handle, *args, **kwargs)
        stack.enter_context(handle)

    with replaced(RemovableHandle, "__init__", remove_later):
        yield lasting
    changes = [change for change in watch.changes() if not is_kept(change)]
    stack.callback(lambda: lasting.extend(watch.undo(changes)))
