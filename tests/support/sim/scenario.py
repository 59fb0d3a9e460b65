"""The parameters of a simulated run (groups, length and fault rates), drawn from its seed."""

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from outlast.core.gradients.float.shares import Shares, divide
from outlast.core.replication.protocol.leases import LeaseTable
from outlast.core.replication.protocol.links.measurements import PayloadSizes
from outlast.core.replication.protocol.state_machine import StepStateMachine
from sim.links import BlockedPair, LinkChange, SimLinks

FAULTS: Mapping[str, float] = {
    "crash": 4.0,  # a process dies without notice and is restarted later
    "freeze": 3.0,  # like SIGSTOP: everything pauses, including heartbeats
    "stall": 1.0,  # the training thread hangs; heartbeats continue for a while
    "cut lighthouse": 2.0,
    "cut peer": 2.0,
    "isolate": 1.0,  # partitioned from the lighthouse and all peers
    "lighthouse": 1.0,  # the lighthouse crashes and restarts
    "twin": 0.5,  # frozen, presumed dead and replaced; then it resumes
    "stop": 0.5,  # asked to stop gracefully
    "blackout": 0.3,  # all groups crash at once
}
"""Fault kind -> relative frequency."""
TYPICAL_SIZE = 1000
"""The size of a batch that takes `Scenario.microbatch_s`."""


@dataclass(frozen=True)
class SimTimeouts:
    """The timeouts of a real run (`core/replication/quorum_client.py`), in simulated seconds."""

    heartbeat: float = 0.5
    beat: float = 0.1
    join: float = 10.0
    ask: float = 15.0
    connect: float = 2.0
    exchange: float = 10.0
    phase: float = 120.0
    tick: float = 0.1
    lighthouse: float = 600.0
    silence: float = 2.0


BUSY = SimTimeouts(join=600.0, ask=605.0)
"""Timeouts with outlast's lighthouse, where a group that sends heartbeats is making progress and is waited for."""


