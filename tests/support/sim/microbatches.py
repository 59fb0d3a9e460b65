"""A simulated group's microbatches: how their gradients reach the accumulator, and when they are computed again."""

from dataclasses import dataclass, replace
from functools import lru_cache

from outlast.core.replication.protocol import effects
from sim.early_pieces import SimEarlyPieces
from sim.group import SimGroup
from sim.model import ADDS_TWICE, Gradient, SimTerm, gradient, is_bad, mix, split
from sim.process import SimCoroutine


@dataclass(frozen=True)
class StepGradients:
    """The correct gradients of a step's training microbatches, against which the simulator checks.

    Attributes:
        microbatches: Each microbatch's gradient.
        totals: Each chunk's sum over the microbatches.
        limit: The fixed-point range with which the step must be committed.
        is_ordinary: Whether all gradients are finite, and none changes after it was folded.
    """

    microbatches: tuple[Gradient, ...]
    totals: tuple[int, ...]
    limit: int
    is_ordinary: bool


@lru_cache(maxsize=64)
def step_gradients(
    state: int, step: int, num_microbatches: int, chunks: int, overflow_p: float, late_change_p: float
) -> StepGradients:
    """Return the gradients of a step, which are the same on every healthy machine."""
    grads = tuple(
        Gradient(
            split(gradient(state, step, microbatch), chunks),
            is_bad(state, step, microbatch),
            peak=int(mix(state, step, microbatch, 6) % 1009 < 1009 * overflow_p),
            changes_late=mix(state, step, microbatch, 7) % 1013 < 1013 * late_change_p,
        )
        for microbatch in range(num_microbatches)
    )
    totals = tuple(map(sum, zip(*(grad.parts for grad in grads), strict=True)))
    is_ordinary = not any(grad.is_bad or grad.changes_late for grad in grads)
    return StepGradients(grads, totals, max(grad.peak for grad in grads), is_ordinary)


