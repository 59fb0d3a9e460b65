"""Gradient accumulators, which sum the gradients, losses and token counts of a step's microbatches.

`ExactAccumulator` sums in int64 fixed point. Integer addition is associative, so the result is bitwise identical in any
order and however the microbatches are divided among groups. `FloatAccumulator` sums the same samples in floating point,
with order-dependent rounding.

Both keep counters (the *ledger*) beside the gradients (`microbatch_stats.py`). In a group with several ranks, each
rank holds the sums of its shards, and all ranks hold the same counters.
"""

import base64
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Any, Protocol

import numpy as np
import torch
import xxhash
from torch import Tensor

from outlast.events import HASH_BITS
from outlast.numerics import fixed_point
from outlast.numerics.fixed_point_ranges import Exponents, GradientRanges, peak_exponents
from outlast.numerics.flat_gradients import (
    buckets,
    flat_dtype,
    flat_size,
    flatten_bucket,
    gradient_of,
    shaped_like,
    sparse_indices,
)
from outlast.numerics.tensor_hash import digest_input
from outlast.optim import side_values
from outlast.optim.microbatch_stats import (
    ABSENT,
    BAD,
    COUNT,
    DATA,
    DENSE,
    LENGTH,
    SPARSE,
    TOKENS,
    IncompleteStepError,
    StepCounters,
)
from outlast.parallel import Ranks
from outlast.tasks import Task

Wait = Callable[[], None]


class Exchange(Protocol):
    """The collectives between all participants that hold partial sums of a step.

    Attributes:
        rank: This participant's index. All participants use the same numbering.
        size: The number of participants.
    """

    rank: int
    size: int

    def add(self, tensor: Tensor) -> None:
        """All-reduce a tensor in place, by summation."""
        ...

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        """Start sending `give[r]` to, and receiving `take[r]` from, every other participant `r`.

        The entries at this participant's own rank are ignored.

        Returns:
            A function that waits for the transfers. The tensors in `give` may be read until it returns.
        """
        ...


PIECE_BYTES = {"cpu": 1 << 23}
"""Bytes exchanged per chunk, by device type. Each chunk costs thread wake-ups, and a few suffice for overlap."""
_ACCELERATOR_PIECE_BYTES = 1 << 27
IN_FLIGHT = 2


_SPARSE = "outlast.sparse"
"""The key under which a microbatch sends the indices of its sparse gradients, along with its `unit.values`."""

Segment = tuple[int, int, float | Tensor]
"""A start and an end in the flat sums, and the factor (or one per element) that turns that range into means."""
Flats = Sequence[Tensor | None]
"""One microbatch's flat gradient for each bucket of parameters."""


@dataclass(frozen=True)
class Totals:
    """The result of reducing all microbatches of a step.

    Attributes:
        loss: Mean loss over the step's targets; NaN if there are `bad_units`.
        tokens: Number of targets that contributed to the loss.
        data: Sum of the hashes of the step's samples; see `GradientAccumulator.add`.
        grad: Flat mean gradient of this rank's shards, in parameter order; each `p.grad` is a view or a copy of it.
            float32, unless a parameter has double precision.
        bad_units: Microbatches whose gradient wasn't finite. If there are any, `grad` is invalid.
        seal: Sum of the `seal` values that the participants passed to `GradientAccumulator.settle`.
        hash: Hash of the step counters and, after an exchange, of `grad`. Equal for participants with equal results.
        validation: Mean loss over the targets of the validation microbatches; NaN if it isn't finite; None if the step
            had none.
        evaluated: For an update replayed from other groups, the losses of the script's evaluations that followed it.
        details: JSON from which, together with `grad`, a group that missed the step can replay it.
    """

    loss: float
    tokens: int
    data: int
    grad: Tensor
    bad_units: tuple[int, ...]
    seal: int
    hash: str
    validation: float | None = None
    evaluated: tuple[float, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)