@dataclass(frozen=True)
class Scenario:
    """The parameters of one simulated run.

    Attributes:
        exact: Whether accumulation is exact. Otherwise sums depend on grouping and order, like float rounding.
        shares: The number of shares with which a float run begins, or 0 for none.
        other_shares: If set, the number with which group 0 begins, unless it resumes from a checkpoint.
        per_term: The number of shares in a term.
        piece_s: The time that the groups expect a piece of a share to take. None if they can't compute pieces.
        max_pieces: The number of later pieces for which a group has memory.
        adds_twice_p: The fraction of microbatches that can't be later pieces.
        size_sigma: The standard deviation of the logarithm of a batch's size, to which its time is proportional.
        needs_targets: Whether the groups exchange the summaries of their batches even if all sizes are equal.
        groups: The expected number of groups. A "twin" fault can add more.
        min_groups: No step is committed with fewer groups.
        num_microbatches: The number of training microbatches per step.
        num_validation_microbatches: The number of extra microbatches, without gradients, in steps that validate.
        validation_interval: The number of steps between validations.
        steps: The number of steps in the run.
        save_every: The number of steps between checkpoints, or 0 for none.
        shared_run_dir: Whether a new incarnation can see which steps its peers committed.
        microbatch_s: The typical duration of a microbatch.
        heal_s: The typical duration of a heal.
        save_s: The typical duration of a checkpoint.
        speed: Each group's multiplier for `microbatch_s`.
        first_s: The extra time of an incarnation's first microbatch, for opening data and compiling.
        pause_s: Invariant: the maximum time between commits once the run has started.
        allow_exits: Whether processes may exit and restart without being hit by a fault. If not, that is a violation.
        fault_p: The probability of a fault at each action of a process.
        max_faults: The maximum number of faults.
        loss_p: The probability that a message to or from the lighthouse is lost.
        late_p: The probability that a lost quorum arrives as the reply to a later request.
        transport_p: The probability that a member gets an error from a collective or a rendezvous.
        microbatch_p: The probability of an exception inside a microbatch.
        faults_end_s: The time at which all faults end.
        faults: Fault kind -> relative frequency.
        outlast_lighthouse: Whether the lighthouse is `outlast lighthouse` instead of torchft's.
        keep_updates: The number of updates that a donor caches for lagging groups.
        leases: The lease table of a semi-synchronous run, which ignores `num_microbatches` and
            `num_validation_microbatches`. `steps` then counts the steps of the entire run.
        fragments: The number of fragments in which the model is synchronized.
        delay_steps: The number of inner steps that overlap with a fragment's all-reduce.
        sync_s: The maximum duration of a round's inner steps.
        outlier_percent: The percentage of updates that count as outliers, so that their groups must heal.
        recheck: The fraction of microbatches that a second group recomputes.
        max_rollback_s: The training time that may be repeated to remove a faulty machine's unchecked work.
        faulty_group: The group whose machine has silent data corruption.
        corruption_p: The probability that a microbatch of that group is corrupted.
        flip: A (group, step) pair: one bit of that group's state flips after it commits that step.
        chunks: The number of chunks in which the gradient is all-reduced.
        classic_groups: The groups that never fold, and keep their sums intact. The others store means in place.
        late_change_p: The fraction of microbatches whose gradient changes after it would have been folded.
        overflow_p: The fraction of microbatches that don't fit the fixed-point range with which a step begins.
        unfolded_p: The probability that a group that could fold a microbatch adds it without folding.
        items: The number of items that precede each step's microbatches, for an `ItemReplica`.
        is_reproducible: Whether an item has the same result each time.
        mixed_hardware: Whether a joiner never replays updates. Only for runs that aren't reproducible.
        links: The network between the groups of a synchronous run. None if transfers take no measurable time.
        protocol: The state machine class under test.
    """

    exact: bool = True
    shares: int = 0
    other_shares: int | None = None
    per_term: int = 1
    piece_s: float | None = None
    max_pieces: int = 100
    adds_twice_p: float = 0.0
    size_sigma: float = 0.0
    needs_targets: bool = False
    groups: int = 3
    min_groups: int = 1
    num_microbatches: int = 6
    num_validation_microbatches: int = 0
    validation_interval: int = 1
    steps: int = 8
    save_every: int = 3
    shared_run_dir: bool = True
    microbatch_s: float = 0.1
    heal_s: float = 0.5
    save_s: float = 0.2
    speed: tuple[float, ...] = (1.0, 1.0, 1.0)
    first_s: float = 0.0
    pause_s: float = math.inf
    allow_exits: bool = True
    fault_p: float = 0.02
    max_faults: int = 6
    loss_p: float = 0.01
    late_p: float = 0.5
    transport_p: float = 0.02
    microbatch_p: float = 0.003
    faults_end_s: float = 30.0
    faults: Mapping[str, float] = field(default_factory=lambda: FAULTS)
    outlast_lighthouse: bool = True
    keep_updates: int = 3
    leases: LeaseTable | None = None
    fragments: int = 1
    delay_steps: int = 0
    sync_s: float = math.inf
    outlier_percent: int = 0
    recheck: float = 0.0
    max_rollback_s: float = math.inf
    faulty_group: int = -1
    corruption_p: float = 0.0
    flip: tuple[int, int] | None = None
    chunks: int = 1
    classic_groups: frozenset[int] = frozenset()
    late_change_p: float = 0.0
    overflow_p: float = 0.0
    unfolded_p: float = 0.0
    items: int = 0
    is_reproducible: bool = True
    mixed_hardware: bool = False
    links: SimLinks | None = None
    protocol: type[StepStateMachine] = StepStateMachine
    times: SimTimeouts = SimTimeouts()

    def initial_shares(self, group: int) -> Shares | None:
        """Return the shares with which a group starts if there is no checkpoint."""
        count = self.shares if group or self.other_shares is None else self.other_shares
        if not count or self.exact or self.mixed_hardware:
            return None
        return divide(self.num_microbatches, count, self.per_term)

    def batch_size(self, step: int, microbatch: int) -> int:
        """Return the number of elements in a microbatch's batch."""
        if not self.size_sigma or microbatch >= self.num_microbatches:
            return TYPICAL_SIZE
        factor = random.Random(step * self.num_microbatches + microbatch).lognormvariate(0, self.size_sigma)
        return math.ceil(TYPICAL_SIZE * min(factor, 3))

    @property
    def may_commit_corruption(self) -> bool:
        """Whether a corrupt gradient can escape the rechecks."""
        return self.corruption_p > 0 and (self.recheck < 1 or self.min_groups < 2)

    @property
    def patience_s(self) -> float:
        """The liveness bound: the run must end within this time after the last fault.

        It allows for several of the longest waits in sequence (a missing reply, a fresh group's wait for a peer with
        the run's state), one wait for all members to arrive, and the slowest group making every step alone.
        """
        microbatch_s = self.microbatch_s * max(self.speed)
        num_microbatches = self.num_microbatches
        steps = self.steps
        max_microbatches = self.num_microbatches
        if self.leases:  # a round may have as little as one step of one group
            num_microbatches = self.leases.microbatches_per_step
            steps = self.leases.total // self.leases.microbatches_per_step + self.leases.closing
            max_microbatches = self.leases.size
        passes = 1 + (self.overflow_p > 0) + (self.late_change_p > 0)
        step_s = (passes * num_microbatches + 3 * self.items) * microbatch_s + self.heal_s + 2 * self.save_s
        if self.links:
            rates = (rate for change in self.links.changes for rate in (change.send_rate, change.receive_rate))
            step_s += num_microbatches * self.links.sizes.term_bytes / min([self.links.rate, *rates])
        return (
            3 * self.first_s
            + 12 * min(self.times.ask, 125.0)
            + 3 * max_microbatches * microbatch_s
            + 1.3 * steps * step_s
        )


