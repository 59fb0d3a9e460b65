"""Steps that begin with items keep the protocol's invariants under seeded faults, and planted bugs are detected."""

import random
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
from cases import in_release
from sim.all_reduce import SimAllReduce
from sim.faults import crash, inject_fault
from sim.items import ItemReplica
from sim.model import Snapshot, StepCounters
from sim.runner import first_violation, simulate
from sim.world import World

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.state_machine import Action, StepStateMachine
from tests.unit.sim.test_simulator import EVEN, NO_SHARES, WORLDS

UNREPRODUCIBLE: dict[str, Any] = {"replica_type": ItemReplica, "exact": False, "is_reproducible": False}
FORKS: dict[str, Any] = {**WORLDS["forks"], **UNREPRODUCIBLE, "microbatch_s": 0.1, "first_s": 0.0}
"""Groups often disagree on the host, and so on the results."""
FORKS |= {"chunks": 3, "classic_groups": frozenset(), "late_change_p": 0.0, "overflow_p": 0.0, "unfolded_p": 0.0}
NO_OVERLAP = {"classic_groups": frozenset(range(4))}


class SealIgnoresItems(StepStateMachine):
    """Its seal identifies only the attempt."""

    @property
    def seal(self) -> int:
        return StepStateMachine(self.rules, key=self.key).seal


class OpensWithoutSeal(SimAllReduce):
    """Sends chunks during the backward pass, and compares the seals only when it closes."""

    def is_sealed(self, counters: StepCounters) -> bool:
        return not counters.is_complete or super().is_sealed(counters)


class KeepsResults(ItemReplica):
    """Keeps a step's results when a peer's state replaces its own."""

    def install(self, snapshot: Snapshot) -> None:
        results = self.results
        super().install(snapshot)
        self.results = results


BUGS: dict[str, tuple[str, dict[str, Any], type[SimAllReduce]]] = {
    "the seal ignores the results": ("sum", {"protocol": SealIgnoresItems, **NO_OVERLAP}, SimAllReduce),
    "early chunks mix two sets of results": ("chunk", {}, OpensWithoutSeal),
    "results survive a heal": ("items", {"replica_type": KeepsResults}, SimAllReduce),
}
"""Name -> the invariant that it violates, the arguments of `simulate` that plant it, and the all-reduce."""
MAX_SEEDS = 30


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_violates_the_expected_invariant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, options, all_reduce = BUGS[name]
    monkeypatch.setattr("sim.replica.SimAllReduce", all_reduce)
    found = first_violation(range(MAX_SEEDS), **{**FORKS, "exact": True, "mixed_hardware": False, **options})
    assert found and found.violation and found.violation.kind == kind, found


@pytest.mark.parametrize("exact", [pytest.param(True, id="exact"), *in_release(pytest.param(False, id="float"))])
def test_a_step_is_committed_with_one_set_of_results_of_its_weights(exact: bool) -> None:
    seen = Counter[str]()
    for seed in range(MAX_SEEDS):
        result = simulate(seed, **{**FORKS, "exact": exact})
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen.update(result.event_counts)
    rare = "final on some groups" if exact else "heal same step"
    assert all(seen[event] for event in ("item host failed", "refused", "replay", rare)), seen


def test_reproducible_runs_end_as_without_faults() -> None:
    def final_state(seed: int, **changes: Any) -> int | None:
        rng = random.Random(seed)
        scenario = replace(ItemReplica.draw(rng, exact=True), num_microbatches=6, items=5, steps=4, **changes)
        (world := World(scenario, rng, ItemReplica, inject_fault)).run()
        return world.history.get(4)

    alone = final_state(0, groups=1, min_groups=1, **WORLDS["calm"])
    assert {final_state(seed, **WORLDS["losses"]) for seed in range(12)} - {None} == {alone}


class HostIsKilled(World):
    """Kills the group that hosts the queues, once."""

    def run(self) -> None:
        self.after(3.0, lambda: crash(self, min(self.alive, key=lambda process: process.name)))
        super().run()


class FirstNameHosts(StepStateMachine):
    """Lets a group that has just healed host the items that its peers have finished."""

    def on_quorum(self, quorum: effects.QuorumResult) -> Action:
        action = super().on_quorum(quorum)
        self.peers = dict(sorted(self.peers.items()))
        return action


def test_a_kill_costs_only_the_unfinished_items() -> None:
    """The group also rejoins without computing items that its peers have finished, which would change the results."""
    options = {**WORLDS["calm"], **EVEN, **UNREPRODUCIBLE, "items": 12, "steps": 10, "world": HostIsKilled}
    options |= NO_SHARES

    def wasted_items(seed: int, **changes: Any) -> int:
        result = simulate(seed, **options, **changes)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        return result.event_counts["item"] - 12 * 10

    assert max(map(wasted_items, range(4))) <= 3, "one per group, whose result hadn't been passed on"
    assert any(wasted_items(seed, protocol=FirstNameHosts) >= 12 for seed in range(4))
