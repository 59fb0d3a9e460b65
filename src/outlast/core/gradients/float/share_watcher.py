"""Observes a microbatch whose gradients autograd adds to a share: who uses `p.grad`, and when each is complete."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.gradients.float.term_reduction import TermReduction
from outlast.core.gradients.gradient_hooks import GradientHooks
from outlast.core.gradients.watcher import GradientWatcher
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import local
from outlast.utils.patching import replaced

_GRAD: Any = Tensor.grad
# PyTorch caches the getter of `grad` in the first call, which must therefore precede its replacement below. Otherwise
# `torch._dynamo` of version 2.9 can't be imported afterwards.
torch.overrides.get_default_nowrap_functions()


def version_of(grad: Tensor | None) -> tuple[int, ...] | None:
    """Return a value that changes when a gradient is replaced or added to. A `DTensor` and its shard each count."""
    if not isinstance(grad, DTensor):
        return None if grad is None else (id(grad), grad._version)
    return id(grad), grad._version, local(grad)._version


class PieceObserver(Protocol):
    """Is told of everything that happens to the gradients during a microbatch; see `running_share.LaterPiece`."""

    def on_gradient(self, index: int) -> None:
        """Record that a backward pass has added to the gradient of the parameter with this index."""
        ...

    def on_use(self) -> None:
        """Record that the program has read or assigned a `p.grad`."""
        ...


class ShareWatcher(GradientWatcher):
    """Releases each gradient of a step's last backward pass to the all-reduce, and notices if it changes afterwards.

    Python code can reach a gradient only through `p.grad`, so watching that attribute needs no hash of its contents.

    Args:
        params: The trainable parameters.
        reduction: All-reduces their gradients.
        ranks: The ranks that share each microbatch.
        unreduced: The indices of the parameters whose gradients the ranks have yet to add.
    """

    _reduction: TermReduction

    def __init__(
        self, params: Sequence[Tensor], reduction: TermReduction, ranks: Ranks, unreduced: Collection[int]
    ) -> None:
        super().__init__(GradientHooks(params, []), reduction, ranks)
        self._params = params
        self._unreduced = unreduced
        self._index_of = {id(p): i for i, p in enumerate(params)}
        self._released: dict[int, tuple[int, ...] | None] = {}
        self._is_paused = False
        self.is_autograd_access: Callable[[], bool] = lambda: False
        """Returns whether the code that uses a `p.grad` during a backward pass adds to it as autograd would.

        That code has called `read` or `write`, which calls this through `note`.
        """

    @contextmanager
    def watching(
        self, on_first: Callable[[], None], on_use: Callable[[], None] | None, piece: PieceObserver | None
    ) -> Iterator[None]:
        """Context manager for a microbatch.

        Args:
            on_first: Called when a gradient appears, as long as the all-reduce may start and hasn't.
            on_use: Called when Python code reads or assigns a `p.grad`, outside of backward passes and compilation.
            piece: Observes the microbatch, if it is a later piece of a share.
        """

        def note(t: Tensor) -> None:
            if (index := self._index_of.get(id(t))) is None or self._is_paused or torch.compiler.is_compiling():
                return
            self._reduction.is_stale |= index in self._released
            is_in_backward = torch._C._current_graph_task_id() != -1
            if on_use and not is_in_backward:
                on_use()
            if piece and not (is_in_backward and self.is_autograd_access()):
                piece.on_use()

        def read(t: Tensor) -> Tensor | None:
            note(t)
            return _GRAD.__get__(t)

        def write(t: Tensor, grad: Tensor | None) -> None:
            note(t)
            _GRAD.__set__(t, grad)

        def hook(index: int) -> None:
            if piece:
                piece.on_gradient(index)
            if self.background:
                on_first()
            self._release(index)

        with ExitStack() as stack:
            if self.background or piece:
                stack.enter_context(self.hooks.installed(hook))
            if self.background or on_use or piece:
                stack.enter_context(replaced(Tensor, "grad", property(read, write, lambda t: write(t, None))))
            yield

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Context manager in which the accumulator itself uses `p.grad`."""
        was_paused, self._is_paused = self._is_paused, True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def _release(self, index: int) -> None:
        term = self._reduction.running
        overlap = self._reduction.overlap
        if not (term and overlap) or index in self._unreduced:
            return
        grad = self._params[index].grad  # after a second backward pass, this read marks the term as stale
        if grad is not None and grad.layout is torch.strided and grad.device == self._reduction.layout.device:
            self._released[index] = version_of(grad)
            term.grads[index] = grad
            overlap.release([index])

    def end_term(self, grads: Sequence[Tensor | None]) -> None:
        """Verify that the gradients which were released are those of the complete term."""
        released, self._released = self._released, {}
        if any(version_of(grads[i]) != version for i, version in released.items()):
            self._reduction.is_stale = True
        self._reduction.arrivals = list(released) or self._reduction.arrivals

    def reset(self) -> None:
        """Forget the gradients that were released."""
        self._released = {}
