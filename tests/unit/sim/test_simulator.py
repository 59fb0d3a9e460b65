"""The step protocol keeps its invariants under seeded faults, and the simulator detects planted bugs."""

import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from typing import Any

import pytest
from cases import by_check, in_release
from sim import all_reduce, model
from sim.faults import crash, cut, freeze, inject_fault
from sim.lighthouse import SimLighthouse, Waiter
from sim.model import (
    INITIAL,
    PartialSum,
    SimAccumulator,
    SimTerm,
    Snapshot,
    StepCounters,
    expected_sum,
    is_bad,
    mix,
)
from sim.process import ProcessExit, SimCoroutine, SimProcess
from sim.replica import SimReplica
from sim.round_history import Delta
from sim.runner import first_violation, simulate
from sim.scenario import draw
from sim.semisync import RoundReport, SemiSyncReplica
from sim.world import World

from outlast.core.replication.lighthouse.quorum import QuorumRules, decide
from outlast.core.replication.protocol import divergence, planning, state_machine
from outlast.core.replication.protocol.division import splitting
from outlast.core.replication.protocol.division.assignment import assign_microbatches
from outlast.core.replication.protocol.effects import Failed, FetchState, Participant, QuorumResult
from outlast.core.replication.protocol.leases import LeaseTable as WorkLedger
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.core.replication.protocol.state_machine import Action, StepStateMachine

# --- Planted bugs ----------------------------------------------------------------------------------


class KeepsHeld(StepStateMachine):
    """Doesn't clear `held` at a commit."""

    def on_committed(self, lineage: str) -> None:
        held = set(self.held)
        super().on_committed(lineage)
        self.held = held


class AcceptsStaleQuorums(StepStateMachine):
    """Accepts the reply to an earlier request as the reply to the current one."""

    def on_quorum(self, answer: QuorumResult) -> Action:
        name = self.rules.name
        participants = [
            replace(p, data={**p.data, "nonce": self.nonce}) if p.name == name else p for p in answer.participants
        ]
        return super().on_quorum(replace(answer, participants=participants))


class KeepsHalfUnits(SimReplica):
    """Doesn't clear the accumulator after an exception inside a unit."""

    def on_microbatch_error(self) -> None:
        pass


class CommitsAnyway(SimReplica):
    """Treats a failed all-reduce as successful."""

    def collect(self, part: StepCounters | PartialSum, timeout_s: float, risk: float = 1.0) -> SimCoroutine:
        result = yield from super().collect(part, timeout_s, risk)
        return [part] if isinstance(result, Failed) and isinstance(part, PartialSum) else result


class SnapshotsByStep(SimReplica):
    """Identifies a snapshot by its step alone."""

    @staticmethod
    def key_of(snapshot: Snapshot) -> tuple[int, str]:
        return snapshot.step, ""

    @staticmethod
    def is_wanted(snapshot: Snapshot, effect: FetchState) -> bool:
        return snapshot.step == effect.step


