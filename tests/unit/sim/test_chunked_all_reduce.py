"""The chunked, overlapped all-reduce keeps its invariants, and the simulator detects the omission of each rule."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import pytest
from cases import by_check
from sim import all_reduce
from sim.all_reduce import SimAllReduce
from sim.faults import crash
from sim.microbatches import MicrobatchRunner
from sim.model import PartialSum, SimAccumulator, StepCounters
from sim.process import ProcessExit, SimCoroutine, SimProcess
from sim.replica import SimReplica
from sim.runner import first_violation, simulate
from sim.world import World

from outlast.core.gradients.exact.chunk_plan import ChunkPlan
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.protocol.state_machine import StepStateMachine


class FailsWhileInvalid(SimReplica):
    """Often dies or loses its connection before it can report that a gradient changed after it was folded."""

    def collect(self, part: Any, timeout_s: float, risk: float = 1.0) -> SimCoroutine:
        if self.sums.is_invalid and self.world.unlucky(0.7):
            if self.world.unlucky(0.5):
                raise ProcessExit("killed", restart=True)
            return Failed("connection reset")
        return (yield from super().collect(part, timeout_s, risk))


class SpareMissesTheLastChunk(SimReplica):
    """Loses the last chunk of each step's first all-reduce while it has no microbatches."""

    def collect(self, part: Any, timeout_s: float, risk: float = 1.0) -> SimCoroutine:
        result = yield from super().collect(part, timeout_s, risk)
        is_last = isinstance(part, PartialSum) and 0 < len(self.sums.final) == self.sums.num_chunks - 1
        return Failed("connection reset") if is_last and not (self.sums.held or self.protocol.failures) else result


class BreaksAfterAChunk(World):
    """Makes the faulty machine corrupt every gradient, from the first failure that leaves a chunk final."""

    def on_event(self, process: SimProcess, kind: str, fields: Mapping[str, object]) -> None:
        super().on_event(process, kind, fields)
        if (
            kind == "retry"
            and isinstance(process, SimReplica)
            and process.sums.final
            and not self.scenario.corruption_p
        ):
            self.scenario = replace(self.scenario, corruption_p=1.0)
            self.after(0.0, crash, self, next(p for p in self.alive if p.group != self.scenario.faulty_group))


BASE = {
    "groups": 3,
    "min_groups": 1,
    "num_microbatches": 4,
    "steps": 5,
    "speed": (1.0,) * 3,
    "microbatch_s": 0.1,
    "chunks": 3,
}
BASE |= {"classic_groups": frozenset(), "late_change_p": 0.0, "overflow_p": 0.0, "unfolded_p": 0.0}
BASE |= {"first_s": 0.0, "heal_s": 0.05, "save_every": 0, "loss_p": 0.0, "microbatch_p": 0.0, "faults_end_s": 30.0}
BASE |= {"transport_p": 0.2, "fault_p": 0.02, "max_faults": 8, "faults": {"crash": 1.0}}
SPARE = {
    **BASE,
    "groups": 4,
    "speed": (1.0,) * 4,
    "num_microbatches": 3,
    "num_validation_microbatches": 0,
    "fault_p": 0.0,
    "transport_p": 0.0,
}
FAULTY = {**BASE, "groups": 4, "speed": (1.0,) * 4, "min_groups": 2, "recheck": 1.0, "faulty_group": 1, "steps": 3}

CHANGES = {
    **BASE,
    "num_microbatches": 3,
    "steps": 3,
    "late_change_p": 0.3,
    "transport_p": 0.05,
    "replica_type": FailsWhileInvalid,
}

WORLDS: Mapping[str, Mapping[str, Any]] = {
    "kills": {**BASE, "transport_p": 0.1},
    "late changes": {**CHANGES, "unfolded_p": 0.3},
    "mixed": {**CHANGES, "classic_groups": frozenset({0})},
    "overflows": {**BASE, "overflow_p": 0.3, "transport_p": 0.1, "fault_p": 0.05},
    "stale spare": {**SPARE, "overflow_p": 0.3, "replica_type": SpareMissesTheLastChunk},
    "faulty": {**FAULTY, "corruption_p": 0.2},
    "quarantines": {**FAULTY, "min_groups": 3, "transport_p": 0.1, "fault_p": 0.0, "world": BreaksAfterAChunk},
    "faulty changes": {**FAULTY, "corruption_p": 0.2, "late_change_p": 0.3},
    "faulty overflows": {**FAULTY, "corruption_p": 0.2, "overflow_p": 0.5, "transport_p": 0.0},
}

REACHED = {
    "kills": ("overlap", "final on some groups", "final on all groups", "failure during recovery"),
    "late changes": (
        "recompute: invalid",
        "recompute: unfolded",
        "recompute: before opening",
        "straight to the closing",
    ),
    "mixed": ("recompute: unfolded",),
    "overflows": ("recompute: range", "straight to the closing"),
    "stale spare": ("recompute: basis",),
    "faulty": ("wrong", "final on some groups"),
    "quarantines": ("recompute: quarantine",),
    "faulty changes": ("wrong", "recompute: before opening"),
    "faulty overflows": ("wrong", "recompute: range"),
}
"""World -> the rare events that its runs must include."""
MAX_SEEDS = 150


@dataclass(frozen=True)
class Bug:
    """A planted bug: `patch` replaces `owner.name`, and receives the original as its first argument.

    It must violate an invariant named in `kinds` in one of the first `MAX_SEEDS` runs of `world`.
    """

    world: str
    kinds: str
    owner: Any
    name: str
    patch: Callable[..., Any]


