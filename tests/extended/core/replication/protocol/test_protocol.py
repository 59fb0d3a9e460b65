"""Work assignment and quorum decisions are pure: all members reach the same result from any input."""

from typing import Any

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from outlast.config import MAX_UNITS
from outlast.core.replication.protocol.decisions import Attempt, Finish, Heal, Leave
from outlast.core.replication.protocol.division.assignment import accept_held, assign_microbatches
from outlast.core.replication.protocol.effects import Participant
from outlast.core.replication.protocol.member_info import LINEAGE_WINDOW, MemberInfo, parse_member
from tests.system.core.replication.protocol.test_protocol import quorums
from tests.unit.core.replication.protocol.test_protocol import (
    FIELDS,
    NAMES,
    decide_all,
    json_values,
    make_machine,
    odd_values,
    wire_request,
)

claims = st.dictionaries(st.sampled_from(NAMES), st.frozensets(st.integers(0, 11), max_size=12), max_size=6)


@given(claims, st.randoms())
def test_accepted_claims_are_complete_disjoint_and_order_independent(
    held: dict[str, frozenset[int]], shuffle: Any
) -> None:
    accepted = accept_held(held)
    assert all(held[name] == units and units for name, units in accepted.items())
    assert sum(map(len, accepted.values())) == len(frozenset().union(*accepted.values()))
    shuffled = list(held.items())
    shuffle.shuffle(shuffled)
    assert accept_held(dict(shuffled)) == accepted
    taken = frozenset().union(*accepted.values())
    assert all(not units or units & taken for units in held.values()), "a set that overlaps none was refused"
    assert not any(held.values()) or max(map(len, accepted.values())) == max(map(len, held.values()))


@given(st.integers(12, 40), claims, st.sets(st.sampled_from(NAMES), min_size=1))
def test_validation_units_are_assigned_separately(
    units: int, held: dict[str, frozenset[int]], others: set[str]
) -> None:
    accepted = accept_held({name: h for name, h in held.items() if max(h, default=0) < units})
    paces = dict.fromkeys([*accepted, *others], 1.0)
    by = assign_microbatches(units, accepted, paces, 7)
    assert sorted(u for assigned in by.values() for u in assigned) == list(range(units + 7))
    assert {name: {u for u in assigned if u < units} for name, assigned in by.items()} == assign_microbatches(
        units, accepted, paces
    )


@given(
    st.integers(12, 40),
    claims,
    st.dictionaries(st.sampled_from(NAMES), st.sampled_from([0, 50, 100, 130, 200, 1000]), min_size=1),
    st.randoms(),
)
def test_every_unit_has_one_owner_and_all_are_done_together(
    units: int, held: dict[str, frozenset[int]], others: dict[str, int], shuffle: Any
) -> None:
    accepted = accept_held(held)
    paces = {**dict.fromkeys(accepted, 100), **others}
    by = assign_microbatches(units, accepted, paces)
    assert by.keys() == paces.keys()
    assert sorted(u for assigned in by.values() for u in assigned) == list(range(units))
    assert all(accepted[name] <= by[name] for name in accepted)
    known = sorted(pace for pace in paces.values() if pace)
    takes = {name: pace or (known[len(known) // 2] if known else 1) for name, pace in paces.items()}
    new = {name: len(by[name]) - len(accepted.get(name, ())) for name in by}
    for name in by:  # no other member could have taken over a unit and finished sooner
        tried = not paces[name] and new[name] == 1
        assert all(not new[name] or tried or new[name] * takes[name] <= (new[o] + 1) * takes[o] for o in by)
    unknown = [name for name in by if not paces[name]]
    assert sum(map(bool, map(new.get, unknown))) == min(len(unknown), sum(new.values())), "each must get measured"
    shuffled = list(paces.items())
    shuffle.shuffle(shuffled)
    assert assign_microbatches(units, accepted, dict(shuffled)) == by


@given(quorums())
def test_the_highest_step_wins(members: tuple[MemberInfo, ...]) -> None:
    decisions = decide_all(members, reproducible=False)
    for name, d in decisions.items():
        ours = [m for m in members if not isinstance(decisions[m.name], Leave)]
        top = max(m.step for m in ours)
        if isinstance(d, Attempt | Finish):
            assert next(m.step for m in members if m.name == name) == top
        if isinstance(d, Heal):
            assert d.step == top


@st.composite
def participants(draw: st.DrawFn) -> Participant:
    """Draw a participant: a member with a few fields removed or replaced, or arbitrary data."""
    if draw(st.integers(0, 4)) == 0:
        return Participant("stranger", draw(st.integers()), "", "", draw(json_values))
    data = dict(wire_request(make_machine("g5:s")).data)
    for key in draw(st.sets(st.sampled_from(FIELDS), max_size=2)):
        data[key] = draw(odd_values | json_values)
    for key in draw(st.sets(st.sampled_from(FIELDS), max_size=1)):
        data.pop(key, None)
    if draw(st.booleans()):
        data["window"] = draw(
            st.dictionaries(st.sampled_from(["0", "1", "-1", "x", "1.5", ""]), odd_values, max_size=4)
        )
    return Participant("stranger", draw(st.sampled_from([0, 0, 0, 1, -1, 2**63 - 1])), "", "", data)


@settings(max_examples=500, suppress_health_check=[HealthCheck.too_slow], report_multiple_bugs=False)
@given(participants())
def test_a_malformed_participant_raises_nothing_but_value_error(p: Participant) -> None:
    try:
        m = parse_member(p)
    except ValueError as e:
        assert p.name in str(e)
        return
    assert m.step in m.window and len(m.window) <= LINEAGE_WINDOW + 1
    assert all(0 <= u < MAX_UNITS for u in m.held)
