"""The step protocol keeps its invariants under seeded faults, and the simulator detects planted bugs."""

import math
import random
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any

import pytest

from outlast.replication.lighthouse.quorum import QuorumRules, decide
from outlast.replication.protocol import divergence, effects, quorum, replica
from outlast.replication.protocol.assignment import assign_units
from outlast.replication.protocol.effects import Failed, FetchState, Participant, QuorumResult
from outlast.replication.protocol.leases import LeaseTable as WorkLedger
from outlast.replication.protocol.member_info import MemberInfo
from outlast.replication.protocol.state_machine import Action, StepStateMachine
from outlast.sim import all_reduce
from outlast.sim.custom_loop import CustomLoopReplica
from outlast.sim.faults import crash, cut, freeze, inject_fault
from outlast.sim.lighthouse import SimLighthouse, Waiter
from outlast.sim.model import (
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
from outlast.sim.process import ProcessExit, SimCoroutine, SimProcess
from outlast.sim.replica import SimReplica
from outlast.sim.runner import first_violation, simulate
from outlast.sim.scenario import draw
from outlast.sim.semisync import BucketReplica, Delta, RoundReport, SemiSyncReplica
from outlast.sim.world import World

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

    def on_unit_error(self) -> None:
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
        "unit_s": 1.0,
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
    "calm": {"fault_p": 0.0, "loss_p": 0.0, "transport_p": 0.0, "unit_p": 0.0, "first_s": 0.0, **NO_RECOMPUTATION},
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
    "two holders of one unit": Bug(50, "forks", plant=lambda m: m.setattr(quorum, "accept_held", accept_all)),
    "commits without the reduction": Bug(50, options={"replica_type": CommitsAnyway}),
    "a stale quorum is accepted": Bug(50, "losses", {"protocol": AcceptsStaleQuorums}),
    "incarnations share a name": Bug(30, "twins", {"world": ReusesMemberNames}),
}


@pytest.mark.variations
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_violates_an_invariant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    bug.plant(monkeypatch)
    found = first_violation(range(bug.seeds), exact=bug.exact, **WORLDS[bug.world], **bug.options)
    assert found, f"not caught in {bug.seeds} seeds"


# Bugs in how `Replica` performs actions: some corrupt gradients, others only cost time.


def without_effect(kind: type[effects.Effect]) -> Callable[[replica.Replica], replica.EffectGenerator]:
    """Return a `Replica.run` that never yields effects of this type."""

    def run(
        self: replica.Replica, inner: Callable[[replica.Replica], replica.EffectGenerator] = replica.Replica.run
    ) -> replica.EffectGenerator:
        generator, result = inner(self), None
        while True:
            try:
                effect = generator.send(result)
            except StopIteration:
                return
            result = None if isinstance(effect, kind) else (yield effect)

    return run


def leaves_at_once(self: replica.Replica, action: Action) -> replica.EffectGenerator:
    """Exit at the last step without lingering, which leaves lagging groups without a donor."""
    raise replica.ReplicaExit
    yield


def never_leads(self: replica.Replica, action: Action, inner: Any = replica.Replica._linger) -> replica.EffectGenerator:
    """Never lead at the end of the run, so that the last step isn't checkpointed."""
    try:
        yield from inner(self, action)
    finally:
        self.is_leader = False


EVEN = {"groups": 3, "min_groups": 1, "units": 6, "steps": 8, "speed": (1.0,) * 3, "unit_s": 0.1, "heal_s": 0.5}
EVEN |= {"validation_units": 0, "save_s": 0.1, "loss_p": 0.0, "unit_p": 0.0, "first_s": 0.0, "fault_p": 0.0}
BROKEN_LINKS = {**EVEN, "transport_p": 0.3, "pause_s": 15.0}
DEATHS = {**EVEN, "transport_p": 0.0, "fault_p": 0.1, "max_faults": 3, "faults": {"crash": 1.0}, "allow_exits": False}