def plan_without(**fields: Any) -> Callable[..., ChunkPlan]:
    """Return a patch of `plan_chunks` that overrides fields of each report."""
    return lambda inner, reports, basis: inner([replace(report, **fields) for report in reports], basis)


def final_despite_failure(inner: Any, self: SimAllReduce, chunk: int, *args: Any) -> Any:
    mean = yield from inner(self, chunk, *args)
    if isinstance(mean, Failed):
        self.replica.sums.final.add(chunk)
    return mean


def keeps_finals(inner: Any, self: SimReplica, effect: Any) -> Any:
    before = self.sums
    result = yield from inner(self, effect)
    for chunk in before.final:
        self.sums.store_final(chunk, before.chunks[chunk])
    return result


def never_closes(inner: Any, self: SimAllReduce, opened: all_reduce.Reduced) -> Any:
    return opened
    yield


def trusts_invalid_counters(inner: Any, self: SimAllReduce, counters: StepCounters, *means: Any) -> Any:
    return all_reduce.Reduced(counters) if any(counters.flags) else (yield from inner(self, counters, *means))


def classic_is_silent(inner: Any, self: MicrobatchRunner, microbatch: int, folds: bool) -> None:
    inner(self, microbatch, folds)
    self.replica.sums.has_unfolded &= self.is_in_place


BUGS = {
    "adds to a final chunk": Bug("kills", "chunk", SimAccumulator, "is_open", lambda *_: True),
    "sums a final chunk": Bug("kills", "chunk", all_reduce, "plan_chunks", plan_without(final=frozenset())),
    "a failed chunk is final": Bug("kills", "chunk", SimAllReduce, "exchange_chunk", final_despite_failure),
    "finals survive a commit": Bug("kills", "chunk", SimReplica, "update", keeps_finals),
    "finals survive a heal": Bug("kills", "chunk", SimReplica, "heal", keeps_finals),
    "discards finals needlessly": Bug("kills", "kept", all_reduce, "plan_chunks", plan_without(has_unfolded=True)),
    "overlaps with rechecks": Bug(
        "faulty",
        "chunk",
        StepStateMachine,
        "_compute",
        lambda inner, self: replace(inner(self), overlaps=self.plan.exchange),
    ),
    "sends chunks before the seal check": Bug("faulty", "chunk", SimAllReduce, "is_sealed", lambda *_: True),
    "ignores has_unfolded": Bug("late changes", "sum", all_reduce, "plan_chunks", plan_without(has_unfolded=False)),
    "ignores is_speculative": Bug("late changes", "sum", all_reduce, "plan_chunks", plan_without(is_speculative=False)),
    "a classic group isn't unfolded": Bug("mixed", "sum", MicrobatchRunner, "end_backward", classic_is_silent),
    "ignores is_invalid": Bug(
        "late changes",
        "sum skip range",
        SimAccumulator,
        "report",
        lambda inner, self: replace(inner(self), is_invalid=False),
    ),
    "trusts an invalid group's counters": Bug(
        "late changes", "skip range", SimAllReduce, "conclude", trusts_invalid_counters
    ),
    "ignores the basis": Bug(
        "stale spare",
        "sum",
        all_reduce,
        "plan_chunks",
        lambda inner, reports, basis: inner(
            [replace(report, basis=report.basis and basis) for report in reports], basis
        ),
    ),
    "ignores a quarantine": Bug("quarantines", "quarantine", MicrobatchRunner, "notice_quarantine", lambda *_: None),
    "skips the closing": Bug("late changes", "sum skip range", SimAllReduce, "close", never_closes),
}


def plant(bug: Bug, monkeypatch: pytest.MonkeyPatch) -> None:
    inner = getattr(bug.owner, bug.name)
    monkeypatch.setattr(bug.owner, bug.name, lambda *args, **options: bug.patch(inner, *args, **options))


@pytest.mark.parametrize("name", by_check(["adds to a final chunk"], release=BUGS))
def test_a_planted_bug_violates_the_expected_invariant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    plant(bug, monkeypatch)
    found = first_violation(range(MAX_SEEDS), **WORLDS[bug.world])
    assert found and found.violation and found.violation.kind in bug.kinds.split(), found
    monkeypatch.undo()
    assert simulate(found.seed, **WORLDS[bug.world]).violation is None


@pytest.mark.parametrize("world", by_check(["kills"], release=WORLDS))
def test_the_invariants_hold_in_the_rare_states(world: str) -> None:
    seen = Counter[str]()
    for seed in range(MAX_SEEDS):
        result = simulate(seed, **WORLDS[world])
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen.update(result.event_counts)
        if all(seen[event] for event in REACHED[world]):
            return
    pytest.fail(f"this world never reached {[event for event in REACHED[world] if not seen[event]]}")


def test_a_chunk_waits_for_a_peers_long_backward_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    options = {**BASE, "microbatch_s": 60.0, "speed": (1.0, 1.0, 2.0), "transport_p": 0.0, "fault_p": 0.0, "steps": 1}
    options |= {"num_microbatches": 3, "num_validation_microbatches": 0, "min_groups": 3}
    assert not simulate(0, **options).event_counts["retry"]
    monkeypatch.setattr(SimAllReduce, "chunk_timeout_s", lambda self, counters: self.world.times.exchange)
    assert simulate(0, **options).event_counts["retry"]