class GradientAccumulator:
    """Base class that accumulates a step's microbatches and all-reduces them across replica groups.

    A step calls `add` for each microbatch, `settle` to all-reduce the sums, `hand_out` to assign the mean gradient to
    the parameters, and then `commit` and `clear`. In member names, a *unit* is a microbatch.

    Args:
        params: The trainable parameters, in a fixed order. Their gradients must be None when a microbatch starts.
        units: Microbatches per step, M.
        unit_tokens: Targets in a full microbatch. Only the next power of two matters; see `scale`.
        ranks: The ranks of this replica group.
        validation_units: Number of validation microbatches, numbered from M, that some steps have in addition. They
            contribute a loss but no gradient.
        ranges: The parameters' fixed-point ranges. Default: one range for all parameters.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        units: int,
        unit_tokens: int,
        ranks: Ranks | None = None,
        validation_units: int = 0,
        ranges: GradientRanges | None = None,
    ) -> None:
        self.params = list(params)
        self.units = units
        self.all_units = units + validation_units
        self.ranks = ranks or Ranks()
        self.ranges = ranges or GradientRanges({str(i): p for i, p in enumerate(self.params)}, units, "shared")
        self.scale = 2.0 ** -math.ceil(math.log2(unit_tokens))
        """Loss scale: the sums hold the gradient of `loss_sum * scale`. A power of two, so scaling is exact."""
        self.device = self.params[0].device if self.params else self.ranks.device
        self._sizes = [flat_size(p) for p in self.params]
        self.size = sum(self._sizes)
        self.grad = torch.zeros(self.size, dtype=flat_dtype(self.params), device=self.device)
        """The flat mean gradient from the last all-reduce (`settle`), which `hand_out` assigns to the parameters."""
        self._flat = torch.zeros(self.size, dtype=self.dtype, device=self.device)
        self._parts = self.split(self._flat)
        self._buckets = self._make_buckets()
        self._bucket_sums = self._flat.split([sum(self._sizes[bucket]) for bucket in self._buckets])
        self.piece = PIECE_BYTES.get(self.device.type, _ACCELERATOR_PIECE_BYTES) // self.dtype.itemsize
        """Elements per chunk of the all-reduce."""
        self.means = [shaped_like(part, p) for part, p in zip(self.split(self.grad), self.params, strict=True)]
        """Views of `grad` in the shape of each parameter."""
        self.ledger = StepCounters.empty(self.all_units, len(self.params))
        """The losses, token counts and gradient statistics of the microbatches that this group has accumulated."""
        self.settled = self.ledger
        """The losses, token counts and gradient statistics of all groups, from the last all-reduce (`settle`)."""
        self._device_stats = torch.zeros(2 * self.all_units + len(self.params), dtype=torch.float64, device=self.device)
        """Losses, non-finite flags and largest gradient magnitudes, kept on the device until `join` to avoid syncs."""
        self._losses, self._flags, self._peaks = self._device_stats.split(
            [self.all_units, self.all_units, len(self.params)]
        )
        self._empty = True
        self.retains = False
        """Whether to keep a copy of each microbatch's gradients, so that `rescale` needs no recomputation."""
        self._retained: list[tuple[Flats, float]] = []

    @property
    def dtype(self) -> torch.dtype:
        """The dtype in which gradients are summed."""
        raise NotImplementedError

    def _make_buckets(self) -> list[slice]:
        """Return the consecutive ranges of parameters whose gradients are added in one piece."""
        return [slice(i, i + 1) for i in range(len(self.params))]

    def rank_tasks(self, indices: Sequence[int]) -> list[Task]:
        """Return one task per microbatch index, because every rank of the group takes part in every microbatch."""
        return [Task(index) for index in indices]

    def add_padding(self) -> None:
        """Discard the gradients of a padding microbatch, which a rank computes only to take part in collectives."""
        self.drop()

    def join(self) -> None:
        """Copy all ranks' losses, non-finite flags and largest gradient magnitudes from the device to the counters.

        All ranks of the group call this together, after adding their microbatches.
        """
        n, ledger = self.all_units, self.ledger
        rows = torch.zeros(self.ranks.size, len(self._device_stats) + len(self.params), dtype=torch.float64)
        rows[self.ranks.rank] = torch.cat((self._device_stats.cpu(), torch.from_numpy(ledger.layouts).double()))
        self.ranks.sum_(rows)  # acts as an all-gather, so that the order of summation is fixed below
        losses, flags, peaks, layouts = np.split(rows.numpy(), [n, 2 * n, len(self._device_stats)], axis=1)
        with np.errstate(all="ignore"):
            ledger.losses[:] += losses.sum(0)
        ledger.slots[:, BAD] |= flags.any(0)
        ledger.peaks = np.maximum(ledger.peaks, peak_exponents(peaks.max(0)))
        ledger.layouts = layouts.max(0).astype(np.int16)
        self._device_stats.zero_()

    def spread(self) -> None:
        """Distribute the reduced gradient within the group. A no-op here, since each rank already has its shards."""

    def begin(self) -> Tensor:
        """Return the flat buffer of gradient sums, zeroed if nothing is accumulated yet, for the caller to add to."""
        if self._empty:
            self._flat.zero_()
            self._empty = False
        return self._flat

    def split(self, flat: Tensor) -> list[Tensor]:
        """Split a flat tensor into one view per parameter."""
        return list(flat.split(self._sizes))

    @torch.no_grad()
    def add(
        self,
        unit: int,
        loss_sum: Tensor,
        tokens: int,
        data: int = 0,
        factor: float = 1.0,
        values: Mapping[str, Any] | None = None,
    ) -> tuple[int, int]:
        """Move one microbatch's gradients from the parameters into the sums, without synchronizing with the device.

        If any rank's gradient isn't finite, the microbatch is flagged: it counts as added, and the step's update is
        skipped. The flag depends only on the microbatch, so any group would set it.

        Args:
            unit: The microbatch number, from 0 to M-1.
            loss_sum: The summed loss of this rank's targets.
            tokens: The number of this rank's targets that contributed to the loss.
            data: The sum of the hashes of this rank's samples, each below 2**`HASH_BITS`.
            factor: The multiplier that turns each `p.grad` into the gradient of `loss_sum * scale`.
            values: Side values: small nested values that are sent to all groups along with the gradient.

        Returns:
            The number of targets over all ranks, and the sum of their sample hashes modulo 2**`HASH_BITS`.
        """
        grads = [p.grad if factor else None for p in self.params]
        layouts = [ABSENT if g is None else DENSE if g.layout is torch.strided else SPARSE for g in grads]
        sparse = {i: sparse_indices(g) for i, g in enumerate(grads) if g is not None and layouts[i] == SPARSE}
        encoded = side_values.encode({**(values or {}), **({_SPARSE: sparse} if sparse and not self._shared else {})})
        flats = self._flatten(grads)
        if self.retains:
            self._retained.append(([None if g is None else g.clone() for g in flats], factor))
        self.flag(unit, self._add_flats(flats, factor))
        self.drop()
        if self._shared:
            layouts = [DENSE if layout else ABSENT for layout in layouts]
        np.maximum(self.ledger.layouts, np.array(layouts, np.int16), out=self.ledger.layouts)
        if encoded:
            self.ledger.values[unit] = encoded
            self.ledger.slots[unit, LENGTH] = len(encoded)
        return self._count(unit, loss_sum, tokens, data)

    @property
    def _shared(self) -> bool:
        """Whether several ranks share each microbatch, in which case they hold dense gradient shards."""
        return self.ranks.size > 1

    def accumulate(self, grads: Sequence[Tensor | None], factor: float) -> Tensor:
        """Add each parameter's gradient times `factor`, and return a device bool that is true if one isn't finite."""
        return self._add_flats(self._flatten(grads), factor)

    def _flatten(self, grads: Sequence[Tensor | None]) -> Flats:
        flats = (flatten_bucket(grads[bucket], self._sizes[bucket]) for bucket in self._buckets)
        return [None if flat is None else flat.to(self.device) for flat in flats]

    def _add_flats(self, flats: Flats, factor: float) -> Tensor:
        if self._empty:
            for into, flat in zip(self._bucket_sums, flats, strict=True):
                if flat is None:
                    into.zero_()
        is_bad = self._take(flats, factor)
        self._empty = False
        return is_bad

    def flag(self, unit: int, is_bad: Tensor) -> None:
        """Mark a microbatch's gradient as non-finite if the device bool `is_bad` is true."""
        self._flags[unit] += is_bad

    def add_validation(self, unit: int, loss_sum: Tensor, tokens: int) -> None:
        """Record the summed loss and target count of a validation microbatch, numbered after the training ones."""
        self._count(unit, loss_sum, tokens, 0)

    def _count(self, unit: int, loss_sum: Tensor, tokens: int, data: int) -> tuple[int, int]:
        """Record a microbatch's loss, target count and data hash. Return the last two, summed over the ranks."""
        self._losses[unit] += loss_sum.detach().to(self.device, torch.float64).reshape(())
        if self.ranks.size > 1:
            counts = torch.tensor([tokens, data % 2**HASH_BITS])
            self.ranks.sum_(counts)
            tokens, data = counts.tolist()
        data %= 2**HASH_BITS
        self.ledger.slots[unit, [COUNT, TOKENS, DATA]] += (1, int(tokens), data)
        return tokens, data

    def clear(self) -> None:
        """Discard all accumulated microbatches, and undo any change of the fixed-point ranges during this step."""
        self.clear_units()
        self.ranges.limits = self.ranges.committed

    def clear_units(self) -> None:
        """Discard all accumulated microbatches, but keep the fixed-point ranges that the current step uses."""
        self.ledger = StepCounters.empty(self.all_units, len(self.params))
        self._device_stats.zero_()
        self._empty = True  # the next microbatch overwrites the stale sums
        self._retained.clear()
        self.drop()

    def drop(self) -> None:
        """Set every `p.grad` to None. The sums are not affected."""
        for p in self.params:
            p.grad = None

    def rescale(self, limits: Exponents) -> bool:
        """Change the fixed-point ranges in which this step's gradients are summed, because they didn't fit.

        Returns:
            Whether the sums were cleared, in which case their microbatches must be recomputed.
        """
        if np.array_equal(limits, self.ranges.limits):
            return False
        self.ranges.limits = limits
        if not self.retains:
            self.clear_units()
            return True
        self._empty = True
        for flats, factor in self._retained:
            self._add_flats(flats, factor)
        return False

    def settle(self, exchange: Exchange | None = None, seal: int = 0, units: int | None = None) -> Totals:
        """All-reduce the accumulated gradients across groups, and return the step's mean gradient and loss.

        The local sums stay intact until `clear`, so this can be retried.

        Args:
            exchange: The collectives between all participants. None if this group holds every microbatch.
            seal: A number that identifies this attempt; the totals carry the sum over all participants.
            units: The number of microbatches in this step, including validation ones. Default: M.

        Raises:
            IncompleteStepError: The participants together don't hold each microbatch exactly once.
            OutOfRangeError: All participants must call `rescale`, and then `settle` again.
        """
        if self.ranks.size == 1:
            self.join()  # with several ranks, the caller has already run this collective
        self._expected_counts = (torch.arange(self.all_units) < (units or self.units)).to(torch.int64)
        add, rank, size = (exchange.add, exchange.rank, exchange.size) if exchange else (lambda _: None, 0, 1)
        ledger, used, total_seal = self.ledger.gather(add, rank, size, self.ranges.limits, seal)
        self._check(torch.from_numpy(ledger.slots[:, COUNT]), "step counters")
        training = ledger.slots[: self.units]
        bad, tokens = tuple(training[:, BAD].nonzero()[0].tolist()), int(training[:, TOKENS].sum())
        limits = self.ranges.committed if bad else self.ranges.agree(ledger.peaks, used)
        ledger.gather_values(add, self.ledger.values)
        digest = xxhash.xxh3_128(ledger.slots[:, :LENGTH].tobytes())  # side values may be timings
        if self._empty:
            self._flat.zero_()
        if not bad:
            segments = self._segments(limits, 1.0 / (max(tokens, 1) * self.scale))
            if exchange and exchange.size > 1:
                self._all_reduce_chunks(exchange, segments)
            else:
                self._finish(self._flat, 0, segments)
            if exchange:
                digest.update(digest_input(self.grad))
        self.settled = ledger
        loss = math.nan if bad else ledger.mean_loss(slice(self.units))
        return Totals(
            loss=loss,
            tokens=tokens,
            data=int(training[:, DATA].sum()) % 2**HASH_BITS,
            grad=self.grad,
            bad_units=bad,
            seal=total_seal,
            hash=digest.hexdigest(),
            validation=self._validation(ledger),
            details={
                "loss": repr(loss),
                "tokens": tokens,
                "limits": limits.tolist(),
                "peaks": ledger.peaks.tolist(),
                "layouts": ledger.layouts.tolist(),
                "values": {str(unit): base64.b64encode(data).decode() for unit, data in ledger.values.items()},
            },
        )

    def replay(self, totals: Totals) -> Totals:
        """Adopt the gradient and loss of a step that other groups all-reduced, so that this group can catch up."""
        if not totals.bad_units:
            self.grad.copy_(totals.grad)
        details = totals.details
        self.settled = StepCounters.empty(self.all_units, len(self.params))
        self.settled.layouts[:] = details["layouts"]
        self.settled.values = {int(unit): base64.b64decode(text) for unit, text in details["values"].items()}
        return replace(totals, grad=self.grad, loss=float(details["loss"]), tokens=details["tokens"])

    def commit(self, totals: Totals) -> None:
        """Choose the next step's fixed-point ranges from the gradient magnitudes of a committed step."""
        if not totals.bad_units:
            self.ranges.commit(*(np.array(totals.details[key], np.int16) for key in ("limits", "peaks")))

    def side_values(self) -> list[dict[str, Any]]:
        """Return the `unit.values` that the script attached to each microbatch of the last all-reduced step."""
        decoded = [side_values.decode(self.settled.values.get(unit, b"")) for unit in range(self.units)]
        for values in decoded:
            values.pop(_SPARSE, None)
        return decoded

    def mean_losses(self) -> list[float]:
        """Return the mean loss of each microbatch of the step that this group last reduced."""
        return [self.settled.mean_loss(slice(unit, unit + 1)) for unit in range(self.units)]

    def hand_out(self) -> None:
        """Set each `p.grad` to its part of the all-reduced mean gradient, with the dtype and layout of autograd."""
        layouts, sparse = self.settled.layouts.tolist(), list[dict[int, Tensor]]()
        if SPARSE in layouts:
            sparse = [side_values.decode(data).get(_SPARSE, {}) for data in self.settled.values.values()]
        for i, (p, mean, layout) in enumerate(zip(self.params, self.means, layouts, strict=True)):
            indices = [each[i] for each in sparse if i in each] if layout == SPARSE else ()
            p.grad = None if layout == ABSENT else gradient_of(p, mean, indices)

    def settle_validation(self) -> float | None:
        """Return the mean loss over this group's validation microbatches, or None if it has none."""
        self.join()
        return self._validation(self.ledger)

    def _validation(self, ledger: StepCounters) -> float | None:
        if not ledger.slots[self.units :, TOKENS].any():
            return None
        loss = ledger.mean_loss(slice(self.units, None))
        return loss if math.isfinite(loss) else math.nan

    def _segments(self, limits: Exponents, factor: float) -> list[Segment]:
        """Split the flat gradient sums into `(start, end, factor)` ranges; each factor converts its sums to means."""
        return [(0, self.size, factor)]

    def _all_reduce_chunks(self, exchange: Exchange, segments: Sequence[Segment]) -> None:
        """All-reduce in chunks: each participant reduces its part of a chunk, and sends the mean to all others.

        Because each part is reduced in one place, all participants get identical results even if the order of summation
        matters. Nothing is received into the local sums. Each part ends with the microbatch counts, so that its
        completeness is verified on its own. After an error, buffers in flight are left to the transport that still
        references them.
        """
        rank, units = exchange.rank, self.all_units
        counts = torch.tensor(self.ledger.slots[:, COUNT]).to(self.device, self.dtype)
        reducing: deque[tuple[list[Tensor], Wait, list[Tensor], list[Tensor]]] = deque()
        broadcasts: list[Wait] = []

        def reduce_next() -> None:
            received, wait, sums, means = reducing.popleft()
            wait()
            total = received[rank - 1]  # a peer's receive buffer
            for part in received:
                if part is not total and part is not received[rank]:
                    total.add_(part)
            total[:-units].add_(sums[rank])
            self._check(total[-units:].add_(counts), f"part {rank} of a gradient chunk")
            self._finish(total[:-units], int(means[rank].storage_offset()), segments)
            broadcasts.append(exchange.swap([means[rank]] * exchange.size, means))

        for lo in range(0, self.size, self.piece):
            hi = min(lo + self.piece, self.size)
            sums, means = (list(flat[lo:hi].tensor_split(exchange.size)) for flat in (self._flat, self.grad))
            to_send = [torch.cat((part, counts)) if r != rank else counts for r, part in enumerate(sums)]
            received = [counts.new_empty(len(sums[rank]) + units) for _ in sums]
            reducing.append((received, exchange.swap(to_send, received), sums, means))
            if len(reducing) == IN_FLIGHT:
                reduce_next()
        while reducing:
            reduce_next()
        for wait in broadcasts:
            wait()

    def _check(self, counts: Tensor, where: str) -> None:
        wrong = (counts.cpu() != self._expected_counts).nonzero().flatten()[:5].tolist()
        if wrong:
            raise IncompleteStepError(
                f"the all-reduce is incomplete: microbatches {wrong} aren't in the sum exactly once ({where})"
            )

    def _finish(self, total: Tensor, start: int, segments: Sequence[Segment]) -> None:
        """Convert a slice of the gradient sums, beginning at element `start`, to means, and write them to `grad`."""
        end = start + len(total)
        for first, last, factor in segments:
            lo, hi = max(first, start), min(last, end)
            if lo < hi:
                part = factor[lo - first : hi - first] if isinstance(factor, Tensor) else factor
                self._mean(total[lo - start : hi - start], self.grad[lo:hi], part)

    def _take(self, flats: Flats, factor: float) -> Tensor:
        """Add one microbatch's flat gradients to the sums, or overwrite the sums if they are empty.

        Return a device bool that is true if the microbatch is to be flagged as non-finite.
        """
        raise NotImplementedError

    def _mean(self, total: Tensor, grad: Tensor, factor: float | Tensor) -> None:
        raise NotImplementedError


