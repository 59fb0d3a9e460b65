"""A custom loop's group that has loaded its state must reproduce a peer's microbatch; divergences name a tensor."""

from dataclasses import replace

from outlast.core.replication.protocol.decisions import Attempt, Leave, RollBack
from outlast.core.replication.protocol.quorum import decide
from outlast.core.replication.protocol.recheck import Recheck
from tests.unit.core.replication.protocol.test_protocol import decide_all, make_member, make_rules


def test_a_healed_group_rechecks_a_microbatch_that_its_peer_has_hashed():
    peer = make_member("g0:a", 5, held=frozenset({0, 1}), gradient_hashes={1: (7,)})
    decisions = decide_all([peer, make_member("g1:b", 5, untried=True)], recheck_after_heal=True)
    assert [d.checks for d in decisions.values()] == [(Recheck(1, "g0:a", "g1:b"),)] * 2


def test_groups_that_all_resumed_have_no_peer_to_check_against():
    members = [make_member(name, 5, untried=True) for name in ("g0:a", "g1:b")]
    assert [d.checks for d in decide_all(members, recheck_after_heal=True).values()] == [(), ()]


def test_a_mismatch_stops_the_healed_group_and_drops_its_microbatches():
    peer = make_member("g0:a", 5, held=frozenset({0}), gradient_hashes={0: (7,)})
    healed = make_member("g1:b", 5, untried=True, held=frozenset({1}), gradient_hashes={0: (8,)})
    stays, leaves = decide_all([peer, healed], recheck_after_heal=True).values()
    assert isinstance(leaves, Leave) and not leaves.retryable and "the step number" in leaves.reason
    assert isinstance(stays, Attempt) and stays.active == ("g0:a",) and 1 in stays.assignment["g0:a"]
    agreeing = decide_all([peer, replace(healed, gradient_hashes={0: (7,)})], recheck_after_heal=True)
    assert all(isinstance(d, Attempt) and len(d.active) == 2 for d in agreeing.values())


def test_a_divergence_names_the_tensor():
    members = [make_member(f"g{i}:a", 5, branch=i // 2, tensor_hashes=f"aaaa {i // 2:04x} cccc") for i in range(3)]
    names = ["model.embedding", "model.head", "optimizer.exp_avg"]
    hashes = [dict(zip(names, m.tensor_hashes.split(), strict=True)) for m in members]
    leaves = decide(members[2], members, make_rules("g2:a"), tensor_hashes=hashes[2])
    assert isinstance(leaves, Leave) and "(model.head differs)" in leaves.reason
    rolls_back = decide(members[0], members, make_rules("g0:a", checkpoints=True), tensor_hashes=hashes[0])
    assert isinstance(rolls_back, RollBack) and "model.head" in rolls_back.detail
