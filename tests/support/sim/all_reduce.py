"""The simulated all-reduce of a step's gradient, which follows the decisions of `core/gradients/exact/chunk_plan.py`.

An *opening* all-reduce of the step counters is followed by the chunks. If a group opened before its backward pass had
ended, a *closing* all-reduce of the complete counters runs beside the last chunks. Here it precedes the last one, so
that one group may commit while another lacks a chunk. With float accumulation, no chunk is ever final.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import reduce

from outlast.core.gradients.exact.chunk_plan import ChunkPlan, plan_chunks, recompute_after_overlap
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from sim.early_pieces import SimEarlyPieces
from sim.group import SimGroup
from sim.model import ADDS_TWICE, PartialSum, SimTerm, StepCounters, add_counters, add_terms
from sim.process import SimCoroutine

Backward = Callable[[int], SimCoroutine]
"""Advances a backward pass until it has produced the given chunk. Returns `Failed` after an exception."""


@dataclass(frozen=True)
class Reduced:
    """The counters of all groups, each exchanged chunk's mean, and the plan for the last chunk if that is pending."""

    counters: StepCounters
    means: tuple[PartialSum, ...] = ()
    pending: ChunkPlan | None = None


@dataclass(frozen=True)
class Reopen:
    """The decision that all groups open again, after `groups` and all whose range isn't `limit` have recomputed."""

    cause: str
    groups: frozenset[int] = frozenset()
    limit: int | None = None


@dataclass(frozen=True)
class Interrupted:
    """An exception in the backward pass has ended the exchange."""

    error: Failed


def has_obstacle(counters: StepCounters) -> bool:
    """Return whether a piece of a share wouldn't round as on one group."""
    return any(term.rounding == ADDS_TWICE for term in counters.terms)