class ExactAccumulator(GradientAccumulator):
    """Accumulator in int64 fixed point, whose result doesn't depend on the order of the microbatches.

    A gradient element `g` is stored as `round(g * 2**(precision - limit))`; see `fixed_point_ranges.py`. With 16
    microbatches and the default limit the resolution is 2**-48 = 3.6e-15, which keeps every bit of a float32 gradient
    of 1e-7.
    """

    @property
    def dtype(self) -> torch.dtype:
        """The dtype in which gradients are summed."""
        return torch.int64

    def _make_buckets(self) -> list[slice]:
        return buckets(self.params) if self.device.type == "cpu" else super()._make_buckets()

    def _take(self, flats: Flats, factor: float) -> Tensor:
        peaks = self.grad.new_zeros(len(self.params))
        bits = (self.ranges.precision - self.ranges.limits).tolist()
        alone: list[Tensor | None] = [None] * len(self.params)
        for bucket, total, flat in zip(self._buckets, self._bucket_sums, flats, strict=True):
            if len(sizes := self._sizes[bucket]) == 1:
                alone[bucket.start] = flat
            elif flat is not None:
                fixed_point.add_bucket(total, flat, sizes, peaks[bucket], factor, bits[bucket], self._empty)
        fixed_point.add_all(self._parts, alone, peaks, factor, bits, self._empty)
        peaks = peaks.mul_(abs(factor)).double()
        torch.maximum(self._peaks, peaks, out=self._peaks)
        return ~peaks.isfinite().all()

    def _segments(self, limits: Exponents, factor: float) -> list[Segment]:
        factors, segments = np.ldexp(factor, limits - self.ranges.precision), list[Segment]()
        starts = [0, *accumulate(self._sizes)]
        for bucket in self._buckets:
            lo, hi, values = starts[bucket.start], starts[bucket.stop], factors[bucket]
            if len(values) > 1 and (values != values[0]).any():
                segments.append((lo, hi, torch.from_numpy(values.repeat(self._sizes[bucket]))))
                continue
            value = float(values[0])
            if segments and isinstance(previous := segments[-1][2], float) and previous == value:
                lo = segments.pop()[0]
            segments.append((lo, hi, value))
        return segments

    def _mean(self, total: Tensor, grad: Tensor, factor: float | Tensor) -> None:
        fixed_point.mean(total, grad, factor)


