"""Work assignment and quorum decisions are pure: all members reach the same result from any input."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest
from cases import by_check
from hypothesis import given
from hypothesis import strategies as st

from outlast.core.events import to_ranges
from outlast.core.replication.protocol import quorum, state_machine
from outlast.core.replication.protocol.decisions import Attempt, Decision, Finish, Heal, Leave, Wait, process_group_id
from outlast.core.replication.protocol.division.assignment import (
    assign_microbatches,
    pace_after_idle_step,
    smoothed_pace,
)
from outlast.core.replication.protocol.effects import (
    AllReduce,
    ApplyUpdate,
    Compute,
    Connect,
    Participant,
    QuorumResult,
)
from outlast.core.replication.protocol.leases import LeaseTable
from outlast.core.replication.protocol.member_info import (
    CODECS,
    LINEAGE_WINDOW,
    MemberInfo,
    ProtocolRules,
    parse_member,
)
from outlast.core.replication.protocol.quorum import START_WAIT_QUORUMS, decide, next_lineage
from outlast.core.replication.protocol.state_machine import ROOT_LINEAGE, AwaitQuorum, StepStateMachine

UNITS, STEPS = 8, 6
NAMES = tuple(f"g{i}:{c}" for i, c in enumerate("abcdef"))


# --- Assignment ------------------------------------------------------------------------------------


def test_a_member_of_half_speed_gets_half_of_the_units() -> None:
    by = assign_microbatches(50, {}, {"a": 100, "b": 200, "c": 100})
    assert {name: len(units) for name, units in by.items()} == {"a": 20, "b": 10, "c": 20}


def test_the_reported_pace_ignores_small_changes() -> None:
    assert [smoothed_pace(0, [103_456.0]), smoothed_pace(100_000, [104_000.0]), smoothed_pace(100_000, [50_000.0])] == [
        103_456,
        100_000,
        50_000,
    ]
    assert smoothed_pace(0, [300_000.0, *[100_000.0] * 9]) == 100_000, "an incarnation's first unit may be slow"


def test_a_straggler_is_eventually_retried() -> None:
    """With as many units as groups, a straggler gets none and isn't measured. Slower ones are retried later."""
    for times_slower in (5, 50):
        paces, steps = {"a": 100_000, "b": 100_000, "slow": times_slower * 100_000}, 0
        while not assign_microbatches(3, {}, paces)["slow"]:
            paces["slow"], steps = pace_after_idle_step(paces["slow"], 200_000), steps + 1
        assert 0.04 < (times_slower - 2) / (2 * steps) < 0.06, "retries should cost the peers about 5% of their time"


# --- The decision ----------------------------------------------------------------------------------


def lineage(branch: int, step: int) -> str:
    """Return the lineage of a step on one of several branches that share the initial weights."""
    return ROOT_LINEAGE if step == 0 else f"{branch}:{step}"


def window(branch: int, step: int) -> dict[int, str]:
    """Return the lineage window of a member on a branch."""
    return {s: lineage(branch, s) for s in range(max(0, step - LINEAGE_WINDOW + 1), step + 1)}


def make_member(name: str, step: int = 0, branch: int = 0, **fields: Any) -> MemberInfo:
    """Return a default member with the given fields replaced."""
    plain = MemberInfo(
        name=name,
        step=step,
        nonce=1,
        fingerprint={"seed": "1"},
        window=window(branch, step),
        held=frozenset(),
        process_group=None,
        num_quorums=1,
        heals=0,
        failures=0,
        ran=True,
        floor=0,
        pace=0,
        cached_from=None,
        catch_ups=0,
        address=f"host:{name}",
        store=f"store:{name}",
    )
    return replace(plain, **fields)


def make_rules(
    name: str, reproducible: bool = True, num_groups: int = 3, min_groups: int = 1, **fields: Any
) -> ProtocolRules:
    return ProtocolRules(name, UNITS, STEPS, num_groups, min_groups, reproducible, {"seed": "1"}, **fields)


def decide_all(members: Sequence[MemberInfo], **rules: Any) -> dict[str, Decision]:
    """Return each member's decision."""
    return {m.name: decide(m, members, make_rules(m.name, **rules)) for m in members}


