"""Float accumulation for the built-in trainer, whose update takes the mean gradient as one flat buffer."""

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.float.share_accumulator import ShareAccumulator
from outlast.core.gradients.interface import Accumulator, Totals
from outlast.core.gradients.numerics.fixed_point_ranges import GradientRanges
from outlast.core.gradients.numerics.flat_gradients import flat_dtype, flat_size, shaped_like
from outlast.core.parallel import Ranks


class FloatAccumulator(ShareAccumulator):
    """A `ShareAccumulator` that takes the arguments of `ExactAccumulator`, and also has its flat `grad`.

    That buffer exists only from `settle` to `clear`. Without `in_place`, `p.grad` never holds more than one microbatch.
    """

    keeps_mean = False

    def __init__(
        self,
        params: Sequence[Tensor],
        num_microbatches: int,
        microbatch_tokens: int,
        ranks: Ranks | None = None,
        num_validation_microbatches: int = 0,
        ranges: GradientRanges | None = None,
        in_place: bool = False,
        codec: str = "",
    ) -> None:
        super().__init__(
            params, num_microbatches, microbatch_tokens, ranks, num_validation_microbatches, ranges, codec=codec
        )
        self._sizes = [flat_size(p) for p in self.params]
        self.in_place = in_place
        self.size = sum(self._sizes)

    def split(self, flat: Tensor) -> list[Tensor]:
        """Split a flat tensor into one view per parameter."""
        return list(flat.split(self._sizes))

    def _allocate(self) -> list[Tensor]:
        self.grad = torch.empty(self.size, dtype=flat_dtype(self.params), device=self._layout.device)
        self.means = [*map(shaped_like, flats := self.split(self.grad), self.params)]
        return flats

    def _finish_mean(self) -> None:
        flats = self._allocate()
        for chunk in self._layout.own:
            chunk.write(flats, self.reduction.mean_of(chunk))

    def commit(self, totals: Totals) -> None:
        super().commit(totals)
        self.reduction.terms = []

    def export_mean(self) -> Tensor:
        return self.grad

    def _load_mean(self, mean: Tensor) -> None:
        self.reduction.clear()
        self._allocate()
        self.grad.copy_(mean)

    def hand_out(self, reuses_memory: bool = False) -> None:
        Accumulator.hand_out(self)

    def clear(self) -> None:
        super().clear()
        self.grad = self.grad.new_empty(0)


def make_accumulator(
    kind: str,
    params: Sequence[Tensor],
    num_microbatches: int,
    microbatch_tokens: int,
    ranks: Ranks | None = None,
    num_validation_microbatches: int = 0,
    ranges: GradientRanges | None = None,
    in_place: bool = False,
    codec: str = "",
) -> ExactAccumulator | FloatAccumulator:
    """Create the accumulator that `training.accumulation` names: `kind` is "exact" or "float"."""
    return {"exact": ExactAccumulator, "float": partial(FloatAccumulator, codec=codec)}[kind](
        params, num_microbatches, microbatch_tokens, ranks, num_validation_microbatches, ranges, in_place
    )
