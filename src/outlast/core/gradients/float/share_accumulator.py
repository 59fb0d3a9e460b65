"""Float accumulation: autograd adds a share's microbatches in `p.grad`, as it does without outlast.

Between two microbatches, the accumulator holds the share's gradients and each `p.grad` is None. It neither copies nor
changes them, unless microbatches differ in their weights (`running_share.py`). At a share's end, the group's ranks add
theirs to a term. A group with one rank may also compute only pieces of a share (`pieces.py`).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import groupby
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.events import HASH_BITS
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.exchange.microbatch_stats import ABSENT, COUNT, DATA, TOKENS, StepCounters
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.exchange.reduction import HAS_ACCUMULATED, IS_INVALID, IS_SEPARATE
from outlast.core.gradients.float.factors import is_close
from outlast.core.gradients.float.pieces import Obstacle, Piece
from outlast.core.gradients.float.running_share import AutogradAddition, LaterPiece, RunningShare, SeparateAddition
from outlast.core.gradients.float.share_watcher import ShareWatcher
from outlast.core.gradients.float.shares import Transfer
from outlast.core.gradients.float.term_reduction import TermReduction
from outlast.core.gradients.float.terms import ChunkLayout, Term
from outlast.core.gradients.interface import Accumulator, Totals
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges
from outlast.core.gradients.numerics.flat_gradients import (
    empty_gradient,
    flat_size,
    flatten_gradient,
    scale_,
    shaped_like,
)
from outlast.core.gradients.watcher import Expected
from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import WeightedReduceScatter
from outlast.core.parallel.shards import from_local_like, local, use_sum_reduction

_ALIGNMENT = 16
"""Bytes. A GPU adds the elements of a tensor at another address in another order, which would change its norm."""


class ShareAccumulator(Accumulator):
    """Accumulator in floating point. With `shares`, its result doesn't depend on which group computes which term.

    Without them, a term is whatever the group has computed since the last `join`. A non-finite gradient reaches the
    mean, as in DDP, and isn't flagged.

    Args:
        params: The trainable parameters, in a fixed order. Their gradients must be None when a microbatch starts.
        num_microbatches: Microbatches per step, M.
        microbatch_tokens: Targets in a full microbatch. Only the next power of two matters; see `scale`.
        ranks: The ranks of this replica group.
        num_validation_microbatches: Number of validation microbatches, numbered from M, that some steps have in
            addition.
        ranges: Names the parameters.
        divides: Whether each rank computes other microbatches.
        codec: See `Accumulator.codec`.

    Attributes:
        complete: If set, it finishes the reduction of each `p.grad` among the ranks of a mesh, at the end of a term.
    """

    reduction: TermReduction
    folder: ShareWatcher
    keeps_mean = True
    in_place = True
    """Whether autograd may add a microbatch to its share in `p.grad`."""

    def __init__(
        self,
        params: Sequence[Tensor],
        num_microbatches: int,
        microbatch_tokens: int,
        ranks: Ranks | None = None,
        num_validation_microbatches: int = 0,
        ranges: GradientRanges | None = None,
        divides: bool = False,
        codec: str = "",
    ) -> None:
        params = list(params)
        ranks = ranks or Ranks()
        ranges = ranges or GradientRanges({str(i): p for i, p in enumerate(params)}, num_microbatches, "shared")
        self.divides_microbatches = divides
        device = params[0].device if params else ranks.device
        self._replicated = {i for i, p in enumerate(params) if divides and not isinstance(p, DTensor)}
        self._weighted = [i for i in range(len(params)) if i in self._replicated or not divides]
        self.codec = codec
        self._layout = layout = ChunkLayout(params, device, self._replicated, ranks.rank, ranks.size, codec)
        reduction = TermReduction(
            layout, ranges, num_microbatches, num_microbatches + num_validation_microbatches, microbatch_tokens
        )
        # A single chunk is complete only when the backward pass is. Ranks would have to agree on their numbers.
        reduction.can_overlap = layout.num_chunks > 1 or ranks.size > 1
        super().__init__(params, [], ranks, ShareWatcher(params, reduction, ranks, self._replicated), reduction)
        self.grad = torch.empty(0, device="cpu")
        self.complete: Callable[[], None] | None = None
        self._begin_share()
        self.drop()

    def _begin_share(self) -> None:
        self._share = RunningShare(self.params, self._weighted)
        self._addition: SeparateAddition | AutogradAddition = SeparateAddition(self._share, self.folder)
        """How the current or the next microbatch is added to the share."""
        self._pending = StepCounters.empty(len(self.ledger.slots), len(self.params))
        self._losses: dict[int, Tensor] = {}

    # Microbatches ----------------------------------------------------------------------------------

    def rank_tasks(self, indices: Sequence[int]) -> list[Task]:
        """Return this rank's share of each term. The ranks of a sharded model get equally many tasks."""
        if not self.divides_microbatches:
            return super().rank_tasks(indices)
        tasks = list[Task]()
        shares = self.shares
        for _, term in groupby(indices, lambda index: shares and index // shares.term_size):
            size = -(-len(term := list(term)) // self.ranks.size)
            tasks += map(Task, own := term[self.ranks.rank * size :][:size])
            tasks += [Task(term[0], TaskKind.PADDING)] * (size - len(own)) * self.scatters_in_backward
        return tasks

    def allow_overlap(self, background: Background | None) -> None:
        super().allow_overlap(None if self._layout.is_divided else background)  # those ranks add their shares first

    @property
    def piece_bytes(self) -> int | None:
        has_parts = self.shares is not None and self.shares.size > 1
        can_split = self.allows_pieces and has_parts and self.ranks.size == 1 and not self.complete
        return self._layout.num_bytes if can_split else None

    @property
    def term_bytes(self) -> int:
        return self._layout.encoded_bytes

    @property
    def mean_bytes(self) -> int:
        return self._layout.num_bytes

    def send_pieces_early(self, exchange: Exchange, transfers: Sequence[Transfer]) -> None:
        self.reduction.send_pieces_early(exchange, transfers)

    @contextmanager
    def computing(self, is_alone: bool = False, is_watched: bool = False, slot: int | None = None) -> Iterator[None]:
        is_later_piece = slot is not None and not self.is_trial and self._begins_later_piece(slot)
        self.reduction.store_terms()
        piece = None
        if self.in_place and not (self.is_trial or self.adds_separately):
            if is_later_piece:
                self._addition = piece = LaterPiece(self._share, self.folder, on_late_factor=self._separate)
                self.reduction.status[HAS_ACCUMULATED] = True
            elif self._share.count and not is_alone:
                self._addition = AutogradAddition(self._share, self.folder, on_late_factor=self._separate)
                self.reduction.status[HAS_ACCUMULATED] = True
        accumulates = (self.shares.size if self.shares else self.num_microbatches) > 1 and not self.adds_separately
        with self.folder.watching(self._on_first_gradient, self._on_use if accumulates and is_watched else None, piece):
            yield

    def _begins_later_piece(self, slot: int) -> bool:
        """End the running share unless a microbatch continues it. Return whether that microbatch is a later piece."""
        if self.shares is None or self.piece_bytes is None:
            return False
        if self._share.count and slot - 1 not in self._losses:
            self.join()
        return not self._share.count and slot % self.shares.size > 0

    def _on_first_gradient(self) -> None:
        if self.ranks.size == 1:  # otherwise the all-reduce is started by a collective of the ranks
            self._start_overlap(self._expected())

    def _on_use(self) -> None:
        self.has_used_gradient = True
        self._separate()

    def _separate(self) -> None:
        """Keep shares out of `p.grad` from now on. If this step has had one there, all groups recompute it."""
        self.adds_separately = self.reduction.status[IS_SEPARATE] = True

    def has_gradients(self) -> bool:
        return self._addition.has_gradients()

    def change_factor(self, previous: float | None, factor: float) -> None:
        self._addition.change_factor(previous, factor)

    def backward_pass(self, expected: Expected | Callable[[], Expected | None]) -> AbstractContextManager[None]:
        if callable(expected):
            self._expected = expected
        else:
            self._start_overlap(expected)
        return nullcontext()

    def _start_overlap(self, last: Expected | None, factor: float | None = None) -> None:
        """Start the all-reduce between groups, if this is the last microbatch. All ranks call this together."""
        if not self.folder.background or self.is_trial:
            return
        is_in_place = isinstance(self._addition, AutogradAddition) or not self._share.count
        holds_term = is_in_place and not isinstance(self._addition, LaterPiece) and not self.complete
        factor = (last.factor if last else 0.0) if factor is None else factor
        self.reduction.running = Term([], factor, [None] * len(self.params))
        own = self._pending.slots[:, [COUNT, TOKENS]]
        ranks = self.ranks if self.divides_microbatches else None
        self.folder.start_overlap(last if holds_term else None, own, ranks)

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
        is_later_piece = self._begins_later_piece(microbatch)
        self._take(factor)
        if self._share.count == 1 and tokens and self.piece_bytes:
            self.reduction.sample_piece(self._share.grads)
        is_shared = self.ranks.size > 1 and not self.divides_microbatches
        layouts, encoded = self._describe(self._share.grads, values, is_shared)
        np.maximum(self._pending.layouts, layouts, out=self._pending.layouts)
        if encoded:
            (self._pending if self.divides_microbatches else self.ledger).set_values(microbatch, encoded)
        counted = self._record(microbatch, loss_sum, tokens, data)
        if is_later_piece or (self.shares and self._share.count == self.shares.size):
            self.join()
        return counted

    def add_padding(self) -> None:
        self._take(0.0)

    @torch.no_grad()
    def _take(self, factor: float) -> None:
        """Move each `p.grad` into the share."""
        addition, self._addition = self._addition, SeparateAddition(self._share, self.folder)
        addition.finish(factor, copies=self.adds_separately)
        self._share.count += 1
        self.drop()

    def _record(self, microbatch: int, loss_sum: Tensor, tokens: int, data: int) -> tuple[int, int]:
        self._losses[microbatch] = loss_sum.detach()
        if not self.divides_microbatches:
            tokens, data = self._sum_over_ranks(tokens, data)
        if self.divides_microbatches or self.ranks.rank == 0:
            self._pending.slots[microbatch, [COUNT, TOKENS, DATA]] += (1, int(tokens), data % 2**HASH_BITS)
        return tokens, data % 2**HASH_BITS

    def drop(self) -> None:
        if isinstance(self._addition, AutogradAddition):  # an abandoned microbatch has added to the share
            self.reduction.status[IS_INVALID] = True
        self._addition = SeparateAddition(self._share, self.folder)
        self._expected: Callable[[], Expected | None] = lambda: None
        self.folder.hooks.reset()
        for p in self.params:
            p.grad = None

    # Terms -----------------------------------------------------------------------------------------

    @torch.no_grad()
    def join(self) -> None:
        """Add the ranks' shares to a term, if they have computed any microbatch since the last one."""
        ranks = self.ranks
        counters = self._pending
        status = self.reduction.status
        status[IS_SEPARATE] |= self.adds_separately
        if ranks.size == 1 and not (self._share.count or self._losses):
            self._begin_share()
            return
        floats = np.zeros((ranks.size, len(counters.slots) + 1))  # gathered, to add the losses in a fixed order
        floats[ranks.rank, [*self._losses, -1]] = [*map(float, self._losses.values()), self._share.factor]
        sums = np.concatenate((counters.slots.ravel(), floats.view(np.int64).ravel()))
        ranks.sum_(torch.from_numpy(sums))
        ranks.max_(torch.from_numpy(maxima := np.concatenate((status, counters.layouts), dtype=np.int64)))
        self.reduction.merge_status(maxima[: len(status)])
        counters.slots[:] = sums[: -floats.size].reshape(counters.slots.shape)
        counters.layouts[:] = maxima[len(status) :]
        floats = sums[-floats.size :].view(np.float64).reshape(floats.shape)
        with np.errstate(all="ignore"):
            counters.losses[:] = floats[:, :-1].sum(0)
        counters.gather_values(ranks.sum_, counters.values)
        self.ledger.merge(counters)
        if slots := counters.slots[: self.num_microbatches, COUNT].nonzero()[0].tolist():
            self._end_term(slots, next(filter(None, floats[:, -1].tolist()), 0.0))
        self._begin_share()

    def _end_term(self, slots: list[int], factor: float) -> None:
        grads = self._share.grads  # changed in place, so that no reference keeps a replaced gradient alive
        if self.complete:
            self._share.assign_gradients()
            self.complete()
            grads[:] = [p.grad for p in self.params]
            self.drop()
        piece = self._describe_piece() if self.reduction.is_piece(slots) else None
        grads[:] = [g if g is None or g.layout is torch.strided else g.to_dense() for g in grads]
        if self._replicated:
            self._all_reduce(grads, self._share.factor / factor if self._share.factor else 1.0)
        if observer := self._observer:
            for i, grad in enumerate(grads):
                if grad is not None and not (i in self._replicated and self.ranks.rank):
                    observer(i, flatten_gradient(grad), factor)
        self.folder.end_term(grads)
        self.reduction.add(Term(slots, factor, grads, piece=piece))

    def _describe_piece(self) -> Piece:
        share = self._share
        pairs = [
            (grad, dtype) for grad, dtype in zip(share.grads, self._layout.dtypes, strict=True) if grad is not None
        ]
        is_plain = all(grad.layout is torch.strided and grad.dtype is dtype for grad, dtype in pairs)
        has_gradient = tuple(grad is not None for grad in share.grads)
        obstacle = share.obstacle if is_plain else Obstacle.UNUSUAL_GRADIENT
        return Piece(has_gradient, share.factor, share.announced_factor, obstacle)

    def _all_reduce(self, grads: list[Tensor | None], multiplier: float) -> None:
        """Replace the gradients of replicated parameters, times a multiplier, by their flat sums over the ranks."""
        device = self._layout.device
        dtypes = self._layout.dtypes
        flats = [self.grad] * len(grads)
        for i in sorted(self._replicated):  # copies, because a script may have given several parameters one tensor
            grad = grads[i]
            size = flat_size(self.params[i])
            flats[i] = grads[i] = (
                torch.zeros(size, dtype=dtypes[i], device=device)
                if grad is None
                else flatten_gradient(grad).to(device, dtypes[i], copy=True)
            )
        if not is_close(multiplier, 1.0):
            scale_([flats[i] for i in self._replicated], multiplier)
        for chunk in (chunk for chunk in self._layout.all if chunk.owner is not None):
            dist.all_reduce(values := chunk.read(grads, device))
            chunk.write(flats, values)

    def rescale(self, limits: Exponents) -> bool:
        self.adds_separately |= bool(self.reduction.status[IS_SEPARATE])
        if is_invalid := self.reduction.is_invalid:
            self.clear()
        return is_invalid

    def commit(self, totals: Totals) -> None:
        super().commit(totals)
        self.adds_separately |= bool(self.reduction.status[IS_SEPARATE])

    # The result ------------------------------------------------------------------------------------

    def export_mean(self) -> Tensor:
        return self.reduction.mean_bytes()

    def _load_mean(self, mean: Tensor) -> None:
        self.reduction.clear()
        self.reduction.means = mean

    def _hash_mean(self) -> str:
        return self.reduction.hash_mean()

    @torch.no_grad()
    def spread(self) -> None:
        """Turn the terms into `means`. A step's only term becomes its mean without a copy."""
        reduction = self.reduction
        layout = self._layout
        if self.means or not self.params:
            return
        terms, reduction.terms = reduction.terms, []
        if reduction.means is None:
            assert reduction.schedule is not None
            self.means = self._adopt(terms.pop().grads)
            if reduction.schedule.multiplier != 1:
                scale_(self.means, reduction.schedule.multiplier)
            return
        del terms  # first, so that the means can take their memory
        shards = [*map(empty_gradient, self.params, layout.dtypes)]
        for chunk in layout.all:
            is_own = not layout.is_divided or chunk.owner == self.ranks.rank
            means = (
                reduction.mean_of(chunk) if is_own else torch.empty(chunk.size, dtype=chunk.dtype, device=layout.device)
            )
            if layout.is_divided:
                dist.broadcast(means, chunk.owner)
            chunk.write(shards, means)
        self.means = [*map(from_local_like, shards, self.params)]
        reduction.means = None

    def _adopt(self, grads: list[Tensor | None]) -> list[Tensor]:
        """Return a term's gradients as means. Copy those with an unusual dtype, strides or address."""
        means = list[Tensor]()
        addresses = set[int]()
        for i, (p, dtype) in enumerate(zip(self.params, self._layout.dtypes, strict=True)):
            grad, grads[i] = grads[i], None
            if grad is None:
                size = 0 if self.settled.layouts[i] == ABSENT else flat_size(p)
                zeros = torch.zeros(size, dtype=dtype, device=p.device)
                means.append(shaped_like(zeros, p).detach() if size == flat_size(p) else zeros)
                continue
            address = local(grad).data_ptr()
            is_like = grad.dtype is dtype and grad.shape == p.shape and grad.stride() == p.stride()
            if not is_like or grad.requires_grad or address % _ALIGNMENT or address in addresses:
                is_copy = i in self._replicated  # `_all_reduce` has made it
                grad = shaped_like(flatten_gradient(grad).to(p.device, dtype, copy=not is_copy), p).detach()
            means.append(grad)
            addresses.add(address)
        return means

    def hand_out(self, reuses_memory: bool = False) -> None:
        self.spread()
        for p, grad in zip(self.params, self._gradients(), strict=True):  # no later step reuses their memory
            p.grad = grad
        self.means = []  # so that `zero_grad` frees them

    def clear(self) -> None:
        self.drop()
        self._reclaim()
        self.reduction.clear()
        self.folder.reset()
        self.means = []
        self._begin_share()


class ShardedShareAccumulator(ShareAccumulator):
    """Float accumulator for an FSDP2 model, each of whose ranks computes other microbatches.

    FSDP2 sums the ranks' gradients in each backward pass, so they are first brought to one factor for the whole term.
    """

    scatters_in_backward = True

    def __init__(
        self, params: Sequence[Tensor], modules: Sequence[nn.Module], ranks: Ranks, *args: Any, **kwargs: Any
    ) -> None:
        super().__init__(params, *args, ranks=ranks, divides=True, **kwargs)
        for module in modules:
            use_sum_reduction(module, ranks, WeightedReduceScatter(self._weight))

    def _begin_share(self) -> None:
        super()._begin_share()
        self._term_factor = 0.0

    def _weight(self, grad: Tensor) -> None:
        """Bring a gradient that FSDP2 is about to reduce to the term's factor. All ranks get here together."""
        self._hash_unsharded(grad)
        if self.is_trial:
            return
        self._term_factor = self._term_factor or next(filter(None, self.ranks.all(self.factor)), 0.0)
        if not self.factor:
            grad.zero_()
        elif not is_close(self.factor, self._term_factor):
            grad.mul_(self.factor / self._term_factor)
        if self.folder.background:
            self._start_overlap(self._expected(), self._term_factor)

    def _end_term(self, slots: list[int], factor: float) -> None:
        super()._end_term(slots, self._term_factor or factor)
