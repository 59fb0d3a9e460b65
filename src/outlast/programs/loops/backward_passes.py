"""Reports the backward passes that a script begins, for which PyTorch has no hook.

This uses `sys.monitoring`, so it also sees a function that the script has imported by name before it is observed.
"""

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import NamedTuple

import torch
from torch import Tensor

from outlast.utils.code_events import watch_code


class BackwardPass(NamedTuple):
    """A backward pass that is about to begin.

    Attributes:
        roots: The tensors that are differentiated.
        assigns_gradients: Whether it is a call of `backward`. `torch.autograd.grad` returns the gradients instead.
    """

    roots: Sequence[Tensor]
    assigns_gradients: bool


_listeners = list[Callable[[BackwardPass], None]]()


@contextmanager
def reporting_backward_passes(listener: Callable[[BackwardPass], None]) -> Iterator[None]:
    """Context manager in which a function is told of each backward pass. What it raises reaches the script."""
    backward = inspect.unwrap(torch.autograd.backward).__code__
    grad = inspect.unwrap(torch.autograd.grad).__code__
    start = sys.monitoring.events.PY_START
    watch_code(backward, {start: partial(_on_start, "tensors", True)})
    watch_code(grad, {start: partial(_on_start, "outputs", False)})
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def is_in_backward_pass() -> bool:
    """Return whether autograd has called the running code. On a GPU, it does so in a thread of its own."""
    return torch._C._current_graph_task_id() != -1


def is_capturing() -> bool:
    """Return whether a CUDA graph is being captured, which forbids reading a tensor."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def leaves_of(roots: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors for which a backward pass from some roots can compute gradients."""
    pending = [root.grad_fn for root in roots if root.grad_fn is not None]
    seen = set(pending)
    leaves = list[Tensor]()
    while pending:
        node = pending.pop()
        if type(node).__name__ == "AccumulateGrad":
            leaves.append(node.variable)  # pyright: ignore[reportAttributeAccessIssue]
        following = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= following
        pending += following
    return leaves


def _on_start(parameter: str, assigns_gradients: bool, frame: FrameType) -> None:
    # Activation checkpointing nests one pass in another, and the compiler traces a pass without computing it.
    if is_in_backward_pass() or torch.compiler.is_compiling():
        return
    roots = frame.f_locals[parameter]
    roots = [each for each in (roots if isinstance(roots, list | tuple) else [roots]) if isinstance(each, Tensor)]
    for listener in _listeners:
        listener(BackwardPass(roots, assigns_gradients))