class StoreNamesRepeat(World):
    """Uses the quorum's ID without its time as the store prefix."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.lighthouse = SimLighthouse(self.scenario.min_groups, self.times.join, unique=False)


class ReusesMemberNames(World):
    """Gives all incarnations of a group the same name."""

    def incarnation_name(self, group: int, uid: int) -> str:
        return f"g{group}"


def accept_all(claims: Mapping[str, frozenset[int]]) -> dict[str, frozenset[int]]:
    """Accept overlapping claims too."""
    return {name: held for name, held in claims.items() if held}


NO_SHARES = {"shares": 0, "other_shares": None}
NO_RECOMPUTATION = {"late_change_p": 0.0, "overflow_p": 0.0}
WORLDS: Mapping[str, Mapping[str, Any]] = {
    "everyday": {},
    # Partial commits and overlapping sums are common.
    "forks": {
        "microbatch_s": 1.0,
        "min_groups": 1,
        "transport_p": 0.3,
        "max_faults": 12,
        "faults_end_s": 60.0,
        "faults": {"freeze": 3.0, "cut lighthouse": 1.0, "crash": 1.0},
    },
    # Quorum replies are lost or arrive late.
    "losses": {
        "loss_p": 0.1,
        "late_p": 1.0,
        "fault_p": 0.1,
        "max_faults": 12,
        "faults": {"crash": 2.0, "isolate": 1.0},
    },
    # Groups are presumed dead and replaced, and then resume.
    "twins": {"fault_p": 0.06, "max_faults": 8, "faults_end_s": 40.0, "faults": {"twin": 2.0, "crash": 1.0}},
    # The lighthouse restarts.
    "lighthouse": {"faults": {"lighthouse": 1.0, "freeze": 0.5}},
    # All faults, at high rates.
    "wild": {"max_faults": 40, "fault_p": 0.15, "transport_p": 0.2, "faults_end_s": 90.0},
    # No fault at all.
    "calm": {
        "fault_p": 0.0,
        "loss_p": 0.0,
        "transport_p": 0.0,
        "microbatch_p": 0.0,
        "first_s": 0.0,
        **NO_RECOMPUTATION,
    },
}


@dataclass(frozen=True)
class Bug:
    """A planted bug.

    Attributes:
        seeds: The number of seeds within which it must be caught.
        world: The entry of `WORLDS` in which it shows.
        options: Arguments of `simulate` that plant it.
        plant: Plants it by monkeypatching, if it is in a function.
        exact: Whether accumulation is exact.
    """

    seeds: int
    world: str = "everyday"
    options: Mapping[str, Any] = field(default_factory=dict)
    plant: Callable[[pytest.MonkeyPatch], None] = lambda monkeypatch: None
    exact: bool = True


BUGS = {
    "heals by step number only": Bug(
        125,
        "forks",
        {"replica_type": SnapshotsByStep, **NO_SHARES},
        lambda m: m.setattr(MemberInfo, "lineage", property(lambda self: "any")),
        exact=False,
    ),
    "store names repeat": Bug(50, "lighthouse", {"world": StoreNamesRepeat}),
    "held is kept across a step": Bug(5, options={"protocol": KeepsHeld}),
    "half a unit stays in the accumulator": Bug(50, options={"replica_type": KeepsHalfUnits}),
    "two holders of one unit": Bug(50, "forks", plant=lambda m: m.setattr(splitting, "accept_held", accept_all)),
    "commits without the reduction": Bug(50, options={"replica_type": CommitsAnyway}),
    "a stale quorum is accepted": Bug(50, "losses", {"protocol": AcceptsStaleQuorums}),
    "incarnations share a name": Bug(30, "twins", {"world": ReusesMemberNames}),
}


@pytest.mark.parametrize("name", by_check(["commits without the reduction"], release=BUGS))
def test_a_planted_bug_violates_an_invariant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    bug.plant(monkeypatch)
    found = first_violation(range(bug.seeds), exact=bug.exact, **WORLDS[bug.world], **bug.options)
    assert found, f"not caught in {bug.seeds} seeds"


# Bugs in how `Replica` performs actions: some corrupt gradients, others only cost time.


EVEN = {
    "groups": 3,
    "min_groups": 1,
    "num_microbatches": 6,
    "steps": 8,
    "speed": (1.0,) * 3,
    "microbatch_s": 0.1,
    "heal_s": 0.5,
}
EVEN |= {
    "num_validation_microbatches": 0,
    "save_s": 0.1,
    "loss_p": 0.0,
    "microbatch_p": 0.0,
    "first_s": 0.0,
    "fault_p": 0.0,
}
DEATHS = {**EVEN, "transport_p": 0.0, "fault_p": 0.1, "max_faults": 3, "faults": {"crash": 1.0}, "allow_exits": False}


# --- The healthy protocol --------------------------------------------------------------------------


class TwoOfThreeDie(World):
    """Kills two groups while the third is in a long step."""

    def kill_two(self) -> None:
        for process in self.alive[:2]:
            crash(self, process)

    def run(self) -> None:
        self.after(170.0, self.kill_two)
        super().run()


def test_fresh_groups_wait_for_one_that_is_busy_with_the_only_state() -> None:
    settings = {
        "groups": 3,
        "min_groups": 1,
        "num_microbatches": 6,
        "steps": 3,
        "speed": (1.0,) * 3,
        "microbatch_s": 60.0,
    }
    settings["num_validation_microbatches"] = 0
    result = simulate(0, world=TwoOfThreeDie, shared_run_dir=True, save_every=0, **settings, **WORLDS["calm"])
    assert result.violation is None and result.commits > 3
    assert not result.event_counts["hasty refusal"]


def test_a_calm_run_is_as_fast_as_its_units_and_wastes_nothing() -> None:
    for seed in range(30):
        settings = {
            "groups": 3,
            "min_groups": 3,
            "num_microbatches": 6,
            "steps": 5,
            "speed": (1.0,) * 3,
            "microbatch_s": 0.1,
        }
        settings["num_validation_microbatches"] = 0
        result = simulate(seed, save_every=0, **settings, **WORLDS["calm"])
        assert result.violation is None
        assert result.commits == 3 * 5 and result.incarnations == 3 and result.event_counts["unit"] == 6 * 5
        assert result.seconds < 2.5 + 5 * 2 * 0.13 + 1.0


def test_a_slow_group_doesnt_set_the_pace() -> None:
    uneven = {
        "groups": 3,
        "min_groups": 3,
        "num_microbatches": 50,
        "steps": 5,
        "speed": (1.0, 2.0, 1.0),
        "microbatch_s": 0.1,
    }
    uneven["num_validation_microbatches"] = 0
    for seed in range(10):
        result = simulate(seed, save_every=0, **uneven, **WORLDS["calm"])
        # The first step is divided evenly; each later one takes 20 units of 0.1 s.
        assert result.violation is None and result.seconds < 2.5 + 17 * 0.2 + 4 * 20 * 0.1 * 1.1 + 1.0


def test_a_seed_replays_exactly() -> None:
    for seed in (3, 7):
        first: list[str] = []
        second: list[str] = []
        assert simulate(seed, trace=first) == simulate(seed, trace=second) == simulate(seed)
        assert first == second and len(first) > 20


def test_exact_runs_end_bitwise_identical() -> None:
    """Faults, group counts and speeds don't change the result."""
    digests = set()
    for seed in range(40):
        w = World(
            replace(draw(random.Random(seed), exact=True), num_microbatches=6, steps=5),
            random.Random(seed),
            SimReplica,
            inject_fault,
        )
        w.run()
        digests |= {w.history[5]} if 5 in w.history else set()
    assert digests == {undisturbed(6, 5)}


