"""Finds the losses of a script that calls `loss.backward()` itself and reports nothing to its microbatch."""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from outlast.utils.patching import assigned, replaced


class BackwardWatcher:
    """Records the tensors on which a microbatch runs backward. It doesn't change the backward pass."""

    def __init__(self) -> None:
        self._losses: list[Tensor] | None = None
        self.hooks = set[str]()
        """The names of the hooks that microbatches have registered on tensors."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager that wraps `torch.autograd.backward`, which `Tensor.backward` calls, and `register_hook`."""
        original, register = torch.autograd.backward, Tensor.register_hook

        @functools.wraps(register)
        def register_hook(tensor: Tensor, hook: Callable[..., Any]) -> Any:
            if self._losses is not None:
                self.hooks.add(hook_name(hook))
            return register(tensor, hook)

        @functools.wraps(original)
        def backward(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
            with assigned(self, "_losses", None):  # activation checkpointing runs backward within backward
                original(tensors, grad_tensors, *args, **kwargs)
            if self._losses is not None:
                self._losses.append(_differentiated(tensors, grad_tensors))

        with replaced(torch.autograd, "backward", backward), replaced(Tensor, "register_hook", register_hook):
            yield

    @contextmanager
    def collecting(self) -> Iterator[list[Tensor]]:
        """Context manager that gives a list, which receives the loss of each backward pass in the block."""
        self._losses = losses = []
        try:
            yield losses
        finally:
            self._losses = None


def hook_name(hook: Any) -> str:
    """Return a hook's name and location, or "" for one of PyTorch's own, such as FSDP2's, or of outlast's."""
    hook = getattr(hook, "func", hook)
    name, code = getattr(hook, "__name__", type(hook).__name__), getattr(hook, "__code__", None)
    if code and str(hook.__module__).startswith(("torch.", "outlast.")):
        return ""
    return f"{name} ({code.co_filename}:{code.co_firstlineno})" if code else name


@torch.no_grad()
def _differentiated(tensors: Any, grad_tensors: Any) -> Tensor:
    """Return the scalar whose gradient `torch.autograd.backward(tensors, grad_tensors)` computes."""
    outputs = tensors if isinstance(tensors, list | tuple) else [tensors]
    seeds = grad_tensors if isinstance(grad_tensors, list | tuple) else [grad_tensors] * len(outputs)
    pairs = [(output, seed) for output, seed in zip(outputs, seeds, strict=False) if isinstance(output, Tensor)]
    terms = [(output if seed is None else output * seed).real.sum() for output, seed in pairs]
    return sum(terms[1:], terms[0]) if terms else torch.zeros((), device="cpu")
