"""Steps that begin with items keep the protocol's invariants under seeded faults."""

import pytest
from cases import by_check, in_full
from sim.items import ItemReplica
from sim.runner import first_violation

from tests.unit.sim.test_simulator import WORLDS


@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", by_check([0], full=range(0, 4000, 1000)))
@pytest.mark.parametrize("exact", [pytest.param(True, id="exact"), *in_full(pytest.param(False, id="float"))])
def test_items_keep_the_invariants_over_many_seeds(first: int, exact: bool) -> None:
    for i, world in enumerate(WORLDS):
        seeds = range(first + 80 * i, first + 80 * (i + 1))[: by_check(10, full=80)]
        found = first_violation(seeds, exact=exact, replica_type=ItemReplica, **WORLDS[world])
        assert found is None, f"{world}, seed {found.seed}: {found.violation}"