def draw(rng: random.Random, exact: bool) -> Scenario:
    """Draw random parameters for a simulated synchronous run."""
    base = _draw_common(rng, exact)
    if not exact:
        terms = base.groups + rng.choice((-1, 0, 0, 2))
        per_term = rng.choice((1, 1, 2))
        shares = terms * per_term * (rng.random() < 0.8)
        other = rng.choice((*[None] * 6, 0, per_term))
        base = replace(
            base, num_microbatches=terms * per_term * rng.randint(1, 2), recheck=rng.choice((0.0, 0.0, 0.0, 0.3, 1.0))
        )
        base = replace(base, shares=shares, other_shares=other, per_term=per_term)
    classic_p = rng.choice((0.0, 0.0, 0.0, 0.4, 1.0))
    base = replace(
        base,
        chunks=rng.randint(1, 4),
        classic_groups=frozenset(group for group in range(base.groups) if rng.random() < classic_p),
        late_change_p=rng.choice((0.0, 0.0, 0.03, 0.2)),
        overflow_p=rng.choice((0.0, 0.0, 0.05)),
        unfolded_p=rng.choice((0.0, 0.0, 0.05)),
    )
    if exact or base.per_term > 1:
        return base
    rng = random.Random(base.faults_end_s)  # so that a seed has the same faults whether or not it splits shares
    return replace(
        base,
        num_microbatches=base.num_microbatches * rng.randint(1, 2),
        piece_s=base.microbatch_s * rng.choice((0.0, 0.01, 0.3)),
        max_pieces=rng.choice((1, 100, 100)),
        adds_twice_p=rng.choice((0.0, 0.0, 0.1)),
    )


def draw_with_links(rng: random.Random, exact: bool) -> Scenario:
    """Draw random parameters for a longer run on links that change, and of which some are slow or blocked."""
    base = draw(rng, exact)
    rate = 1e7
    term_bytes = round(rate * base.microbatch_s * rng.choice((0.05, 0.3, 1.0)))
    sizes = PayloadSizes(term_bytes, base.chunks, term_bytes, 3 * term_bytes, num_cached=rng.choice((2, 4)))
    times_s = sorted(rng.uniform(-30.0, 120.0) for _ in range(rng.randrange(6)))
    rates = (rate, rate, rate / 3, rate / 30)
    changes = [LinkChange(at_s, rng.randrange(base.groups), rng.choice(rates), rng.choice(rates)) for at_s in times_s]
    blocked = [
        BlockedPair(frozenset(rng.sample(range(base.groups), 2)), from_s, from_s + rng.uniform(1.0, 60.0))
        for from_s in (rng.uniform(-10.0, 60.0) for _ in range(rng.randrange(3)))
    ]
    return replace(
        base,
        steps=min(150, round(120 / (base.microbatch_s * base.num_microbatches))),
        fault_p=base.fault_p / 20,
        faults_end_s=120.0,
        outlast_lighthouse=True,
        times=BUSY,
        links=SimLinks(sizes, rate, changes, blocked, has_statistics=rng.random() < 0.9),
    )


