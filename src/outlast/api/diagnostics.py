"""Warnings and advice on mistakes in the script around a run."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from outlast.api.step import Step
from outlast.api.workload import CustomLoop

_threads: list[threading.Thread] = []
"""The threads that are inside a run now."""


@contextmanager
def warning_if_concurrent(log: Callable[[str], None]) -> Iterator[None]:
    """Context manager for a run, which warns if another thread is inside one."""
    _threads.append(current := threading.current_thread())
    if any(thread is not current and thread.is_alive() for thread in [*_threads]):
        log(
            "warning: another run is active in this process. Both seed the global RNG, so neither is reproducible; "
            "run concurrent trials in separate processes"
        )
    try:
        yield
    finally:
        _threads.remove(current)


def hint_for(error: BaseException, loop: CustomLoop, step: Step | None, phase: int) -> str:
    """Return advice on an exception that typically comes from using what another group has computed."""
    if isinstance(error, NameError | RuntimeError) and phase:
        return (
            "another group may have computed the step's earlier microbatch loop. Compute tensors with a graph "
            "again in this loop, and list other values that it needs in outlast.run(variables=…)"
        )
    if loop.gradients.has_freed_gradients and "NoneType" in str(error):
        return "with accumulate_in_backward=True, p.grad is None until the loop over the microbatches has ended"
    if isinstance(error, NameError) and step is not None and step.settled:
        return (
            "a group may get no microbatch in a step. After the microbatch loop, use step.loss, or list the "
            "variables that the loop assigns in outlast.run(variables=…)"
        )
    return loop.tracker.hint if isinstance(error, Exception) else ""