def undisturbed(num_microbatches: int, steps: int) -> int:
    """Return the final state of a plain run."""
    state = INITIAL
    for step in range(1, steps + 1):
        flags = [int(is_bad(state, step, u)) for u in range(num_microbatches)]
        if not any(flags):
            state = mix(state, mix(expected_sum(state, step, num_microbatches), 3))
    return state


# --- Terms of a float sum --------------------------------------------------------------------------


TERMS: dict[str, Any] = {
    "exact": False,
    "num_microbatches": 12,
    "shares": 6,
    "per_term": 2,
    "other_shares": None,
    "recheck": 0.0,
}
"""Three terms of two shares of two microbatches."""
TERMS |= {
    "groups": 3,
    "min_groups": 1,
    "speed": (1.0,) * 3,
    "microbatch_s": 0.05,
    "first_s": 0.0,
    "steps": 4,
    "heal_s": 0.05,
}
PIECES: dict[str, Any] = {"shares": 2, "per_term": 1, "piece_s": 0.0, "max_pieces": 100, "adds_twice_p": 0.0}
"""With `TERMS`: two shares of six microbatches, which the three groups split."""


def adds_by_group(terms: tuple[SimTerm, ...], size: int) -> SimTerm:
    return reduce(SimTerm.__add__, terms)


def adds_own_terms(self: SimAccumulator, size: int) -> None:
    """Add all of a group's terms, and not only the step's first ones."""
    self.terms, self.running = [adds_by_group((*self.all_terms,), size)] if self.all_terms else [], []


def adds_later_pieces_in_reverse(pieces: Any) -> SimTerm:
    first, *later = pieces
    return reduce(SimTerm.with_piece, reversed(later), first)


def adds_pieces_like_terms(self: SimAccumulator, size: int, inner: Any = SimAccumulator.end_term) -> None:
    inner(self, 1)


