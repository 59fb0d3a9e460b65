"""Finds the losses of a script that calls `loss.backward()` itself and reports nothing to its microbatch."""

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from outlast.utils.patching import replaced


class BackwardWatcher:
    """Records the tensors on which a microbatch runs backward. It doesn't change the backward pass."""

    def __init__(self) -> None:
        self._losses: list[Tensor] | None = None

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager that wraps `torch.autograd.backward`, which `Tensor.backward` calls."""
        original = torch.autograd.backward

        @functools.wraps(original)
        def backward(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
            losses, self._losses = self._losses, None  # activation checkpointing runs backward within backward
            try:
                original(tensors, grad_tensors, *args, **kwargs)
            finally:
                self._losses = losses
            if losses is not None:
                losses.append(_differentiated(tensors, grad_tensors))

        with replaced(torch.autograd, "backward", backward):
            yield

    @contextmanager
    def collecting(self) -> Iterator[list[Tensor]]:
        """Context manager that gives a list, which receives the loss of each backward pass in the block."""
        self._losses = losses = []
        try:
            yield losses
        finally:
            self._losses = None


@torch.no_grad()
def _differentiated(tensors: Any, grad_tensors: Any) -> Tensor:
    """Return the scalar whose gradient `torch.autograd.backward(tensors, grad_tensors)` computes."""
    outputs = tensors if isinstance(tensors, list | tuple) else [tensors]
    seeds = grad_tensors if isinstance(grad_tensors, list | tuple) else [grad_tensors] * len(outputs)
    pairs = [(output, seed) for output, seed in zip(outputs, seeds, strict=False) if isinstance(output, Tensor)]
    terms = [(output if seed is None else output * seed).real.sum() for output, seed in pairs]
    return sum(terms[1:], terms[0]) if terms else torch.zeros(())