heterogeneous = st.tuples(
    st.integers(1, 2), st.sampled_from("ab"), st.sampled_from([1, 1, 2]), st.sampled_from([0, 5, 50])
)
"""A member's history, hardware kind, number of ranks and pace."""


@given(st.lists(heterogeneous, min_size=1, max_size=6), st.integers(0, 9))
def test_heterogeneous_groups_agree_on_a_round_plan(specs: list[tuple[int, str, int, int]], more: int) -> None:
    """Of two histories, the one with more work wins, regardless of the number of rounds."""
    trained = {1: 20, 2: 20 + more}
    members = [
        make_member(f"g{i}:a", 9 - history, history, ranks=ranks, kind=kind, pace=pace, trained=trained[history])
        for i, (history, kind, ranks, pace) in enumerate(specs)
    ]
    work = LeaseTable(total=1000, microbatches_per_step=2, groups=4, round_steps=5)
    decisions = [
        decide(m, members, replace(make_rules(m.name, reproducible=False), num_microbatches=work.size), work)
        for m in members
    ]
    runs = [decision for decision in decisions if isinstance(decision, Attempt)]
    active = [m for m, decision in zip(members, decisions, strict=True) if isinstance(decision, Attempt)]
    most = max(m.trained for m in members)
    assert {m.trained for m in active} == {most} and {m.window[m.step] for m in active} == {active[0].lineage}
    same_ranks = len({m.ranks for m in active}) == 1
    for m, decision in zip(members, decisions, strict=True):
        assert isinstance(decision, Attempt | Heal) and decision.unsharded == (len({m.ranks for m in members}) > 1)
        if isinstance(decision, Attempt):
            assert decision.assignment == runs[0].assignment
            assert decision.lanes == (m.ranks if same_ranks else 1)
            if len({m.kind for m in active}) == 1:
                assert len({len(units) for units in decision.assignment.values()}) == 1 or len(active) > work.groups


@given(
    st.dictionaries(st.sampled_from(["seed", "lr", "corpus", "ranks"]), st.sampled_from("ab"), max_size=4), st.data()
)
def test_a_different_fingerprint_is_rejected_with_the_difference_named(
    other: dict[str, str], data: st.DataObject
) -> None:
    ours = {"seed": "a", "lr": "a", "corpus": "a"}
    if other == ours:
        return
    odd = make_member("g0:odd", data.draw(st.integers(0, 2)), fingerprint=other, ran=data.draw(st.booleans()))
    honest = [make_member(name, 3, fingerprint=ours) for name in NAMES[1:3]]
    decisions = decide_all([odd, *honest])
    d = decisions["g0:odd"]
    assert isinstance(d, Leave) and not d.retryable
    named = [k for k in {*ours, *other} if f"{k} is {other.get(k, 'not set')} here" in d.reason]
    assert any(ours.get(k) != other.get(k) for k in named)
    for m in honest:
        run = decisions[m.name]
        assert isinstance(run, Attempt) and run.active == tuple(o.name for o in honest) and not run.joiners


@given(st.integers(1, STEPS), st.integers(0, STEPS), st.integers(2, 4), st.data())
def test_a_contradicted_member_is_never_a_donor(step: int, ahead: int, honest: int, data: st.DataObject) -> None:
    members = [make_member(name, step) for name in NAMES[:honest]]
    claimed = window(0, step + ahead)
    wrong = data.draw(st.sampled_from([s for s in claimed if 0 < s <= step]))
    bad = make_member("a:bad", step + ahead, window={**claimed, wrong: "noise"})
    decisions = decide_all([bad, *members])
    assert isinstance(decisions["a:bad"], Leave)
    for m in members:
        run = decisions[m.name]
        assert isinstance(run, Attempt | Finish)
        assert not isinstance(run, Attempt) or "a:bad" not in (*run.active, *run.joiners)


def test_with_exact_accumulation_two_contradicting_members_both_stop() -> None:
    decisions = decide_all([make_member(NAMES[0], 3, 0), make_member(NAMES[1], 3, 1)])
    assert all(isinstance(d, Leave) and d.retryable for d in decisions.values())