def sends_held_pieces_early(plan: Any, active: list[MemberInfo], rules: ProtocolRules) -> Any:
    return planning.plan_transfers(plan, [replace(m, held=frozenset()) for m in active], rules)


def sends_the_last_piece_early(pieces: list[range], size: int) -> list[range]:
    return pieces


def splits_terms(
    num_microbatches: int, held: Any, paces: Any, num_validation_microbatches: int, term_size: int = 1
) -> Any:
    return assign_microbatches(num_microbatches, held, paces, num_validation_microbatches)


def rechecks_any(self: ProtocolRules, *args: Any, inner: Any = ProtocolRules.with_shares) -> ProtocolRules:
    return replace(inner(self, *args), share_size=1)


def compares_all_lineages(member: MemberInfo) -> Any:
    return member.window.items()


TERM_BUGS: dict[str, tuple[str, dict[str, Any], Any, str, Any]] = {
    "terms are added in the order of their groups": (
        "order",
        {"per_term": 1, "piece_s": None, "fault_p": 0.3, "max_faults": 3, "faults": {"crash": 1.0}},
        all_reduce,
        "add_terms",
        adds_by_group,
    ),
    "a group adds up all its terms": ("order", {}, SimAccumulator, "end_term", adds_own_terms),
    "a term is split": ("term", {}, splitting, "assign_microbatches", splits_terms),
    "pieces are added out of order": ("order", PIECES, model, "add_pieces", adds_later_pieces_in_reverse),
    "a group adds pieces as it adds terms": ("order", PIECES, SimAccumulator, "end_term", adds_pieces_like_terms),
    "a piece may add twice": ("order", {**PIECES, "adds_twice_p": 0.3}, all_reduce, "has_obstacle", lambda _: False),
    "a retry sends pieces early": ("early", PIECES, state_machine, "plan_transfers", sends_held_pieces_early),
    "the last piece is due early": ("early", PIECES, planning, "early_pieces", sends_the_last_piece_early),
    "a share's later microbatch is rechecked": (
        "recheck",
        {"recheck": 0.3},
        ProtocolRules,
        "with_shares",
        rechecks_any,
    ),
    "other shares count as a divergence": (
        "needless",
        {"other_shares": 2, **WORLDS["calm"], "allow_exits": False},
        divergence,
        "_claims",
        compares_all_lineages,
    ),
}
"""Name -> the invariant that it violates, the scenario, and the attribute that it replaces."""


@pytest.mark.parametrize("name", TERM_BUGS)
def test_a_planted_bug_with_terms_violates_the_expected_invariant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, changes, *patch = TERM_BUGS[name]
    scenario = {**TERMS, **changes}
    monkeypatch.setattr(*patch)
    found = first_violation(range(20), **scenario)
    assert found and found.violation and found.violation.kind == kind, found
    monkeypatch.undo()
    assert simulate(found.seed, **scenario).violation is None


class DiesInTheExchange(SimReplica):
    """Often dies in an all-reduce, and counts in which phase, and whether it had two terms."""

    def collect(self, part: StepCounters | PartialSum, timeout_s: float, risk: float = 1.0) -> SimCoroutine:
        w = self.world
        if isinstance(part, PartialSum):
            phase = "all-gather" if part.rounding else "reduce-scatter"
        else:
            phase = "closing" if risk < 1 else "opening"
        if self.process_group and w.unlucky(0.03):
            w.event_counts[f"killed: {phase}, {'two terms' if sum(self.sums.counts[:12]) > 4 else 'one term'}"] += 1
            raise ProcessExit("killed", restart=True)
        return (yield from super().collect(part, timeout_s, risk))

    def end_microbatch(self, microbatch: int) -> Failed | None:
        if self.group == 1 and self.reducer.early_pieces.started and self.world.unlucky(0.1):
            self.world.event_counts["killed: early transfer"] += 1
            raise ProcessExit("killed", restart=True)
        return super().end_microbatch(microbatch)


