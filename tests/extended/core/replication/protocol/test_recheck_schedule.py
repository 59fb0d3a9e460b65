"""Rechecks verify every host regularly, and take about their configured fraction of the time."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.core.replication.protocol.recheck import GroupLoad, plan_rechecks
from tests.unit.core.replication.protocol.test_recheck_schedule import hosts, names, plan_steps


@given(st.integers(2, 64), st.integers(1, 256), st.sampled_from([0.005, 0.02, 0.1, 0.3, 0.9, 1.0]))
def test_rechecks_cost_their_fraction_and_cover_all_groups(groups: int, units: int, fraction: float) -> None:
    batch = min(groups, units)
    period = batch / (units * fraction)
    steps = math.ceil(3 * period) + 1
    assignment, plans, added_time = plan_steps(steps, fraction, units, dict.fromkeys(names(groups), 1.0))
    # If every step has rechecks, their number needn't be a multiple of the number of groups.
    assert added_time <= fraction * (1 if period >= 1 else 2) + 1e-9
    assert -1e-9 <= steps * units * fraction - sum(map(len, plans)) <= batch
    rechecking = [step for step, checks in enumerate(plans) if checks]
    assert len(rechecking) == pytest.approx(min(steps, steps / period), abs=1)
    for step in rechecking:
        assert {check.owner for check in plans[step]} == {name for name, own in assignment.items() if own}


@given(st.integers(0, 10_000), st.sampled_from([0.05, 0.5, 1.0]), st.data())
def test_rechecks_are_valid_for_any_quorum(step: int, fraction: float, data: st.DataObject) -> None:
    """Microbatches 12 and 13 are validation microbatches, and some others were accumulated without a hash."""
    members = names(data.draw(st.integers(2, 16)))
    owners = data.draw(st.dictionaries(st.integers(0, 13), st.sampled_from(members)))
    candidates = {name: {unit for unit, owner in owners.items() if owner == name} for name in members}
    load = st.builds(GroupLoad, st.integers(0, 12), st.sampled_from([0, 1, 2, 50]), st.integers(0, 30))
    loads = {name: data.draw(load) for name in members}
    checks = plan_rechecks(step, fraction, 12, candidates, loads)
    assert all(c.microbatch < 12 and c.owner == owners[c.microbatch] and c.checker != c.owner for c in checks)
    assert len(set(checks)) == len(checks)
    assert not checks or hosts(checks) >= {name for name in members if loads[name].unverified_steps}
    assert checks == plan_rechecks(
        step, fraction, 12, dict(reversed(candidates.items())), dict(reversed(loads.items()))
    )
    assert fraction < 1 or {check.microbatch for check in checks} == {unit for unit in owners if unit < 12}
    assert plan_rechecks(step, 0.0, 12, candidates, loads) == ()
