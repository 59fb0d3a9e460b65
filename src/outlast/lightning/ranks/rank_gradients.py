"""The gradients that DDP's ranks accumulate during a sequential step."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

MAX_SEPARATE_BYTES = 1 << 30
"""How much host memory the ranks' separate gradients may take. That of rank 1 is kept whatever its size."""


class RankGradients:
    """Keeps rank 0's gradient in `p.grad`, and those of the other ranks in host memory.

    Each rank adds to its own gradient, so it rounds as under DDP. Beyond `MAX_SEPARATE_BYTES`, the last ranks add to
    one sum instead.

    Args:
        parameters: The parameters that may get a gradient.
        num_ranks: The number of DDP's ranks.
    """

    def __init__(self, parameters: Sequence[Tensor], num_ranks: int) -> None:
        self._parameters = parameters
        self._num_ranks = num_ranks
        num_bytes = sum(p.nbytes for p in parameters if p.requires_grad)
        self._last_separate = max(1, MAX_SEPARATE_BYTES // max(1, num_bytes))
        self._separate: dict[int, dict[Tensor, Tensor]] = {}
        self._sum: dict[Tensor, Tensor] = {}

    @contextmanager
    def of_rank(self, rank: int) -> Iterator[None]:
        """Context manager in which `p.grad` is the gradient of a rank after the first."""
        first = self._take()
        _assign(self._separate.pop(rank, {}))
        yield
        if rank <= self._last_separate:
            self._separate[rank] = self._take()
        else:
            self._add(self._take())
        _assign(first)

    def end_share(self) -> None:
        """Move `p.grad` into the sum, because it is one rank's complete gradient."""
        self._add(self._take())

    def average(self) -> None:
        """Set `p.grad` to the mean of all ranks' gradients."""
        self.end_share()
        for rank in sorted(self._separate):
            self._add(self._separate.pop(rank))
        _assign({p: total * (1 / self._num_ranks) for p, total in self._sum.items()})
        self._sum = {}

    def _take(self) -> dict[Tensor, Tensor]:
        taken = {p: p.grad.cpu() for p in self._parameters if p.grad is not None}
        for p in taken:
            p.grad = None
        return taken

    def _add(self, gradients: dict[Tensor, Tensor]) -> None:
        for p, gradient in gradients.items():
            part = gradient.to(torch.promote_types(gradient.dtype, torch.float32))
            self._sum[p] = self._sum[p] + part if p in self._sum else part


def _assign(gradients: dict[Tensor, Tensor]) -> None:
    for p, gradient in gradients.items():
        p.grad = gradient.to(p)