def test_runs_with_terms_end_bitwise_identical_after_kills_in_every_phase() -> None:
    def run(seed: int, **changes: Any) -> World:
        rng = random.Random(seed)
        scenario = replace(draw(rng, exact=False), **{**TERMS, **WORLDS["calm"], **changes})
        (world := World(scenario, rng, DiesInTheExchange, inject_fault)).run()
        return world

    worlds = [run(seed, save_every=1, chunks=2, groups=2 + seed % 2) for seed in range(30)]
    assert {w.history[4] for w in worlds} == {run(0, groups=1).history[4]} != {run(0, groups=1, shares=2).history[4]}
    assert len({event for w in worlds for event in w.event_counts if event.startswith("killed")}) == 4 * 2


@pytest.mark.parametrize(("shares", "adds_twice_p"), [(1, 0.0), (2, 0.0), (2, 0.1)])
def test_split_shares_end_bitwise_identical_after_kills_in_every_phase(shares: int, adds_twice_p: float) -> None:
    def run(seed: int, **changes: Any) -> World:
        rng, split = random.Random(seed), {**PIECES, "shares": shares, "adds_twice_p": adds_twice_p}
        scenario = replace(draw(rng, exact=False), **{**TERMS, **WORLDS["calm"], **split, **changes})
        (world := World(scenario, rng, DiesInTheExchange, inject_fault)).run()
        return world

    worlds = [run(seed, save_every=4 if seed % 2 else 1, chunks=2) for seed in range(16)]
    assert {w.history[4] for w in worlds} == {run(0, groups=1, piece_s=None).history[4]}
    events = {event for w in worlds for event, count in w.event_counts.items() if count}
    phases = {event.partition(",")[0].removeprefix("killed: ") for event in events if event.startswith("killed")}
    assert phases >= {"early transfer", "opening", "reduce-scatter", "all-gather"}  # a split step has no closing
    assert {"later piece", "early piece", "early transfer failed"} <= events
    assert ("cannot split" in events) == bool(adds_twice_p)


@pytest.mark.parametrize(("shares", "other_shares"), [(6, 2), (6, 0), (0, 6)])
def test_a_group_that_starts_with_other_shares_adopts_the_runs(shares: int, other_shares: int) -> None:
    options = {
        **TERMS,
        **DEATHS,
        "num_microbatches": 12,
        "shares": shares,
        "other_shares": other_shares,
        "max_faults": 1,
    }
    for seed in range(5):
        result = simulate(seed, **options)
        assert result.violation is None and result.event_counts["heal"] and not result.event_counts["undo"], result


# --- The simulated lighthouse ----------------------------------------------------------------------


def test_the_lighthouse_decides_like_torchfts() -> None:
    """Covers the cases of torchft's own tests and of its documented wire behavior."""

    def form(joined: dict[str, float], healthy: str, previous: str | None = None, least: int = 1) -> str | None:
        members = decide(100.0, dict.fromkeys(healthy, 100.0), joined, previous, QuorumRules(least, 10.0)).members
        return None if members is None else "".join(members)

    now, long_ago = 99.0, 80.0
    assert form({}, "") is None
    assert form({"a": now, "b": now}, "ab") == "ab"
    assert form({"a": now, "b": now}, "abc") is None, "c is alive and is waited for"
    assert form({"a": long_ago, "b": now}, "abc") == "ab", "but not for ever"
    assert form({"a": long_ago}, "ab") is None, "half isn't enough"
    assert form({"a": now, "b": now}, "b") == "b", "a's heartbeat is too old"
    assert form({"a": now}, "ab", previous="a") == "a", "all of the last quorum are there"
    assert form({"a": now, "b": now}, "abc", previous="a") == "ab", "along with any other member that is ready"
    assert form({"a": now}, "a", least=2) is None
    assert form({"b": now, "a": now}, "ab", least=2) == "ab"


def test_the_quorum_id_changes_only_with_the_membership() -> None:
    lighthouse = SimLighthouse(1, 10.0)
    keys: list[str] = []

    def ask(names: str, now: float) -> None:
        for name in names:
            request = Participant(name, 0, "", "", {})
            lighthouse.add_request(Waiter(request, lambda q: keys.append(q.key), lambda _: None, now + 15.0), now)
        lighthouse.tick(now, set(names))

    ask("a", 1.0)
    ask("ab", 2.0)
    ask("ab", 3.0)
    assert [k.split(".")[0] for k in keys] == ["1", "2", "2", "2", "2"] and len(set(keys)) == 3
    lighthouse.crash()
    lighthouse.start(3.5)
    ask("a", 4.0)
    assert keys[-1].split(".")[0] == "1" and keys[-1] != keys[0]