class MicrobatchRunner:
    """Computes a simulated group's microbatches and adds them to its accumulator.

    A backward pass that overlaps with the all-reduce affects only this group. So instead of running in a second thread,
    it is advanced whenever the all-reduce needs its next chunk.
    """

    def __init__(self, replica: SimGroup) -> None:
        self.replica = replica
        self.world = replica.world
        self.can_fold = replica.group not in self.world.scenario.classic_groups
        self.is_in_place = self.can_fold and self.world.scenario.exact
        self.num_rollbacks = 0
        self.busy_until = 0.0
        """The time at which the computation that has been simulated so far ends."""

    @property
    def truth(self) -> StepGradients:
        """The correct gradients of the current step."""
        r = self.replica
        c = self.world.scenario
        rates = (c.overflow_p, c.late_change_p) if c.exact else (0.0, 0.0)
        return step_gradients(r.inputs, r.step + 1, c.num_microbatches, c.chunks, *rates)

    def compute(self, effect: effects.Compute) -> SimCoroutine:
        """Compute the microbatches of a `Compute` effect. Return `Failed` after an exception."""
        r = self.replica
        self.notice_quarantine()
        self.busy_until = self.world.now
        r.reducer.started = None
        r.reducer.early_pieces = SimEarlyPieces(r, effect.transfers)
        r.reducer.early_pieces.send()
        last = next((index for index in reversed(effect.microbatches) if index < r.sums.num_microbatches), None)
        for microbatch in effect.microbatches:
            could_fold = self.can_fold
            folds = self.draw_folds()
            if effect.overlaps and folds and microbatch == last and not (r.sums.is_retry or r.sums.is_invalid):
                error = yield from self.run_overlapped(microbatch)
            else:
                error = yield from self.run(microbatch, folds)
            if not error and could_fold and not self.can_fold and r.reducer.started is None:
                # Repair the accumulator before the all-reduce opens, so that rechecks compare complete gradients.
                self.world.event_counts["recompute: before opening"] += 1
                error = yield from self.recompute()
            if error:
                return error
            r.reducer.early_pieces.send()
        r.sums.end_term(r.term_size)
        return None

    def count(self, microbatch: int) -> None:
        """Count a microbatch. With float accumulation, add it to the running term, or begin a term or a piece."""
        r = self.replica
        sums = self.replica.sums
        size = self.replica.term_size
        sums.counts[microbatch] += 1
        if microbatch >= sums.num_microbatches or self.world.scenario.exact:
            return
        if r.shares and (len(sums.running) == size or microbatch - 1 not in sums.running):
            sums.end_term(size)
        if sums.running or microbatch % size == 0:
            sums.running.append(microbatch)
        else:
            self.world.event_counts["later piece"] += 1
            adds_twice = mix(r.step, microbatch, 8) % 1019 < 1019 * self.world.scenario.adds_twice_p
            sums.terms = sorted([*sums.terms, SimTerm((microbatch,), ADDS_TWICE * adds_twice)])

    def notice_quarantine(self) -> None:
        """Invalidate the final chunks if a machine, which may have contributed to them, was quarantined since."""
        sums = self.replica.sums
        before = self.num_rollbacks
        self.num_rollbacks = len(self.replica.protocol.rollbacks)
        if sums.basis and self.num_rollbacks > before:
            self.world.event_counts["recompute: quarantine"] += 1
            sums.is_invalid = True

    def recompute(self) -> SimCoroutine:
        """Clear the accumulator and compute its microbatches again, without overlap. Return `Failed` or None."""
        r = self.replica
        held = self.replica.sums.held
        error = None
        r.sums.clear()
        self.busy_until = self.world.now
        for microbatch in held:
            error = error or (yield from self.run(microbatch, self.draw_folds()))
        return (yield from self.recompute()) if r.sums.is_invalid else error

    def draw_folds(self) -> bool:
        """Return whether the next microbatch is folded during its backward pass."""
        return self.can_fold and self.world.rng.random() >= self.world.scenario.unfolded_p

    def run(self, microbatch: int, folds: bool) -> SimCoroutine:
        """Compute and accumulate one microbatch. Return `Failed` after an exception."""
        r = self.replica
        yield from self.spend(r.draw_microbatch_s(r.batch_size(microbatch)))
        if error := r.end_microbatch(microbatch):
            return error
        self.count(microbatch)
        if microbatch < r.sums.num_microbatches:
            grad = self.gradient(microbatch, folds)
            for chunk in range(r.sums.num_chunks):
                r.sums.add_chunk(chunk, microbatch, grad, r.protocol.rules.machine)
            self.end_backward(microbatch, folds)
        return None

    def run_overlapped(self, microbatch: int) -> SimCoroutine:
        """Compute a microbatch, and start the all-reduce during its backward pass. Return `Failed` or None."""
        r = self.replica
        w = self.world
        chunks = self.replica.sums.num_chunks
        microbatch_s = r.draw_microbatch_s(r.batch_size(microbatch))
        grad = self.gradient(microbatch, folds=True)
        raises_at = w.rng.randrange(chunks)
        produced = 0

        def produce(chunk: int) -> SimCoroutine:
            nonlocal produced
            while produced <= chunk:
                yield from self.spend(2 / 3 * microbatch_s / chunks)
                if produced == raises_at and (error := r.end_microbatch(microbatch)):
                    return error
                r.sums.add_chunk(produced, microbatch, grad, r.protocol.rules.machine)
                produced += 1
            return None

        yield from self.spend(microbatch_s / 3)
        self.count(microbatch)
        if error := (yield from r.reducer.start(produce)) or (yield from produce(chunks - 1)):
            return error
        self.end_backward(microbatch, folds=True)
        return None

    def gradient(self, microbatch: int, folds: bool) -> Gradient:
        """Return a microbatch's gradient as the accumulator receives it on this machine, which may be faulty."""
        grad = self.truth.microbatches[microbatch]
        if error := self.replica.hash_gradient(microbatch):
            grad = replace(grad, parts=tuple(part + error for part in grad.parts))
        return grad.as_folded() if folds else grad

    def end_backward(self, microbatch: int, folds: bool) -> None:
        """Record how a microbatch was added, and stop folding if its gradient changed afterward."""
        r = self.replica
        r.sums.has_unfolded |= not folds  # classic groups too: they may replace a group that folded wrongly
        if folds and self.truth.microbatches[microbatch].changes_late:
            r.sums.is_invalid = True
            self.can_fold = False
            r.gradient_hashes.pop(microbatch, None)
        self.check_chunks()

    def spend(self, seconds: float) -> SimCoroutine:
        """Compute for `seconds`, part of which may have passed while the all-reduce was waiting."""
        self.busy_until += seconds
        if self.busy_until > self.world.now:
            yield self.busy_until - self.world.now

    def check_chunks(self) -> None:
        """Check that each chunk holds either this group's own sum or the mean over all microbatches.

        A mean may be wrong if a microbatch overflows, isn't finite or changes late, since every attempt finds that.
        """
        r = self.replica
        sums = self.replica.sums
        truth = self.truth
        is_predictable = truth.is_ordinary and not truth.limit and not self.world.scenario.may_commit_corruption
        for chunk, held in enumerate(sums.chunks):
            if chunk not in sums.final and held.total != sums.own_totals[chunk]:
                self.world.fail("chunk", f"chunk {chunk} of {r.name} isn't the sum of its microbatches")
            if chunk in sums.final and held.total != truth.totals[chunk] and is_predictable:
                self.world.fail("chunk", f"chunk {chunk} of {r.name} is final, but isn't the step's mean")