def test_with_float_accumulation_a_different_lineage_at_the_same_step_heals() -> None:
    members = [
        make_member(NAMES[0], 3, 1, held=frozenset({1})),
        make_member(NAMES[1], 3, 0),
        make_member(NAMES[2], 3, 0),
    ]
    decisions = decide_all(members, reproducible=False)
    heal = decisions[NAMES[0]]
    assert isinstance(heal, Heal) and (heal.step, heal.lineage) == (3, lineage(0, 3))
    run = decisions[NAMES[1]]
    assert isinstance(run, Attempt) and run.active == NAMES[1:3] and not run.exchange


def test_fresh_groups_never_start_over() -> None:
    members = [make_member(name, 0, ran=False, floor=9, num_quorums=2) for name in NAMES[:3]]
    assert all(isinstance(d, Wait) and "steps 1 to 9" in d.reason for d in decide_all(members).values())
    late = [replace(m, num_quorums=quorum.LOST_STATE_WAIT_QUORUMS + 1) for m in members]
    assert all(isinstance(d, Leave) and not d.retryable for d in decide_all(late).values())


def test_the_first_step_waits_briefly_for_all_groups() -> None:
    members = [make_member(name, 0, ran=False, num_quorums=1) for name in NAMES[:2]]
    assert all(isinstance(d, Wait) for d in decide_all(members).values())
    members[0] = replace(members[0], num_quorums=START_WAIT_QUORUMS + 1)
    assert all(isinstance(d, Attempt) for d in decide_all(members).values())


# --- Quorum requests -------------------------------------------------------------------------------


def make_machine(name: str = NAMES[0], ran: bool = True, **rules: Any) -> StepStateMachine:
    """Return a new state machine that has issued its first request."""
    p = StepStateMachine(replace(make_rules(name), address="host", store="store", **rules))
    p.ran = ran
    p.begin()
    return p


def wire_request(p: StepStateMachine) -> Participant:
    """Return a state machine's request after a JSON round trip."""
    r = p.request()
    return replace(r, data=json.loads(json.dumps(r.data)))


odd_values = st.sampled_from([float("inf"), float("nan"), 10**400, "0-1", "0-99999999", "9", "-1", "٣"])
json_values: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8) | odd_values,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=6,
)
FIELDS = ("format", "run", *CODECS)


@pytest.mark.parametrize("field", by_check(["format"], full=FIELDS))
@given(value=odd_values | json_values)
def test_a_malformed_participant_never_takes_part(field: str, value: Any) -> None:
    peers = [make_machine(name) for name in NAMES[:2]]
    good = [wire_request(p) for p in peers]
    odd = replace(good[1], name="g2:odd", data={**good[1].data, field: value})
    try:
        parse_member(odd)
    except (ValueError, OverflowError):
        pass
    else:
        return
    for p in peers:
        try:
            action = p.on_quorum(QuorumResult("1.2.3", [*good, odd]))
        except OverflowError:
            return  # covered by the test above
        assert isinstance(action, Connect) and len(action.active) == 2
        assert p.plan is not None and p.plan.active == NAMES[:2]


@given(st.integers(0, STEPS), st.frozensets(st.integers(0, UNITS - 1)), st.sampled_from([None, "1.2.3/abc"]))
def test_a_request_round_trips_through_parsing(step: int, held: frozenset[int], live: str | None) -> None:
    p = make_machine()
    p.step, p.window, p.held, p.process_group = step, window(0, step), set(held), live
    m = parse_member(wire_request(p))
    assert (m.step, m.window, m.held, m.process_group) == (step, window(0, step), held, live)
    assert (m.fingerprint, m.address, m.store, m.lineage) == (p.rules.fingerprint, "host", "store", lineage(0, step))


