"""Work assignment and quorum decisions are pure: all members reach the same result from any input."""

from dataclasses import replace
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.core.replication.protocol.decisions import Attempt, Heal, Leave, Replay, SitOut, process_group_id
from outlast.core.replication.protocol.member_info import MemberInfo
from outlast.core.replication.protocol.planning import MAX_CATCH_UPS, MAX_DONORS, MAX_HEALS
from tests.unit.core.replication.protocol.test_protocol import NAMES, STEPS, UNITS, decide_all, make_member


@st.composite
def quorums(draw: st.DrawFn, branches: int = 2) -> tuple[MemberInfo, ...]:
    """Draw members in arbitrary states."""
    process_groups = st.sampled_from([None, "1.1.1/x", "2.5.7/y"])
    out = []
    for name in draw(st.lists(st.sampled_from(NAMES), min_size=1, max_size=6, unique=True)):
        step = draw(st.integers(0, STEPS))
        held = draw(st.frozensets(st.integers(0, UNITS - 1))) if step < STEPS else frozenset[int]()
        out.append(
            make_member(
                name,
                step,
                draw(st.integers(0, branches - 1)),
                held=held,
                process_group=draw(process_groups),
                num_quorums=draw(st.integers(1, 30)),
                heals=draw(st.integers(0, MAX_HEALS)),
                failures=draw(st.sampled_from([0, 0, 3, 4])),
                unreachable=draw(
                    st.sampled_from([{}, {}, {}, *({peer: "timed out"} for peer in NAMES[:2] if peer != name)])
                ),
                ran=draw(st.booleans()),
                floor=draw(st.sampled_from([0, 0, 0, 3])),
                pace=draw(st.sampled_from([0, 100, 100, 250])),
                cached_from=draw(st.sampled_from([None, 1, step, step + 1])),
                catch_ups=draw(st.integers(0, MAX_CATCH_UPS)),
                fingerprint={"seed": draw(st.sampled_from("1112"))},
            )
        )
    same = draw(st.sampled_from([None, None, "live"]))
    if same:  # all share one process group, so it can be reused
        names = sorted(m.name for m in out)
        out = [replace(m, process_group=process_group_id("7.7.7", names)) for m in out]
    return tuple(sorted(out, key=lambda m: m.name))


@settings(max_examples=400)
@given(quorums(), st.booleans(), st.integers(1, 4), st.integers(1, 4), st.randoms())
def test_all_members_come_to_the_same_plan(
    members: tuple[MemberInfo, ...], exact: bool, num_groups: int, min_groups: int, shuffle: Any
) -> None:
    decisions = decide_all(members, reproducible=exact, num_groups=num_groups, min_groups=min_groups)
    by_name = {m.name: m for m in members}
    runs = {name: d for name, d in decisions.items() if isinstance(d, Attempt)}
    heals = {name: d for name, d in decisions.items() if isinstance(d, Heal)}
    left_out = {name: d.absence for name, d in decisions.items() if isinstance(d, SitOut)}
    others = {type(d) for d in decisions.values()} - {Attempt, Heal, Replay, Leave, SitOut}
    assert all(by_name[name].unreachable or any(name in m.unreachable for m in members) for name in left_out)
    assert len(others) + bool(runs) <= 1, "members disagree on whether an attempt takes place"

    for run in runs.values():
        first = next(iter(runs.values()))
        assert replace(run, drop=first.drop, joiners=first.joiners) == first
        assert run.active == tuple(sorted(runs)), "the plan must list exactly the participating members"
        assert {absence.name: absence for absence in run.left_out} == left_out
    for name, run in runs.items():
        me = by_name[name]
        assert run.drop or me.held <= run.assignment[name]
        assert len({(by_name[o].step, by_name[o].lineage) for o in run.active}) == 1
        if exact or not run.exchange:
            assert sorted(u for units in run.assignment.values() for u in units) in (list(range(UNITS)), [])
        assert run.exchange == (not [n for n in heals if by_name[n].heals < MAX_HEALS])
    if runs:
        kept = [u for name, run in runs.items() if not run.drop for u in by_name[name].held]
        assert len(kept) == len(set(kept)), "two members keep the same unit"
        for name, heal in heals.items():
            me = by_name[name]
            assert 1 <= len(heal.donors) <= MAX_DONORS
            for donor in map(by_name.__getitem__, heal.donors):
                assert (donor.step, donor.lineage, donor.address) == (heal.step, heal.lineage, heal.donors[donor.name])
                if isinstance(heal, Replay):
                    assert (
                        donor.window[me.step] == me.lineage
                        and donor.cached_from is not None
                        and donor.cached_from <= me.step + 1
                    )
                else:
                    assert (name in runs[donor.name].joiners) == (me.heals < MAX_HEALS)
            assert heal.microbatches == next(iter(runs.values())).assignment.get(name, frozenset())
            assert heal.away == (me.catch_ups < MAX_CATCH_UPS and len(runs) >= min_groups and heal.step < STEPS)
    shuffled = list(members)
    shuffle.shuffle(shuffled)
    assert decide_all(shuffled, reproducible=exact, num_groups=num_groups, min_groups=min_groups) == decisions