REPLICA_BUGS = {
    "reassigned gradients are kept": ("sums", WORLDS["forks"], "run", without_effect(effects.DropGradients)),
    "no leader at the end of the run": ("liveness", {**DEATHS, "allow_exits": True}, "_linger", never_leads),
    "a group that failed keeps the others waiting": ("pause", BROKEN_LINKS, "run", without_effect(effects.Disconnect)),
    "a donor leaves early": ("needless", {**DEATHS, "keep_updates": 8}, "_linger", leaves_at_once),
}


@pytest.mark.variations
@pytest.mark.parametrize("name", REPLICA_BUGS)
def test_a_planted_bug_in_the_replica_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes bugs that only cost time."""
    kind, world, method, planted = REPLICA_BUGS[name]
    seeds = range(60)
    assert first_violation(seeds, **world) is None
    monkeypatch.setattr(replica.Replica, method, planted)
    found = first_violation(seeds, **world)
    assert found and found.violation and found.violation.kind == kind, found


# --- The healthy protocol --------------------------------------------------------------------------


@pytest.mark.variations
@pytest.mark.parametrize(
    ("world", "exact", "seeds"),
    [
        ("everyday", True, 100),
        ("everyday", False, 100),
        ("forks", True, 50),
        ("forks", False, 125),
        ("losses", True, 50),
        ("twins", True, 30),
        ("lighthouse", True, 50),
        ("calm", True, 30),
    ],
)
def test_the_protocol_keeps_its_invariants(world: str, exact: bool, seeds: int) -> None:
    """Covers at least the worlds and seeds in which the planted bugs are caught."""
    assert all(seeds >= b.seeds for b in BUGS.values() if (b.world, b.exact) == (world, exact))
    seen: Counter[str] = Counter()
    for seed in range(seeds):
        result = simulate(seed, exact=exact, **WORLDS[world], **(NO_SHARES if world == "forks" else {}))
        assert result.violation is None, f"seed {seed}: {result.violation}"
        assert not result.refused or result.incarnations > 2, "refused without a total loss"
        seen.update(result.event_counts)
    rare = {"everyday": {"drop", "heal failed"}, "forks": {"drop", *(() if exact else ("heal same step",))}}
    for what in rare.get(world, set()):
        assert seen[what], f"no {what!r} in {seeds} runs: this world has too few faults"


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(0, 12_000, 1000))
@pytest.mark.parametrize("exact", [True, False], ids=["exact", "float"])
def test_the_protocol_keeps_its_invariants_over_many_seeds(first: int, exact: bool) -> None:
    for i, world in enumerate(WORLDS):
        found = first_violation(range(first + 150 * i, first + 150 * (i + 1)), exact=exact, **WORLDS[world])
        assert found is None, f"{world}, seed {found.seed}: {found.violation}"


class TwoOfThreeDie(World):
    """Kills two groups while the third is in a long step."""

    def kill_two(self) -> None:
        for process in self.alive[:2]:
            crash(self, process)

    def run(self) -> None:
        self.after(170.0, self.kill_two)
        super().run()


def test_fresh_groups_wait_for_one_that_is_busy_with_the_only_state() -> None:
    settings = {"groups": 3, "min_groups": 1, "units": 6, "steps": 3, "speed": (1.0,) * 3, "unit_s": 60.0}
    settings["validation_units"] = 0
    result = simulate(0, world=TwoOfThreeDie, shared_run_dir=True, save_every=0, **settings, **WORLDS["calm"])
    assert result.violation is None and result.commits > 3
    assert not result.event_counts["hasty refusal"]


@pytest.mark.full
def test_a_calm_run_is_as_fast_as_its_units_and_wastes_nothing() -> None:
    for seed in range(30):
        settings = {"groups": 3, "min_groups": 3, "units": 6, "steps": 5, "speed": (1.0,) * 3, "unit_s": 0.1}
        settings["validation_units"] = 0
        result = simulate(seed, save_every=0, **settings, **WORLDS["calm"])
        assert result.violation is None
        assert result.commits == 3 * 5 and result.incarnations == 3 and result.event_counts["unit"] == 6 * 5
        assert result.seconds < 2.5 + 5 * 2 * 0.13 + 1.0


class TwoAreCutOff(World):
    """Permanently partitions two groups from each other. Both still reach the third and the lighthouse."""

    def run(self) -> None:
        self.after(3.0, self.cut_two)
        super().run()

    def cut_two(self) -> None:
        a, b = self.alive[:2]
        cut(self, a, b, 1e6)


@pytest.mark.full
def test_two_that_cant_reach_each_other_dont_stop_the_run() -> None:
    settings = {"groups": 3, "min_groups": 1, "units": 6, "steps": 100, "speed": (1.0,) * 3, "unit_s": 0.1}
    for seed in range(10):
        result = simulate(seed, world=TwoAreCutOff, **settings, **WORLDS["calm"])
        assert result.violation is None and result.seconds < 120.0


def test_a_slow_group_doesnt_set_the_pace() -> None:
    uneven = {"groups": 3, "min_groups": 3, "units": 50, "steps": 5, "speed": (1.0, 2.0, 1.0), "unit_s": 0.1}
    uneven["validation_units"] = 0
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
            replace(draw(random.Random(seed), exact=True), units=6, steps=5),
            random.Random(seed),
            SimReplica,
            inject_fault,
        )
        w.run()
        digests |= {w.history[5]} if 5 in w.history else set()
    assert digests == {undisturbed(6, 5)}


def undisturbed(units: int, steps: int) -> int:
    """Return the final state of a plain run."""
    state = INITIAL
    for step in range(1, steps + 1):
        flags = [int(is_bad(state, step, u)) for u in range(units)]
        if not any(flags):
            state = mix(state, mix(expected_sum(state, step, units), 3))
    return state


class Forgetful(CustomLoopReplica):
    """A custom loop with an unregistered update counter, which a restart resets."""

    count = 0

    def hidden_state(self) -> int:
        self.count += 1
        return self.step + 1 - self.count


class ChecksCheckpoints(World):
    """Checks that no checkpoint contains the state of a `Forgetful` replica's wrong update."""

    def on_checkpoint(self, process: SimProcess, snapshot: Snapshot) -> None:
        if snapshot.state != self.history.get(snapshot.step, snapshot.state):
            self.fail(
                "saved", f"{process.name} checkpointed step {snapshot.step} with a different state than its peers'"
            )
        super().on_checkpoint(process, snapshot)


