"""The step protocol keeps its invariants over many seeds, and in scenarios that random faults rarely produce."""

import math
import random
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
from cases import by_check, in_full
from sim.custom_loop import CustomLoopReplica
from sim.faults import crash, cut, inject_fault
from sim.model import Snapshot
from sim.process import SimProcess
from sim.replica import SimReplica
from sim.runner import first_violation, simulate
from sim.semisync import BucketReplica, SemiSyncReplica
from sim.world import World

from outlast.core.replication.protocol import effects
from tests.unit.sim.test_simulator import DEATHS, INTERMITTENT, MODES, TERMS, WORLDS

# --- The healthy protocol --------------------------------------------------------------------------


@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", by_check([0], full=range(0, 12_000, 1000)))
@pytest.mark.parametrize("exact", [pytest.param(True, id="exact"), *in_full(pytest.param(False, id="float"))])
def test_the_protocol_keeps_its_invariants_over_many_seeds(first: int, exact: bool) -> None:
    for i, world in enumerate(WORLDS):
        seeds = range(first + 150 * i, first + 150 * (i + 1))[: by_check(20, full=150)]
        found = first_violation(seeds, exact=exact, **WORLDS[world])
        assert found is None, f"{world}, seed {found.seed}: {found.violation}"


class TwoAreCutOff(World):
    """Permanently partitions two groups from each other. Both still reach the third and the lighthouse."""

    def run(self) -> None:
        self.after(3.0, self.cut_two)
        super().run()

    def cut_two(self) -> None:
        a, b = self.alive[:2]
        cut(self, a, b, 1e6)


def test_two_that_cant_reach_each_other_dont_stop_the_run() -> None:
    settings = {
        "groups": 3,
        "min_groups": 1,
        "num_microbatches": 6,
        "steps": 100,
        "speed": (1.0,) * 3,
        "microbatch_s": 0.1,
    }
    for seed in range(10):
        result = simulate(seed, world=TwoAreCutOff, **settings, **WORLDS["calm"])
        assert result.violation is None and result.seconds < 120.0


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


@pytest.mark.parametrize("replica_type", [CustomLoopReplica, *in_full(Forgetful)])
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


class LosesAGroup(World):
    """Kills a group that has a term, and counts the commits for which a group has computed two."""

    def run(self) -> None:
        self.after(30.0, lambda: crash(self, next(p for p in self.alive if p.protocol.plan.assignment[p.name])))
        super().run()

    def committing(self, process: SimProcess, action: effects.ApplyUpdate, total: int, skipped: bool) -> None:
        self.event_counts["two terms"] += max(map(len, action.assignment.values())) > 4
        super().committing(process, action, total, skipped)


def test_with_a_spare_no_group_computes_two_terms_through_a_kill_and_a_restart() -> None:
    options = {
        **TERMS,
        **WORLDS["calm"],
        "groups": 9,
        "speed": (1.0,) * 9,
        "num_microbatches": 32,
        "shares": 16,
        "min_groups": 8,
    }
    options |= {"microbatch_s": 1.0, "heal_s": 10.0, "steps": 16, "num_validation_microbatches": 0, "save_every": 0}
    for seed in range(3):
        result = simulate(seed, world=LosesAGroup, **options)
        assert result.violation is None and result.event_counts["heal"] and not result.event_counts["two terms"]


# --- Semi-synchronous training ---------------------------------------------------------------------


def test_groups_that_try_a_log_before_a_snapshot_keep_the_invariants() -> None:
    found = first_violation(range(40), replica_type=BucketReplica)
    assert found is None, f"seed {found.seed}: {found.violation}"


def test_one_of_two_lineages_at_the_same_round_survives_with_each_unit_once() -> None:
    """A group commits while partitioned, and returns after the others have redone that round."""
    rough = {**WORLDS["forks"], "max_faults": 20, "faults_end_s": 120.0, "fault_p": 0.0}
    for seed in range(400):
        result = simulate(seed, replica_type=SemiSyncReplica, **rough)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        if result.event_counts["heal same step"]:
            return
    raise AssertionError("it never happened")


@pytest.mark.parametrize("seeds", [range(15), *in_full(range(15, 500))], ids=len)
@pytest.mark.parametrize("replica_type", [SemiSyncReplica, *in_full(BucketReplica)])
def test_a_group_with_an_outlier_heals(seeds: range, replica_type: type[SimReplica]) -> None:
    found = first_violation(seeds, replica_type=replica_type, outlier_percent=15)
    assert found is None, f"seed {found.seed}: {found.violation}"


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


@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", by_check([0], full=range(0, 12_000, 1000)))
def test_semi_sync_keeps_its_invariants_over_many_seeds(first: int) -> None:
    for i, world in enumerate(WORLDS):
        seeds = range(first + 150 * i, first + 150 * (i + 1))[: by_check(20, full=150)]
        found = first_violation(seeds, replica_type=SemiSyncReplica, **WORLDS[world])
        assert found is None, f"{world}, seed {found.seed}: {found.violation}"


@MODES
def test_a_faulty_machine_corrupts_nothing_when_every_unit_is_rechecked(mode: dict[str, Any]) -> None:
    """Despite other faults, no commit has a corrupt sum, and the run finishes without the faulty machine."""
    options: dict[str, Any] = {"groups": 4, "min_groups": 2, "num_microbatches": 6, "speed": (1.0,) * 4}
    options |= {"recheck": 1.0, "faulty_group": 1, "corruption_p": 0.2}
    seen = Counter[str]()
    for seed in range(100):
        result = simulate(seed, **options, **mode)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen.update(result.event_counts)
    assert seen["wrong"] > 100


@pytest.mark.parametrize("seeds", [range(25), *in_full(range(25, 600))], ids=len)
@pytest.mark.parametrize(("budget_s", "ending"), [(math.inf, "ends cleared"), *in_full((0.5, "ends suspect"))])
@MODES
def test_an_intermittent_fault_is_rolled_back_or_reported(
    seeds: range, budget_s: float, ending: str, mode: dict[str, Any]
) -> None:
    """Despite other faults, no corrupt step of a machine that was found goes unreported, or stays if time allows."""
    options = {**INTERMITTENT, **mode, **({"num_microbatches": 9, "corruption_p": 0.15} if mode else {})}
    seen = Counter[str]()
    for seed in seeds:
        result = simulate(seed, max_rollback_s=budget_s, **options)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen[ending] += bool(result.event_counts["corrupt commit"] and result.event_counts[ending])
    assert seen[ending] > len(seeds) / 10


def test_an_intermittent_fault_is_handled_if_few_groups_send_details(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.core.replication.protocol.state_machine.MAX_DETAILED", 1)
    assert first_violation(range(60), max_rollback_s=0.5, **INTERMITTENT) is None