class SimAllReduce:
    """One simulated group's side of the all-reduce.

    Attributes:
        started: The outcome of the opening and the chunks, if they ran during this attempt's last backward pass.
        early_pieces: The transfers during this attempt's microbatches.
    """

    def __init__(self, replica: SimGroup) -> None:
        self.replica = replica
        self.world = replica.world
        self.started: Reduced | Reopen | Failed | None = None
        self.early_pieces = SimEarlyPieces(replica)

    def start(self, backward: Backward) -> SimCoroutine:
        """Open, and exchange the chunks as `backward` produces them. Return `Failed` only if that pass raises."""
        self.world.event_counts["overlap"] += 1
        outcome = yield from self.exchange(backward)
        if isinstance(outcome, Interrupted):
            return outcome.error
        if isinstance(outcome, Failed):
            self.replica.disconnect()
        self.started = outcome
        return None

    def finish(self, effect: effects.AllReduce) -> SimCoroutine:
        """Run or complete the all-reduce, recomputing microbatches as necessary.

        Return `Reduced`, `CannotSplit` or `Failed`.
        """
        outcome, self.started = self.started, None
        if error := (yield from self.early_pieces.finish()):
            return error
        while True:
            outcome = outcome or (yield from self.exchange())
            if isinstance(outcome, Reduced) and not outcome.counters.is_complete:
                outcome = yield from self.close(outcome)
            if isinstance(outcome, Reduced):
                self.check_result(outcome)
            if not isinstance(outcome, Reopen):
                return outcome
            if error := (yield from self.prepare_to_reopen(outcome, effect.active.index(self.replica.name))):
                self.replica.protocol.on_gradients_dropped()
                return error
            outcome = None

    def exchange(self, backward: Backward | None = None) -> SimCoroutine:
        """Open the all-reduce and exchange the chunks. Return `Reduced`, `Reopen`, `Failed` or `Interrupted`."""
        counters = yield from self.gather_counters(is_complete=backward is None)
        if isinstance(counters, Failed):
            return counters
        if counters.is_complete:
            return (yield from self.conclude(counters))
        plan = plan_chunks(counters.reports, counters.basis)
        is_split = any(len(term.microbatches) < self.replica.term_size for term in counters.terms)
        if plan.recompute or len(counters.limits) > 1 or is_split or not self.is_sealed(counters):
            self.world.event_counts["straight to the closing"] += 1
            return Reduced(counters)
        return (yield from self.exchange_chunks(plan, counters, backward))

    def close(self, opened: Reduced) -> SimCoroutine:
        """All-reduce the complete counters after an incomplete opening. Return `Reduced`, `Reopen` or `Failed`."""
        counters = yield from self.gather_counters(is_complete=True, risk=0.5)
        if isinstance(counters, Failed):
            return counters
        means = opened.means
        if opened.pending:
            last = yield from self.exchange_chunk(len(means), opened.pending, opened.counters)
            if isinstance(last, Failed):
                return last
            means = (*means, last)
        return (yield from self.conclude(counters, means))

    def conclude(self, counters: StepCounters, means: tuple[PartialSum, ...] = ()) -> SimCoroutine:
        """Act on complete counters, given the means that were already exchanged. Return as `close` does."""
        if recompute := recompute_after_overlap(counters.reports):  # first: invalid flags and peaks are wrong too
            return Reopen("invalid", recompute)
        if has_obstacle(counters):
            self.world.event_counts["cannot split"] += 1
            return effects.CannotSplit()
        if any(counters.flags):
            return Reduced(counters)
        limit = min(counters.limits)
        # Like `GradientRanges.agree`, accept any range that fits once the step's first range doesn't.
        if len(counters.limits) > 1 or not (limit == counters.peak or 0 < counters.peak < limit):
            return Reopen("range", limit=counters.peak)
        if means or not self.is_sealed(counters):
            return Reduced(counters, means)
        plan = plan_chunks(counters.reports, counters.basis)
        if plan.recompute:
            is_stale = any(report.basis not in (0, counters.basis) for report in counters.reports)
            return Reopen("basis" if is_stale else "unfolded", plan.recompute, limit)
        return (yield from self.exchange_chunks(plan, counters))

    def exchange_chunks(
        self, plan: ChunkPlan, counters: StepCounters, backward: Backward | None = None
    ) -> SimCoroutine:
        """Exchange each chunk, once `backward` has produced it. Return `Reduced`, `Failed` or `Interrupted`."""
        sums = self.replica.sums
        if self.replica.microbatches.is_in_place:
            sums.basis = counters.basis
            sums.is_speculative = not counters.is_complete
        means = list[PartialSum]()
        for chunk in range(sums.num_chunks):
            if backward and (error := (yield from backward(chunk))):
                return Interrupted(error)
            if chunk == sums.num_chunks - 1 and not counters.is_complete:
                return Reduced(counters, tuple(means), plan)
            mean = yield from self.exchange_chunk(chunk, plan, counters)
            if isinstance(mean, Failed):
                self.world.event_counts["failure during recovery"] += bool(plan.sources)
                return mean
            means.append(mean)
        return Reduced(counters, tuple(means))

    def is_sealed(self, counters: StepCounters) -> bool:
        """Return whether all groups are in the same attempt, with the same items' results and no failed recheck."""
        return counters.seal == self.replica.protocol.expected_seal

    def gather_counters(self, is_complete: bool, risk: float = 1.0) -> SimCoroutine:
        """All-reduce the counters, and check that each microbatch is counted once. Return them, or `Failed`."""
        r = self.replica
        w = self.world
        request = r.protocol.all_reduce()  # an early opening precedes this effect
        gathered = yield from r.collect(r.sums.counters(request.seal, is_complete), r.arrival_s(), risk)
        if isinstance(gathered, Failed):
            return gathered
        counters = add_counters(gathered)
        num_microbatches = w.scenario.num_microbatches + r.protocol.rules.num_validation_microbatches_after(r.step)
        counts = counters.counts if counters.is_complete else counters.counts[: w.scenario.num_microbatches]
        if counts != tuple(int(microbatch < num_microbatches) for microbatch in range(len(counts))):
            w.fail("units", f"{r.name}: the all-reduce counted the microbatches {counts} times: expected once each")
        return counters

    def exchange_chunk(self, chunk: int, plan: ChunkPlan, counters: StepCounters) -> SimCoroutine:
        """Sum one chunk over the groups, or take it from its source. Return its mean, or `Failed`."""
        r = self.replica
        w = self.world
        limit = min(counters.limits)
        risk = (0.5 if counters.terms else 1) / r.sums.num_chunks
        parts = yield from r.collect(r.sums.chunks[chunk], self.chunk_timeout_s(counters), risk)
        if isinstance(parts, Failed):
            return parts
        if chunk in plan.sources:
            mean = parts[plan.sources[chunk]]
            is_everywhere = all(chunk in report.final for report in counters.reports)
            w.event_counts["final on all groups" if is_everywhere else "final on some groups"] += 1
        else:
            mean = PartialSum(sum(p.total for p in parts) >> limit, frozenset(m for p in parts for m in p.machines))
        if counters.terms:  # that was the reduce-scatter, and the all-gather follows
            terms = self.early_pieces.as_received(counters.terms)
            mean = replace(mean, rounding=hash(add_terms(terms, r.term_size)))
            if isinstance(error := (yield from r.collect(mean, self.chunk_timeout_s(counters), risk)), Failed):
                return error
        if r.microbatches.is_in_place:
            r.sums.store_final(chunk, mean)
        r.microbatches.check_chunks()
        return mean

    def chunk_timeout_s(self, counters: StepCounters) -> float:
        """Return how long to wait for a chunk, which a peer's backward pass may have yet to produce."""
        return self.world.times.exchange if counters.is_complete else self.replica.arrival_s()

    def prepare_to_reopen(self, decision: Reopen, rank: int) -> SimCoroutine:
        """Recompute this group's microbatches if `decision` requires that. Return `Failed` after an exception."""
        r = self.replica
        w = self.world
        if decision.limit is not None and decision.limit != r.sums.limit:
            r.sums.limit = decision.limit
        elif rank not in decision.groups:
            return None
        w.log(r, f"recomputes {r.sums.held}: {decision.cause}")
        w.event_counts[f"recompute: {decision.cause}"] += 1
        truth = r.microbatches.truth
        c = w.scenario
        all_fold = not (c.classic_groups or c.unfolded_p or c.late_change_p)
        if all_fold and not truth.limit and not r.protocol.rollbacks:
            w.fail("kept", f"{r.name} discards the microbatches {r.sums.held} without a reason")
        if error := (yield from r.microbatches.recompute()):
            return error
        assert r.protocol.plan is not None
        checked = {check.microbatch for check in r.protocol.plan.checks if check.owner == r.name} & {*r.sums.held}
        r.protocol.on_recomputed({microbatch: r.gradient_hashes[microbatch] for microbatch in checked})
        return None

    def check_result(self, result: Reduced) -> None:
        """Check that the means to be committed have the right range or order, and nothing of a quarantined machine."""
        r = self.replica
        plan = self.replica.protocol.plan
        assert plan is not None
        if not result.means or not self.is_sealed(result.counters):
            return
        if result.counters.limits != {r.microbatches.truth.limit}:
            self.world.fail("range", f"{r.name} commits with the fixed-point ranges {sorted(result.counters.limits)}")
        if r.shares and (size := r.shares.term_size):
            has_pieces = any(
                term.microbatches[0] % size or len(term.microbatches) % size for term in result.counters.terms
            )
            if has_pieces and r.shares.per_term > 1:
                self.world.fail("term", f"{r.name} commits parts of terms of {size}: {result.counters.terms}")
            terms = (SimTerm(tuple(range(first, first + size))) for first in range(0, r.sums.num_microbatches, size))
            if {mean.rounding for mean in result.means} != {hash(reduce(SimTerm.__add__, terms))}:
                self.world.fail("order", f"{r.name} commits terms that weren't added in their order")
        absent = {m for mean in result.means for m in mean.machines} - set(plan.machines.values())
        if quarantined := absent & r.protocol.rollbacks.keys():
            self.world.fail("quarantine", f"{r.name} commits gradients of {sorted(quarantined)}")