# --- Semi-synchronous training ---------------------------------------------------------------------


class CommitsAnyMean(SemiSyncReplica):
    """Treats a failed all-reduce as successful, and doesn't compare the averages."""

    def collect(self, part: Any, timeout_s: float, risk: float = 1.0) -> SimCoroutine:
        sent = replace(part, mean_hash=0) if isinstance(part, RoundReport) else part
        result = yield from super().collect(sent, timeout_s)
        return [part] if isinstance(result, Failed) and isinstance(part, Delta) else result


class KeepsMean(SemiSyncReplica):
    """Reuses an all-reduce's result in the next attempt, whatever that attempt synchronizes."""

    old: Any = None

    def gather_deltas(self) -> SimCoroutine:
        new = yield from super().gather_deltas()
        old, self.old = self.old, None if self.old or isinstance(new, Failed) else new
        return old or new

    def start_round(self) -> None:
        super().start_round()
        self.old = None


class KeepsMeanForNextRound(KeepsMean):
    """Reuses it even after the round has ended."""

    def start_round(self) -> None:
        old = self.old
        super().start_round()
        self.old = old


class HealsWithItsTokens(SemiSyncReplica):
    """Keeps its token counts when it restarts from the outer weights."""

    def install(self, snapshot: Snapshot) -> None:
        before = getattr(self, "unsent_tokens", None)
        super().install(snapshot)
        self.unsent_tokens = before or self.unsent_tokens


class CountsRetriesTwice(SemiSyncReplica):
    """Adds back the tokens of a failed all-reduce, although they were never subtracted."""

    def abandon_all_reduce(self, failure: Failed) -> Failed:
        self.unsent_tokens[self.fragment] += self.sent.tokens
        return super().abandon_all_reduce(failure)


def forget_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a bug that loses the units leased to a dead group."""
    commit = WorkLedger.commit
    monkeypatch.setattr(WorkLedger, "commit", lambda self, places: replace(commit(self, places), returned=()))


ROUND_BUGS = {
    "a failed reduction is committed": ("attempt", Bug(50, options={"replica_type": CommitsAnyMean})),
    "an old mean serves the next attempt": ("mean", Bug(50, "forks", {"replica_type": KeepsMean, "microbatch_s": 0.1})),
    "an old mean serves the next fragment": ("mean", Bug(5, options={"replica_type": KeepsMeanForNextRound})),
    "a lease is lost": ("lost", Bug(20, plant=forget_leases)),
    "a healed group's tokens count twice": ("weight", Bug(50, options={"replica_type": HealsWithItsTokens})),
    "a retried group's tokens count twice": ("weight", Bug(20, options={"replica_type": CountsRetriesTwice})),
}


@pytest.mark.parametrize("name", ROUND_BUGS)
def test_a_planted_semi_sync_bug_violates_the_expected_invariant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, bug = ROUND_BUGS[name]
    bug.plant(monkeypatch)
    found = first_violation(range(bug.seeds), **{"replica_type": SemiSyncReplica, **WORLDS[bug.world], **bug.options})
    assert found and found.violation and found.violation.kind == kind, found


class TwoPairs(World):
    """Pauses and replaces both groups in round 1. They finish it after the new pair has, and then all four meet."""

    def run(self) -> None:
        self.after(4.0, self.replace_both)
        super().run()

    def replace_both(self) -> None:
        for process in list(self.alive):
            freeze(self, process, 9.0)
            self.launch_after(0.1, process.group)
        self.after(6.0, self.hold_up)

    def hold_up(self) -> None:
        for process in self.alive[2:]:
            cut(self, process, None, 5.55)


def test_a_round_run_by_two_separate_pairs_counts_once() -> None:
    """Equal weights and samples give equal results, but each pair has its own unsent progress."""
    leases = WorkLedger(total=16, microbatches_per_step=1, groups=2, round_steps=4, closing=1)
    settings = {"groups": 2, "min_groups": 1, "speed": (1.0, 1.0), "microbatch_s": 1.5, "steps": 8, "delay_steps": 0}
    for seed in range(20):
        options = {**WORLDS["calm"], **settings, "sync_s": math.inf, "leases": leases, "fragments": 2}
        result = simulate(seed, replica_type=SemiSyncReplica, world=TwoPairs, **options)
        assert result.violation is None, f"seed {seed}: {result.violation}"


class HidesItsOutlier(StepStateMachine):
    """Doesn't ask for a peer's state after its update was excluded."""

    def begin(self) -> Action:
        self.needs_snapshot = False
        return super().begin()


def test_training_on_after_an_outlier_is_caught() -> None:
    found = first_violation(range(20), replica_type=SemiSyncReplica, protocol=HidesItsOutlier, outlier_percent=15)
    assert found and found.violation and found.violation.kind == "outlier"


MODES = pytest.mark.parametrize(
    "mode", [{}, {"exact": False, "shares": 3, "per_term": 1, "other_shares": None}], ids=["exact", "terms"]
)

INTERMITTENT: dict[str, Any] = {"groups": 3, "min_groups": 2, "num_microbatches": 6, "speed": (1.0,) * 3, "steps": 12}
INTERMITTENT |= {"recheck": 0.5, "faulty_group": 1, "corruption_p": 0.1, "microbatch_s": 0.1, "shared_run_dir": True}


class TrustsPassedRechecks(StepStateMachine):
    """It forgets a machine's unchecked work whenever that machine passes a recheck."""

    def on_committed(self, lineage: str) -> None:
        super().on_committed(lineage)
        self.unchecked = {host: steps for host, steps in self.unchecked.items() if steps[1] > self.verified_steps[host]}


