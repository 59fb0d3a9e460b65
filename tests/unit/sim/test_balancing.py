"""Steps that are balanced by size keep the protocol's invariants under faults."""

from collections import Counter

import pytest
from cases import by_check
from sim.replica import SimReplica
from sim.runner import first_violation, simulate

from outlast.core.replication.protocol.effects import Failed

UNEVEN = {"size_sigma": 0.7, "num_microbatches": 12, "groups": 3, "min_groups": 1, "speed": (1.0, 1.0, 1.3), "steps": 8}
SHARES = {"shares": 3, "other_shares": None, "per_term": 1, "piece_s": 0.0}


@pytest.mark.parametrize("exact", [True, False])
def test_balanced_steps_survive_kills(exact):
    seeds, faults = range(by_check(12, full=1000)), {"faults": {"crash": 1.0}, "fault_p": 0.01, "transport_p": 0.03}
    results = [simulate(seed, exact, **UNEVEN, **faults, **({} if exact else SHARES)) for seed in seeds]
    assert [(result.seed, result.violation) for result in results if result.violation] == []
    counts = sum((Counter(result.event_counts) for result in results), Counter())
    assert counts["balanced"] and counts["balanced attempt failed"] and counts["summaries failed"]


class TrustsItsOwnSizes(SimReplica):
    """Plans with another size for its own batches than it has told its peers."""

    def exchange_summaries(self, effect):
        sizes = yield from super().exchange_summaries(effect)
        if isinstance(sizes, Failed):
            return sizes
        return tuple(size * (1 + (microbatch in effect.microbatches)) for microbatch, size in enumerate(sizes))


def test_the_simulator_detects_groups_that_balance_differently():
    result = first_violation(range(20), replica_type=TrustsItsOwnSizes, **UNEVEN)
    assert result and "expected once each" in str(result.violation)