@pytest.mark.full
@pytest.mark.parametrize("replica_type", [CustomLoopReplica, Forgetful])
def test_unregistered_state_does_not_corrupt_the_run(replica_type: type[SimReplica]) -> None:
    """Holds while one group that has seen the entire run is alive. A diverged group is rejected and never leads."""
    deaths = {**DEATHS, "groups": 3, "max_faults": 2, "allow_exits": True, "save_every": 1, "steps": 12}
    seen: Counter[str] = Counter()
    for seed in range(60):
        result = simulate(seed, replica_type=replica_type, world=ChecksCheckpoints, **deaths)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen.update(result.event_counts)
    assert seen["heal"] > 20 and (seen["refused"] > 5) == (replica_type is Forgetful)


# --- Terms of a float sum --------------------------------------------------------------------------

TERMS: dict[str, Any] = {"exact": False, "units": 12, "shares": 6, "per_term": 2, "other_shares": None, "recheck": 0.0}
"""Three terms of two shares of two microbatches."""
TERMS |= {"groups": 3, "min_groups": 1, "speed": (1.0,) * 3, "unit_s": 0.05, "first_s": 0.0, "steps": 4, "heal_s": 0.05}


def adds_by_group(terms: tuple[SimTerm, ...]) -> SimTerm:
    return reduce(SimTerm.__add__, terms)


def adds_own_terms(self: SimAccumulator) -> None:
    """Add all of a group's terms, and not only the step's first ones."""
    self.terms, self.running = [adds_by_group((*self.all_terms,))] if self.all_terms else [], []