def test_trusting_the_work_before_a_passed_recheck_is_caught() -> None:
    found = first_violation(range(40), protocol=TrustsPassedRechecks, **INTERMITTENT)
    assert found and found.violation and found.violation.kind == "suspect"


class HashesTheLineageOnly(SimReplica):
    """Its state hash misses a flipped bit, as the lineage does until its slice reaches that bit."""

    def state_hash(self) -> str:
        return self.protocol.window[self.step]


@pytest.mark.parametrize("groups", [2, *in_release(3)])
@MODES
def test_a_flipped_bit_is_rolled_back_before_it_is_checkpointed(groups: int, mode: dict[str, Any]) -> None:
    calm: dict[str, Any] = {"groups": groups, "min_groups": groups, "speed": (1.0,) * groups, **WORLDS["calm"]}
    calm |= {
        "steps": 8,
        "save_every": 3,
        "allow_exits": True,
        "pause_s": 60.0,
        **mode,
        **({"num_microbatches": 6} if mode else {}),
    }
    for seed in range(24):
        result = simulate(seed, flip=(seed % groups, 1 + seed % 8), **calm)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        assert result.event_counts["undo"] == groups and not result.refused, "every group rolls back, once"
    planted = simulate(0, flip=(0, 4), replica_type=HashesTheLineageOnly, **calm)
    assert planted.violation and planted.violation.kind == "corrupt"


class StopsAtTheFlip(World):
    """Asks some groups to stop in the step after which a bit flips."""

    def __init__(self, *args: Any, stopped: tuple[int, ...], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.to_stop = set(stopped)

    def flips(self, process: SimProcess) -> bool:
        _, step = self.scenario.flip
        if process.step == step and process.group in self.to_stop:
            self.to_stop.remove(process.group)
            process.stopping = True
        return super().flips(process)


@pytest.mark.parametrize("stopped", [(0,), (0, 1)], ids=["the leader", "all groups"])
def test_a_stop_does_not_checkpoint_a_flipped_bit(stopped: tuple[int, ...]) -> None:
    """No checkpoint is due at step 4, so only the stop makes the groups compare their states there."""
    settings = {"groups": 2, "min_groups": 2, "speed": (1.0, 1.0), **WORLDS["calm"]}
    settings |= {"steps": 8, "save_every": 3, "allow_exits": True, "pause_s": 60.0}
    for seed in range(8):
        result = simulate(seed, world=partial(StopsAtTheFlip, stopped=stopped), flip=(0, 4), **settings)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        assert result.event_counts["undo"] == 2, "both groups roll back"
