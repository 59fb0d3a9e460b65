"""A group without peers begins most of its steps without the lighthouse, and still admits a joiner."""

import math
from typing import Any

import pytest
from cases import by_check
from sim.custom_loop import CustomLoopReplica
from sim.replica import SimReplica
from sim.runner import simulate
from sim.world import World

from outlast.core.replication.protocol import replica
from tests.unit.sim.test_simulator import WORLDS

SHORT_STEPS: dict[str, Any] = {
    "min_groups": 1,
    "num_microbatches": 2,
    "num_validation_microbatches": 0,
    "microbatch_s": 0.01,
    "save_s": 0.01,
}
CALM: dict[str, Any] = {**SHORT_STEPS, **WORLDS["calm"], "speed": (1.0, 1.0), "steps": 60, "heal_s": 0.05}


class AnotherGroupJoins(World):
    """Starts a second process after the third step, and counts the steps that it commits."""

    def has_committed(self, process: Any, action: Any) -> None:
        super().has_committed(process, action)
        self.event_counts["joiner's commit"] += process.uid == 1
        if (process.uid, process.step) == (0, 3):
            self.launch_after(0.0, 0)


def test_a_lone_group_rarely_asks_the_lighthouse() -> None:
    result = simulate(0, groups=1, **CALM)
    assert result.violation is None
    assert 45 < result.event_counts["local quorum"] < 58


def test_short_steps_rarely_read_the_end_marker() -> None:
    """A lone group polls twice in each of its 60 steps."""
    assert 100 < simulate(0, groups=1, **CALM).event_counts["end marker not read"] < 118


def test_groups_with_peers_always_ask() -> None:
    result = simulate(0, groups=2, **CALM | {"steps": 8})
    assert result.violation is None and not result.event_counts["local quorum"]


def test_a_lone_group_admits_a_joiner() -> None:
    result = simulate(0, world=AnotherGroupJoins, groups=1, keep_updates=100, **CALM | {"steps": 80})
    assert result.violation is None
    assert result.event_counts["local quorum"] and result.event_counts["joiner's commit"]


def test_the_simulator_catches_a_group_that_stops_asking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "LONE_QUORUM_S", math.inf)
    violation = simulate(0, groups=1, **CALM).violation
    assert violation and violation.kind == "joiner"


@pytest.mark.parametrize("replica_type", [SimReplica, CustomLoopReplica])
def test_local_quorums_keep_the_invariants_under_faults(replica_type: type[SimReplica]) -> None:
    seeds = range(by_check(3, release=100, full=1000))
    results = [simulate(seed, replica_type=replica_type, groups=2, steps=30, **SHORT_STEPS) for seed in seeds]
    assert not [result for result in results if result.violation]
    assert any(result.event_counts["local quorum"] for result in results)