def splits_terms(units: int, held: Any, paces: Any, validation_units: int, term_size: int) -> Any:
    return assign_units(units, held, paces, validation_units)


def rechecks_any(active: list[MemberInfo], *args: Any, inner: Any = quorum._rechecks) -> Any:
    return inner([replace(m, share_size=1) for m in active], *args)


def compares_all_lineages(member: MemberInfo) -> Any:
    return member.window.items()


TERM_BUGS: dict[str, tuple[str, dict[str, Any], Any, str, Any]] = {
    "terms are added in the order of their groups": ("order", {}, all_reduce, "add_terms", adds_by_group),
    "a group adds up all its terms": ("order", {}, SimAccumulator, "end_term", adds_own_terms),
    "a term is split": ("term", {}, quorum, "assign_units", splits_terms),
    "a share's later microbatch is rechecked": ("recheck", {"recheck": 0.3}, quorum, "_rechecks", rechecks_any),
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
    monkeypatch.setattr(*patch)
    found = first_violation(range(20), **{**TERMS, **changes})
    assert found and found.violation and found.violation.kind == kind, found
    monkeypatch.undo()
    assert simulate(found.seed, **{**TERMS, **changes}).violation is None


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


def test_runs_with_terms_end_bitwise_identical_after_kills_in_every_phase() -> None:
    def run(seed: int, **changes: Any) -> World:
        rng = random.Random(seed)
        scenario = replace(draw(rng, exact=False), **{**TERMS, **WORLDS["calm"], **changes})
        (world := World(scenario, rng, DiesInTheExchange, inject_fault)).run()
        return world

    worlds = [run(seed, save_every=1, chunks=2, groups=2 + seed % 2) for seed in range(30)]
    assert {w.history[4] for w in worlds} == {run(0, groups=1).history[4]} != {run(0, groups=1, shares=2).history[4]}
    assert len({event for w in worlds for event in w.event_counts if event.startswith("killed")}) == 4 * 2


@pytest.mark.parametrize(("shares", "other_shares"), [(6, 2), (6, 0), (0, 6)])
def test_a_group_that_starts_with_other_shares_adopts_the_runs(shares: int, other_shares: int) -> None:
    options = {**TERMS, **DEATHS, "units": 12, "shares": shares, "other_shares": other_shares, "max_faults": 1}
    for seed in range(5):
        result = simulate(seed, **options)
        assert result.violation is None and result.event_counts["heal"] and not result.event_counts["undo"], result


class LosesAGroup(World):
    """Kills a group that has a term, and counts the commits for which a group has computed two."""

    def run(self) -> None:
        self.after(30.0, lambda: crash(self, next(p for p in self.alive if p.protocol.plan.assignment[p.name])))
        super().run()

    def committing(self, process: SimProcess, action: effects.ApplyUpdate, total: int, skipped: bool) -> None:
        self.event_counts["two terms"] += max(map(len, action.assignment.values())) > 4
        super().committing(process, action, total, skipped)


@pytest.mark.full
def test_with_a_spare_no_group_computes_two_terms_through_a_kill_and_a_restart() -> None:
    options = {**TERMS, **WORLDS["calm"], "groups": 9, "speed": (1.0,) * 9, "units": 32, "shares": 16, "min_groups": 8}
    options |= {"unit_s": 1.0, "heal_s": 10.0, "steps": 16, "validation_units": 0, "save_every": 0}
    for seed in range(3):
        result = simulate(seed, world=LosesAGroup, **options)
        assert result.violation is None and result.event_counts["heal"] and not result.event_counts["two terms"]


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
        result = yield from super().collect(replace(part, bits=0) if isinstance(part, RoundReport) else part, timeout_s)
        return [part] if isinstance(result, Failed) and isinstance(part, Delta) else result


class KeepsMean(SemiSyncReplica):
    """Reuses an all-reduce's result in the next attempt, whatever that attempt synchronizes."""

    old: Any = None

    def means(self) -> SimCoroutine:
        new = yield from super().means()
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
        before = getattr(self, "tokens", None)
        super().install(snapshot)
        self.tokens = before or self.tokens


class CountsRetriesTwice(SemiSyncReplica):
    """Adds back the tokens of a failed all-reduce, although they were never subtracted."""

    def retry(self, failed: Failed) -> Failed:
        fragment = self.step % len(self.tokens)
        self.tokens[fragment] += self.sent.tokens
        return super().retry(failed)


def forget_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a bug that loses the units leased to a dead group."""
    commit = WorkLedger.commit
    monkeypatch.setattr(WorkLedger, "commit", lambda self, places: replace(commit(self, places), returned=()))


ROUND_BUGS = {
    "a failed reduction is committed": ("attempt", Bug(50, options={"replica_type": CommitsAnyMean})),
    "an old mean serves the next attempt": ("mean", Bug(50, "forks", {"replica_type": KeepsMean, "unit_s": 0.1})),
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


@pytest.mark.variations
@pytest.mark.parametrize(("world", "seeds"), [("everyday", 100), ("forks", 60), ("lighthouse", 30), ("twins", 20)])
def test_semi_sync_keeps_its_invariants(world: str, seeds: int) -> None:
    """Despite any failures, a lineage has equal outer weights and uses each unit once, and the run finishes."""
    found = first_violation(range(seeds), replica_type=SemiSyncReplica, **WORLDS[world])
    assert found is None, f"seed {found.seed}: {found.violation}"


@pytest.mark.full
def test_groups_that_try_a_log_before_a_snapshot_keep_the_invariants() -> None:
    found = first_violation(range(40), replica_type=BucketReplica)
    assert found is None, f"seed {found.seed}: {found.violation}"


@pytest.mark.full
def test_one_of_two_lineages_at_the_same_round_survives_with_each_unit_once() -> None:
    """A group commits while partitioned, and returns after the others have redone that round."""
    rough = {**WORLDS["forks"], "max_faults": 20, "faults_end_s": 120.0, "fault_p": 0.0}
    for seed in range(400):
        result = simulate(seed, replica_type=SemiSyncReplica, **rough)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        if result.event_counts["heal same step"]:
            return
    raise AssertionError("it never happened")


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


@pytest.mark.full
def test_a_round_run_by_two_separate_pairs_counts_once() -> None:
    """Equal weights and samples give equal results, but each pair has its own unsent progress."""
    leases = WorkLedger(total=16, step_units=1, groups=2, round_steps=4, closing=1)
    settings = {"groups": 2, "min_groups": 1, "speed": (1.0, 1.0), "unit_s": 1.5, "steps": 8, "delay_steps": 0}
    for seed in range(20):
        options = {**WORLDS["calm"], **settings, "sync_s": math.inf, "leases": leases, "fragments": 2}
        result = simulate(seed, replica_type=SemiSyncReplica, world=TwoPairs, **options)
        assert result.violation is None, f"seed {seed}: {result.violation}"


@pytest.mark.full
@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 500), marks=pytest.mark.full)], ids=len)
@pytest.mark.parametrize("replica_type", [SemiSyncReplica, BucketReplica])
def test_a_group_with_an_outlier_heals(seeds: range, replica_type: type[SimReplica]) -> None:
    found = first_violation(seeds, replica_type=replica_type, outlier_percent=15)
    assert found is None, f"seed {found.seed}: {found.violation}"


class HidesItsOutlier(StepStateMachine):
    """Doesn't ask for a peer's state after its update was excluded."""

    def begin(self) -> Action:
        self.needs_snapshot = False
        return super().begin()


def test_training_on_after_an_outlier_is_caught() -> None:
    found = first_violation(range(20), replica_type=SemiSyncReplica, protocol=HidesItsOutlier, outlier_percent=15)
    assert found and found.violation and found.violation.kind == "outlier"


@pytest.mark.full
def test_undisturbed_rounds_learn_all_of_the_data_in_every_fragment() -> None:
    for seed in range(40):
        rng = random.Random(seed)
        settings = {**WORLDS["calm"], "speed": (1.0,) * 4}
        w = World(replace(SemiSyncReplica.draw(rng), **settings), rng, SemiSyncReplica, inject_fault)
        w.run()
        leases = w.scenario.leases
        assert leases
        for process in w.processes:
            assert isinstance(process, SemiSyncReplica)
            assert {*process.history.learned, process.history.committed} == {frozenset(range(leases.total))}
        assert w.event_counts["unit"] == leases.total, "something was computed again"


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(0, 12_000, 1000))
def test_semi_sync_keeps_its_invariants_over_many_seeds(first: int) -> None:
    for i, world in enumerate(WORLDS):
        seeds = range(first + 150 * i, first + 150 * (i + 1))
        found = first_violation(seeds, replica_type=SemiSyncReplica, **WORLDS[world])
        assert found is None, f"{world}, seed {found.seed}: {found.violation}"


MODES = pytest.mark.parametrize(
    "mode", [{}, {"exact": False, "shares": 3, "per_term": 1, "other_shares": None}], ids=["exact", "terms"]
)


@pytest.mark.full
@MODES
def test_a_faulty_machine_corrupts_nothing_when_every_unit_is_rechecked(mode: dict[str, Any]) -> None:
    """Despite other faults, no commit has a corrupt sum, and the run finishes without the faulty machine."""
    options: dict[str, Any] = {"groups": 4, "min_groups": 2, "units": 6, "speed": (1.0,) * 4}
    options |= {"recheck": 1.0, "faulty_group": 1, "corruption_p": 0.2}
    seen = Counter[str]()
    for seed in range(100):
        result = simulate(seed, **options, **mode)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen.update(result.event_counts)
    assert seen["wrong"] > 100


INTERMITTENT: dict[str, Any] = {"groups": 3, "min_groups": 2, "units": 6, "speed": (1.0,) * 3, "steps": 12}
INTERMITTENT |= {"recheck": 0.5, "faulty_group": 1, "corruption_p": 0.1, "unit_s": 0.1, "shared_run_dir": True}


@pytest.mark.full
@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 600), marks=pytest.mark.full)], ids=len)
@pytest.mark.parametrize(("budget_s", "ending"), [(math.inf, "ends cleared"), (0.5, "ends suspect")])
@MODES
def test_an_intermittent_fault_is_rolled_back_or_reported(
    seeds: range, budget_s: float, ending: str, mode: dict[str, Any]
) -> None:
    """Despite other faults, no corrupt step of a machine that was found goes unreported, or stays if time allows."""
    options = {**INTERMITTENT, **mode, **({"units": 9, "corruption_p": 0.15} if mode else {})}
    seen = Counter[str]()
    for seed in seeds:
        result = simulate(seed, max_rollback_s=budget_s, **options)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen[ending] += bool(result.event_counts["corrupt commit"] and result.event_counts[ending])
    assert seen[ending] > len(seeds) / 10


@pytest.mark.full
def test_an_intermittent_fault_is_handled_if_few_groups_send_details(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.replication.protocol.state_machine.MAX_DETAILED", 1)
    assert first_violation(range(60), max_rollback_s=0.5, **INTERMITTENT) is None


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


@pytest.mark.variations
@pytest.mark.parametrize("groups", [2, 3])
@MODES
def test_a_flipped_bit_is_rolled_back_before_it_is_checkpointed(groups: int, mode: dict[str, Any]) -> None:
    calm: dict[str, Any] = {"groups": groups, "min_groups": groups, "speed": (1.0,) * groups, **WORLDS["calm"]}
    calm |= {
        "steps": 8,
        "save_every": 3,
        "allow_exits": True,
        "pause_s": 60.0,
        **mode,
        **({"units": 6} if mode else {}),
    }
    for seed in range(24):
        result = simulate(seed, flip=(seed % groups, 1 + seed % 8), **calm)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        assert result.event_counts["undo"] == groups and not result.refused, "every group rolls back, once"
    planted = simulate(0, flip=(0, 4), replica_type=HashesTheLineageOnly, **calm)
    assert planted.violation and planted.violation.kind == "corrupt"
