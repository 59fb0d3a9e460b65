"""No leader and no checkpoint lacks a value that only the main process has, whichever groups fail."""

from collections import Counter

import pytest
from cases import by_check
from sim.main_process import MainProcessReplica
from sim.runner import Result, simulate

from outlast.core.replication.protocol import quorum


def run(num_seeds: int) -> list[Result]:
    return [simulate(seed, replica_type=MainProcessReplica) for seed in range(num_seeds)]


def test_the_main_process_survives_any_faults() -> None:
    results = run(by_check(25, release=300, full=3000))
    assert not [result for result in results if result.violation]
    counts = sum((result.event_counts for result in results), Counter[str]())
    assert counts["handover"] > counts["undo"] > 0  # some have returned to a checkpoint of the current step


def test_the_simulator_catches_a_successor_that_lacks_the_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "check_successor", lambda *_: None)
    assert "main" in {result.violation.kind for result in run(10) if result.violation}
