"""Under seeded faults, a divided evaluation gives the results of running its batches in order."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
from cases import by_check
from sim.evaluation import EvaluatingReplica
from sim.items import Key
from sim.runner import first_violation, simulate

from outlast.core.replication.protocol import evaluation
from outlast.core.replication.protocol.evaluation import BlockResult, EvaluationWindows
from tests.unit.sim.test_items import HostIsKilled
from tests.unit.sim.test_simulator import EVEN, NO_SHARES, WORLDS

CALM: dict[str, Any] = {**WORLDS["calm"], **EVEN, **NO_SHARES, "exact": True, "items": 24, "steps": 10}


@pytest.mark.parametrize("window_bytes", [evaluation.WINDOW_BYTES, 200])
def test_faults_change_no_result(window_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation, "WINDOW_BYTES", window_bytes)
    seen = Counter[str]()
    for seed in range(by_check(12, full=300)):
        result = simulate(seed, exact=bool(seed % 2), replica_type=EvaluatingReplica, **WORLDS["forks"])
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen.update(result.event_counts)
    assert all(seen[event] for event in ("item host failed", "obstacle", "replay")), seen


class Independent(EvaluatingReplica):
    obstacle_period = 0

    def evaluates_alone(self) -> bool:
        return False


def test_each_batch_is_computed_once_and_a_kill_costs_only_unfinished_blocks() -> None:
    def wasted_batches(seed: int, **changes: Any) -> int:
        result = simulate(seed, replica_type=Independent, **CALM, **changes)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        return result.event_counts["evaluated batch"] - 24 * 10

    assert wasted_batches(0) == 0
    assert 0 < max(wasted_batches(seed, world=HostIsKilled) for seed in range(4)) <= 8


class ReusesEarlierWindow(EvaluatingReplica):
    def window_key(self, name: str, blocks: Sequence[range]) -> Key:
        return self.step + 1, name, len(blocks)


class IgnoresCallSite(EvaluatingReplica):
    def window_key(self, name: str, blocks: Sequence[range]) -> Key:
        return super().window_key(name.split()[0], blocks)


class MergesPastObstacles(EvaluationWindows):
    def merge(self, results: Sequence[BlockResult]) -> BlockResult:
        return BlockResult([record for result in results for record in result.records], super().merge(results).obstacle)


class KeepsStaleResults(EvaluatingReplica):
    windows_type = MergesPastObstacles


@pytest.mark.parametrize("replica_type", [ReusesEarlierWindow, IgnoresCallSite, KeepsStaleResults])
def test_a_planted_bug_gives_wrong_results(replica_type: type[EvaluatingReplica]) -> None:
    found = first_violation(range(3), replica_type=replica_type, **CALM)
    assert found and found.violation and found.violation.kind == "evaluation", found