def test_a_thousand_groups_with_ten_thousand_units_stay_below_four_mebibytes() -> None:
    """A quorum fits gRPC's message limit even after failed attempts have fragmented the held sets."""
    units, groups = 10_000, 1000
    paces = {f"g{i}:{i:08x}": 100_000 + i for i in range(groups)}
    fingerprint = {f"section.some_field_{i}": f"value-{i:08}" for i in range(35)}
    names = list(paces)
    held: Mapping[str, frozenset[int]] = {}
    for dead in (names[::7], names[3::5], names[2::3]):  # each leaves holes that others fill
        by = assign_microbatches(units, held, paces)
        held = {name: assigned for name, assigned in by.items() if name not in dead}
    total = 0
    for name in names:
        rules = replace(make_rules(name), num_microbatches=units, fingerprint=fingerprint)
        p = StepStateMachine(
            rules, 1_000_000, {1_000_000 - i: next_lineage("a", str(i)) for i in range(LINEAGE_WINDOW)}
        )
        p.held, p.pace, p.cached_from = set(held.get(name, ())), paces[name], 1_000_000
        p.process_group = process_group_id("1000000.1790000000.999999999", names)
        r = replace(p.request(), address="192.168.100.100:65535", store="192.168.100.100:65535")
        total += len(json.dumps(dict(r.data))) + len(r.name) + len(r.address) + len(r.store) + 32
    assert total < 4 << 20, f"{total / 2**20:.2f} MiB"
    worst = sum(len(to_ranges(range(i, units, 2 * groups))) for i in range(groups))
    assert total + worst < 4 << 20


# --- State machine ---------------------------------------------------------------------------------


def deliver_quorum(p: StepStateMachine, peers: Sequence[StepStateMachine], key: str = "1.2.3") -> Any:
    """Deliver a quorum of the current requests of `p` and `peers` to `p`."""
    return p.on_quorum(QuorumResult(key, [wire_request(m) for m in (p, *peers)]))


def test_two_groups_commit_one_step() -> None:
    a, b = make_machine(NAMES[0], num_groups=2), make_machine(NAMES[1], num_groups=2)
    for p, peer in ((a, b), (b, a)):
        assert isinstance(deliver_quorum(p, [peer]), Connect)
    for p in (a, b):
        work = p.on_connected()
        assert isinstance(work, Compute)
        p.held.update(work.microbatches)
    assert sorted(a.held | b.held) == list(range(UNITS)) and not a.held & b.held
    for p in (a, b):
        settle = p.on_microbatches_done()
        assert isinstance(settle, AllReduce) and len(settle.active) == 2
        commit = p.on_all_reduced(2 * settle.seal, "bits")
        assert isinstance(commit, ApplyUpdate) and commit.lineage == next_lineage(ROOT_LINEAGE, "bits")
        p.on_committed(commit.lineage)
        assert (p.step, p.held, p.process_group) == (1, set(), a.process_group)
    for p in (a, b):
        p.begin()
    again = deliver_quorum(a, [b], "1.2.4")
    assert isinstance(again, Compute), "nobody left, so the process group is used again"


def test_a_quorum_for_another_request_is_rejected() -> None:
    a, b = make_machine(NAMES[0]), make_machine(NAMES[1])
    old = QuorumResult("1.2.3", [wire_request(a), wire_request(b)])
    assert isinstance(a.on_quorum_failure("timeout"), AwaitQuorum)
    late = a.on_quorum(old)
    assert isinstance(late, AwaitQuorum) and late.cancel and a.plan is None


def test_a_mixed_exchange_commits_nothing() -> None:
    a, b = make_machine(NAMES[0]), make_machine(NAMES[1])
    deliver_quorum(a, [b])
    a.on_connected()
    action = a.on_all_reduced(a.seal + 1, "bits")
    assert isinstance(action, AwaitQuorum) and action.cancel and a.step == 0


def test_held_units_survive_a_failed_attempt_but_not_a_failed_unit() -> None:
    a, b = make_machine(NAMES[0]), make_machine(NAMES[1])
    deliver_quorum(a, [b])
    a.on_connected()
    a.held.add(0)
    failed = a.on_failure("a peer is gone")
    assert (
        isinstance(failed, AwaitQuorum)
        and failed.cancel
        and failed.request.data["held"] == "0"
        and a.process_group is None
    )
    a.on_gradients_dropped()
    assert a.held == set()


def test_a_group_gives_up_after_too_many_failures() -> None:
    a = make_machine()
    for _ in range(state_machine.MAX_FAILURES):
        assert isinstance(a.on_failure("no"), AwaitQuorum)
    last = a.on_failure("no")
    assert isinstance(last, Leave) and last.retryable and "no" in last.reason


