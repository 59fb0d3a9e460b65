"""The accumulator that sums the gradients of a step's microbatches in a flat buffer, in int64 fixed point.

Integer addition is associative, so the result is bitwise identical in any order and however the microbatches are
divided among groups. The counters (the *ledger*) are kept beside the gradients (`microbatch_stats.py`). In a group with
several ranks, each rank holds the sums of its shards, and all ranks hold the same counters.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from outlast.core.gradients.exact.folding import Folder
from outlast.core.gradients.exact.sum_buffer import SumBuffer
from outlast.core.gradients.exact.sum_reduction import SumReduction
from outlast.core.gradients.exchange.microbatch_stats import BAD, COUNT, DATA, DENSE, TOKENS
from outlast.core.gradients.interface import Accumulator
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges, peak_exponents
from outlast.core.gradients.numerics.flat_gradients import flatten_bucket, shaped_like
from outlast.core.parallel import Ranks


class ExactAccumulator(Accumulator):
    """Accumulator in int64 fixed point, for a single rank, or for ranks that compute each microbatch together.

    A gradient element `g` is stored as `round(g * 2**(precision - limit))`; see `fixed_point_ranges.py`. With 16
    microbatches and the default limit the resolution is 2**-48 = 3.6e-15, which keeps every bit of a float32 gradient
    of 1e-7.

    Args:
        params: The trainable parameters, in a fixed order. Their gradients must be None when a microbatch starts.
        num_microbatches: Microbatches per step, M.
        microbatch_tokens: Targets in a full microbatch. Only the next power of two matters; see `scale`.
        ranks: The ranks of this replica group.
        num_validation_microbatches: Number of validation microbatches, numbered from M, that some steps have in
            addition. They contribute a loss but no gradient.
        ranges: The parameters' fixed-point ranges. Default: one range for all parameters.
        in_place: Whether to store the means in the memory of the sums, and to allow folding (`folding.py`). The caller
            must then leave `grad` unchanged until the step is committed.
    """

    reduction: SumReduction
    folder: Folder

    def __init__(
        self,
        params: Sequence[Tensor],
        num_microbatches: int,
        microbatch_tokens: int,
        ranks: Ranks | None = None,
        num_validation_microbatches: int = 0,
        ranges: GradientRanges | None = None,
        in_place: bool = False,
    ) -> None:
        params = list(params)
        ranks = ranks or Ranks()
        ranges = ranges or GradientRanges({str(i): p for i, p in enumerate(params)}, num_microbatches, "shared")
        self.device = params[0].device if params else ranks.device
        self.buffer = SumBuffer(params, ranges, self.device, in_place)
        self.num_slots = num_microbatches + num_validation_microbatches
        self.size = len(self.buffer.grad)
        reduction = SumReduction(self.buffer, ranges, num_microbatches, self.num_slots, microbatch_tokens)
        means = [shaped_like(part, p) for part, p in zip(self.split(self.buffer.grad), params, strict=True)]
        super().__init__(params, means, ranks, Folder(params, reduction, ranks, self._add_bucket), reduction)
        self.grad = self.buffer.grad
        self._device_stats = torch.zeros(2 * self.num_slots + len(self.params), dtype=torch.float64, device=self.device)
        """Losses, non-finite flags and largest gradient magnitudes, kept on the device until `join` to avoid syncs."""
        self._losses, self._flags, self._peaks = self._device_stats.split(
            [self.num_slots, self.num_slots, len(self.params)]
        )
        self.retains = False
        """Whether to keep a copy of each microbatch's gradients, so that `rescale` needs no recomputation."""
        self._retained: list[tuple[dict[int, Tensor], float]] = []
        self._copies: dict[int, Tensor] = {}

    def join(self) -> None:
        """Copy all ranks' losses, non-finite flags and largest gradient magnitudes from the device to the counters."""
        n = self.num_slots
        ledger = self.ledger
        stats = self._device_stats.cpu().numpy()
        rows = np.full((self.ranks.size, n), np.iinfo(np.int64).min)  # gathers the losses, to sum them in a fixed order
        rows[self.ranks.rank] = stats[:n].view(np.int64)
        # The bits of floats without a sign have the floats' order, with NaN last.
        words = np.concatenate((rows.ravel(), abs(stats[n:]).view(np.int64), ledger.layouts, self.reduction.status))
        self.ranks.max_(torch.from_numpy(words))
        losses, flags, peaks, layouts, status = np.split(words, np.cumsum([rows.size, n, *[len(self.params)] * 2]))
        self.reduction.merge_status(status)
        with np.errstate(all="ignore"):
            ledger.losses[:] += losses.view(np.float64).reshape(rows.shape).sum(0)
        ledger.slots[:, BAD] |= flags != 0
        ledger.peaks = np.maximum(ledger.peaks, peak_exponents(peaks.view(np.float64)))
        ledger.layouts = layouts.astype(np.int16)
        self._device_stats.zero_()

    def begin(self) -> Tensor:
        """Return the flat gradient sums, zeroed if nothing is accumulated yet, as sums of any number of terms."""
        self.buffer.add_sums(0, self.buffer.sums[:0])
        return self.buffer.sums

    def split(self, flat: Tensor) -> list[Tensor]:
        """Split a flat tensor into one view per parameter."""
        return list(flat.split(self.buffer.sizes))

    @torch.no_grad()
    def add(
        self,
        microbatch: int,
        loss_sum: Tensor,
        tokens: int,
        data: int = 0,
        factor: float = 1.0,
        values: Mapping[str, Any] | None = None,
    ) -> tuple[int, int]:
        grads = [p.grad if factor else None for p in self.params]
        layouts, encoded = self._describe(grads, values, is_shared=self.ranks.size > 1)
        for index in self.folder.end_microbatch(factor, tokens):
            bucket = self.buffer.buckets[index]
            grads[bucket] = [None] * len(grads[bucket])
            layouts[bucket] = DENSE
        self.flag(microbatch, self._add_rest(grads))
        if self.retains:
            self._retained.append((self._copies, factor))
        self.folder.release_all()
        self.drop()
        np.maximum(self.ledger.layouts, layouts, out=self.ledger.layouts)
        if encoded:
            self.ledger.set_values(microbatch, encoded)
        return self._record(microbatch, loss_sum, tokens, data)

    def accumulate(self, grads: Sequence[Tensor | None], factor: float) -> Tensor:
        """Add each parameter's gradient times `factor`, and return a device bool that is true if one isn't finite."""
        self.buffer.begin_term(factor)
        return self._add_rest(grads)

    def _add_rest(self, grads: Sequence[Tensor | None]) -> Tensor:
        for index, bucket in enumerate(self.buffer.buckets):
            self._add_bucket(index, grads[bucket])
        return self._end_term()

    def _add_bucket(self, index: int, grads: Sequence[Tensor | None]) -> None:
        bucket = self.buffer.buckets[index]
        flat = flatten_bucket(grads, self.buffer.sizes[bucket])
        if flat is not None:
            if self._observer:
                for param, part in enumerate(flat.split(self.buffer.sizes[bucket]), bucket.start):
                    self._observer(param, part, self.buffer.factor)
            self.buffer.add(index, flat := flat.to(self.device))
            if self.retains:
                self._copies[index] = flat.clone()

    def _end_term(self) -> Tensor:
        peaks = self.buffer.end_term()
        torch.maximum(self._peaks, peaks, out=self._peaks)
        return ~peaks.isfinite().all()

    def flag(self, microbatch: int, is_bad: Tensor) -> None:
        """Mark a microbatch's gradient as non-finite if the device bool `is_bad` is true."""
        self._flags[microbatch] += is_bad

    def _record(self, microbatch: int, loss_sum: Tensor, tokens: int, data: int) -> tuple[int, int]:
        loss = loss_sum.detach().to(self.device, torch.float64, non_blocking=self._losses.is_cuda)
        self._losses[microbatch] += loss.reshape(())
        tokens, data = self._sum_over_ranks(tokens, data)
        self.ledger.slots[microbatch, [COUNT, TOKENS, DATA]] += (1, int(tokens), data)
        return tokens, data

    def clear(self) -> None:
        self.clear_microbatches()
        self.ranges.limits = self.ranges.committed

    def clear_microbatches(self) -> None:
        """Discard all accumulated microbatches, but keep the fixed-point ranges that the current step uses."""
        self.drop()
        self._reclaim()
        self.reduction.clear()
        self.buffer.clear()
        self._device_stats.zero_()
        self._retained.clear()

    def drop(self) -> None:
        self.folder.reset()
        self._copies = {}
        for p in self.params:
            p.grad = None

    def rescale(self, limits: Exponents) -> bool:
        is_invalid = self.reduction.is_invalid
        if np.array_equal(limits, self.ranges.limits) and not is_invalid:
            return False
        self.ranges.limits = limits
        if is_invalid or not self.retains:
            self.clear_microbatches()
            return True
        self.reduction.clear_chunks()
        self.buffer.clear()
        for flats, factor in self._retained:
            self.buffer.begin_term(factor)
            for index, flat in flats.items():
                self.buffer.add(index, flat)
            self._end_term()
        return False