def draw_with_items(rng: random.Random, exact: bool) -> Scenario:
    """Draw random parameters for a run whose steps begin with items. In float runs, their results may vary."""
    base = draw(rng, exact)
    fault_p = base.fault_p / 3  # steps have more actions, and the faults should still reach the later ones
    base = replace(base, items=rng.randint(1, 8), is_reproducible=exact or rng.random() < 0.2, fault_p=fault_p)
    return replace(base, mixed_hardware=not base.is_reproducible and base.items % 3 == 0)  # a third of these


def _draw_common(rng: random.Random, exact: bool) -> Scenario:
    """Draw the parameters that all kinds of runs have: number of groups, length, timings and fault rates."""
    groups = rng.choice((2, 3, 3, 4))
    severity = rng.choice((0.0, 0.5, 1.0, 1.0, 2.0))
    is_outlast = rng.random() < 0.7
    return Scenario(
        exact=exact,
        groups=groups,
        min_groups=rng.choice((1, 1, 2, groups)),
        num_microbatches=rng.randrange(groups, 9),
        num_validation_microbatches=rng.choice((0, 0, 1, 5)),
        validation_interval=rng.choice((1, 2, 3)),
        steps=rng.randrange(4, 9),
        save_every=rng.choice((0, 1, 2, 3)),
        shared_run_dir=rng.random() < 0.8,
        microbatch_s=rng.choice((0.02, 0.1, 0.4, 2.0)),
        heal_s=rng.choice((0.05, 0.5, 3.0)),
        save_s=rng.choice((0.01, 0.3)),
        speed=tuple(rng.choice((1.0, 1.0, 1.3, 4.0)) for _ in range(groups)),
        fault_p=0.06 * severity,
        max_faults=rng.randrange(1, 12),
        loss_p=0.06 * severity * rng.random(),
        transport_p=rng.choice((0.0, 0.05, 0.1, 0.3)) * severity,
        microbatch_p=0.02 * severity * rng.random(),
        faults_end_s=rng.uniform(5.0, 60.0),
        outlast_lighthouse=is_outlast,
        times=BUSY if is_outlast else SimTimeouts(),
        keep_updates=rng.choice((0, 1, 3)),
        first_s=rng.choice((0.0, 0.0, 0.0, 20.0)),
    )


def draw_semi_sync(rng: random.Random, exact: bool = False) -> Scenario:
    """Draw random parameters for a simulated semi-synchronous run. `exact` is ignored, because such runs never are."""
    base = _draw_common(rng, exact=False)
    fragments = rng.choice((1, 1, 2, 3))
    round_steps = rng.choice((1, 2, 4))
    microbatches_per_step = rng.choice((1, 1, 2))
    delay_steps = rng.randrange(round_steps)
    steps = rng.randrange(3, 13)
    leases = LeaseTable(
        total=base.groups * microbatches_per_step * steps,
        microbatches_per_step=microbatches_per_step,
        groups=base.groups,
        round_steps=round_steps,
        closing=fragments - (delay_steps == 0),
    )
    return replace(
        base,
        steps=steps,
        num_validation_microbatches=0,
        faults={**FAULTS, "join": 0.5},  # adds an extra group
        leases=leases,
        fragments=fragments,
        delay_steps=delay_steps,
        times=BUSY if base.outlast_lighthouse else SimTimeouts(join=120.0, ask=125.0),
        sync_s=rng.choice((math.inf, math.inf, 1.5 * base.microbatch_s * microbatches_per_step)),
    )