def test_window_keeps_the_last_commits() -> None:
    a = make_machine()
    for i in range(20):
        a.on_committed(f"{i}")
        assert a.step in a.window and len(a.window) <= LINEAGE_WINDOW
        parse_member(wire_request(a))


@pytest.mark.parametrize(("took_s", "helps"), [(0.05, True), (0.15, True), (0.25, False)])
def test_a_healed_group_computes_its_share_unless_it_is_too_late(took_s: float, helps: bool) -> None:
    """Four units remain: two for one peer and one for each other group. That takes 0.2 s, or 0.3 s unaided."""
    a, b, late = (make_machine(name) for name in NAMES[:3])
    for p, held in ((a, {0, 1}), (b, {2, 3})):
        p.step, p.window, p.held, p.pace, p.ran = 5, window(0, 5), held, 100_000, True
    heal = deliver_quorum(late, [a, b])
    assert isinstance(heal, Heal) and len(heal.microbatches) == 1
    action = late.on_healed(5, window(0, 5), took_s)
    assert action == Compute(tuple(heal.microbatches)) if helps else isinstance(action, AwaitQuorum)


def test_a_healed_group_offers_no_earlier_updates() -> None:
    a = make_machine()
    a.cached_from = 2
    a.on_healed(5, window(0, 5), 1.0)
    assert parse_member(wire_request(a)).cached_from is None, "it never had the updates that led to its state"


def test_gradients_are_dropped_even_if_the_first_rendezvous_fails() -> None:
    a, b = make_machine(NAMES[0]), make_machine(NAMES[1])
    a.held, b.held = {0, 1}, {1, 2, 3}  # b's set is larger, so a must drop its own
    for p in (a, b):
        p.begin()
    assert isinstance(deliver_quorum(a, [b]), Connect)
    assert isinstance(a.on_failure("not all met"), AwaitQuorum)
    b.begin()
    assert isinstance(deliver_quorum(a, [b], "1.2.4"), Connect)
    work = a.on_connected()
    assert isinstance(work, Compute) and a.plan and a.plan.drop and not {1, 2, 3} & set(work.microbatches)


def test_a_lighthouse_outage_does_not_count_toward_the_wait_for_peers() -> None:
    a = make_machine(ran=False, floor=3)
    for _ in range(quorum.LOST_STATE_WAIT_QUORUMS + 1):
        a.on_quorum_failure("connection refused")
    assert isinstance(deliver_quorum(a, []), AwaitQuorum), "gave up at the first quorum, before any peer could join"


def test_a_group_with_fewer_units_per_step_is_rejected() -> None:
    ours, other = {"units": "16"}, {"units": "8"}
    peers = [make_machine(name, num_microbatches=16, fingerprint=ours) for name in NAMES[:2]]
    peers[0].held, peers[1].held = {12, 13}, {9}
    odd = make_machine(NAMES[2], num_microbatches=8, fingerprint=other, ran=False)
    odd.num_quorums = START_WAIT_QUORUMS + 1
    for p in (*peers, odd):
        p.begin()
    assert isinstance(deliver_quorum(odd, peers), Leave)


@pytest.mark.parametrize(("num_present", "decision_type"), [(1, Wait), (2, Attempt)])
def test_a_step_needs_the_minimum_number_of_groups(num_present: int, decision_type: type) -> None:
    members = [make_member(name, 3, ran=True) for name in NAMES[:num_present]]
    assert [type(each) for each in decide_all(members, min_groups=2).values()] == [decision_type] * num_present


@pytest.mark.parametrize(
    ("failed_calls", "expected"),
    [
        ({"a": "b", "b": ""}, "b"),
        ({"a": "", "b": "a"}, "a"),
        ({"a": "c", "b": "c", "c": ""}, "c"),  # its port is closed
        ({"a": "", "b": "", "c": "ab"}, "c"),  # it may open no connections
        ({"a": "b", "b": "ac", "c": "b"}, "b"),  # both
    ],
)
def test_the_group_with_the_broken_connections_is_left_out(failed_calls: dict[str, str], expected: str) -> None:
    members = [
        make_member(name, 1, failures=1, unreachable=dict.fromkeys(called, "x"))
        for name, called in failed_calls.items()
    ]
    assert [name for name, decision in decide_all(members).items() if not isinstance(decision, Attempt)] == [expected]
