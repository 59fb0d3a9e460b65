"""Finds the losses of a script that calls `loss.backward()` itself and reports nothing to its microbatch."""

import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from outlast.core.gradients.gradient_hooks import unobserved_grad
from outlast.core.parallel.shards import local
from outlast.utils.patching import assigned, replaced


class BackwardWatcher:
    """Records the tensors on which a microbatch runs backward. It doesn't change the backward pass.

    Attributes:
        hooks: The names of the hooks that microbatches have registered on tensors.
        num_passes: The number of backward passes in the current or last microbatch.
    """

    def __init__(self) -> None:
        self._losses: list[Tensor] | None = None
        self._params: Sequence[Tensor] = ()
        self._sample: tuple[Tensor, weakref.ref[Tensor], int] | None = None
        """A parameter with a gradient after the last backward pass, that gradient, and its version."""
        self.hooks = set[str]()
        self.num_passes = 0

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager that wraps `torch.autograd.backward`, which `Tensor.backward` calls, and `register_hook`."""
        original = torch.autograd.backward
        register = Tensor.register_hook

        @functools.wraps(register)
        def register_hook(tensor: Tensor, hook: Callable[..., Any]) -> Any:
            if self._losses is not None:
                self.hooks.add(hook_name(hook))
            return register(tensor, hook)

        @functools.wraps(original)
        def backward(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
            if self._losses and self._has_cleared_gradients():
                self._losses.clear()
            with assigned(self, "_losses", None):  # activation checkpointing runs backward within backward
                original(tensors, grad_tensors, *args, **kwargs)
            if self._losses is not None:
                self._losses.append(_differentiated(tensors, grad_tensors))
                self.num_passes += 1
                self._sample = next(((p, weakref.ref(g), g._version) for p, g in self._gradients()), None)

        with replaced(torch.autograd, "backward", backward), replaced(Tensor, "register_hook", register_hook):
            yield

    def _gradients(self) -> Iterator[tuple[Tensor, Tensor]]:
        return ((p, grad) for p in self._params if (grad := unobserved_grad(p)) is not None)

    def _has_cleared_gradients(self) -> bool:
        """Return whether the last backward pass left gradients, and the script has removed or zeroed all of them."""
        if self._sample is None:
            return False
        p, earlier, version = self._sample
        if (grad := unobserved_grad(p)) is not None and grad is earlier() and grad._version == version:
            return False
        return not any(local(grad).any() for _, grad in self._gradients())

    @contextmanager
    def collecting(self, params: Sequence[Tensor]) -> Iterator[list[Tensor]]:
        """Context manager that gives a list, which receives the loss of each backward pass in the block.

        The earlier losses are dropped if the block clears the gradients of all `params` before a further pass.
        """
        self._params = params
        self._sample = None
        self.num_passes = 0
        self._losses = losses = []
        try:
            yield losses
        finally:
            self._losses = None


def hook_name(hook: Any) -> str:
    """Return a hook's name and location, or "" for one of PyTorch's own, such as FSDP2's, or of outlast's."""
    hook = getattr(hook, "func", hook)
    name = getattr(hook, "__name__", type(hook).__name__)
    code = getattr(hook, "__code__", None)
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