class FloatAccumulator(GradientAccumulator):
    """Accumulator in floating point. Non-finite gradients reach the sum, so they aren't flagged per microbatch."""

    @property
    def dtype(self) -> torch.dtype:
        """The dtype in which gradients are summed."""
        return self.grad.dtype

    def _take(self, flats: Flats, factor: float) -> Tensor:
        for into, flat in zip(self._parts, flats, strict=True):
            if flat is None:
                continue
            if not self._empty:
                into.add_(flat, alpha=factor)
            elif flat.dtype == into.dtype:
                torch.mul(flat, factor, out=into)
            else:
                into.copy_(flat).mul_(factor)
        return self._device_stats.new_zeros((), dtype=torch.bool)

    def _mean(self, total: Tensor, grad: Tensor, factor: float | Tensor) -> None:
        torch.mul(total, factor, out=grad)


def make_accumulator(
    kind: str,
    params: Sequence[Tensor],
    units: int,
    unit_tokens: int,
    ranks: Ranks | None = None,
    validation_units: int = 0,
    ranges: GradientRanges | None = None,
) -> GradientAccumulator:
    """Create the accumulator that `training.accumulation` names: `kind` is "exact" or "float"."""
    return {"exact": ExactAccumulator, "float": FloatAccumulator}[kind](
        params, units, unit_tokens, ranks, validation_units, ranges
    )
