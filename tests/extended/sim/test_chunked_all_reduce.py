"""The chunked, overlapped all-reduce keeps its invariants and the survivors' work under seeded faults."""

from collections import Counter

import pytest
from cases import by_check
from sim.replica import SimReplica
from sim.runner import first_violation, simulate

from outlast.core.replication.protocol.effects import Failed
from tests.unit.sim.test_chunked_all_reduce import BASE, MAX_SEEDS, WORLDS


@pytest.mark.parametrize("world", by_check(["mixed"], full=WORLDS))
def test_the_invariants_hold_over_many_seeds(world: str) -> None:
    for changes in (
        {},
        {"exact": False, "shares": WORLDS[world]["num_microbatches"], "per_term": 1, "other_shares": None},
    ):
        found = first_violation(range(by_check(40, full=MAX_SEEDS)), **{**WORLDS[world], **changes})
        assert found is None, f"seed {found.seed}: {found.violation}"


class ComputesOnce(SimReplica):
    """Reports a violation if it computes a microbatch for the second time."""

    computed = frozenset[tuple[int, int]]()

    def end_microbatch(self, microbatch: int) -> Failed | None:
        if (self.step, microbatch) in self.computed:
            self.world.fail("kept", f"{self.name} computes microbatch {microbatch} of step {self.step + 1} again")
        self.computed |= {(self.step, microbatch)}
        return super().end_microbatch(microbatch)


@pytest.mark.parametrize("unfolded_p", [0.0, 1.0], ids=["overlapped", "never folded"])
def test_survivors_keep_their_work_after_a_kill_between_chunks(unfolded_p: float) -> None:
    options = {**BASE, "transport_p": 0.0, "fault_p": 0.03, "max_faults": 2, "steps": 3, "unfolded_p": unfolded_p}
    seen = Counter[str]()
    for seed in range(30):
        result = simulate(seed, replica_type=ComputesOnce, **options)
        assert result.violation is None, f"seed {seed}: {result.violation}"
        seen.update(result.event_counts)
    assert seen["final on some groups"] + seen["final on all groups"]
