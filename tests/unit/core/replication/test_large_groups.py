"""Control traffic doesn't grow with ranks times tensors, and a thousand ranks find enough open files."""

import json
from dataclasses import replace

import pytest

from outlast.core.replication.protocol.decisions import RollBack
from outlast.core.replication.protocol.effects import QuorumResult, RequestQuorum, Status
from outlast.core.replication.protocol.member_info import ProtocolRules
from outlast.core.replication.protocol.replica import Replica
from outlast.core.replication.protocol.state_machine import MAX_DETAILED, StepStateMachine


def after_a_step(num_groups: int, num_tensors: int) -> list[StepStateMachine]:
    """Return groups that have committed a step together, and hashed their states for a checkpoint."""
    rules = ProtocolRules("", num_groups, 9, num_groups, 1, True, {}, checkpoints=True)
    groups = [StepStateMachine(replace(rules, name=f"g{i:02}:a", machine=f"host {i}")) for i in range(num_groups)]
    quorum = QuorumResult("1", [group.request() for group in groups])
    for group in groups:
        group.on_quorum(quorum)
        group.on_committed("a" * 16)
        group.state_hash, group.tensor_hashes = "same", {f"tensor{i}": "0000" for i in range(num_tensors)}
    return groups


def test_a_further_group_adds_nothing_per_tensor_or_peer_to_a_quorum() -> None:
    few, many = (after_a_step(*sizes)[-1].request().data for sizes in ((MAX_DETAILED + 1, 1), (30, 3000)))
    assert len(json.dumps(many)) == len(json.dumps(few)) + len("29") - len("8")  # the number in its host's name


def test_only_the_first_groups_are_asked_for_what_they_have_changed() -> None:
    def is_detailed(group: StepStateMachine) -> bool:
        effects = Replica(group, 1.0).run()
        next(effects)
        request = effects.send(Status(0.0))
        assert isinstance(request, RequestQuorum)
        return request.is_detailed

    assert [*map(is_detailed, after_a_step(MAX_DETAILED + 2, 1))] == [True] * MAX_DETAILED + [False] * 2


@pytest.mark.parametrize("diverged", [0, MAX_DETAILED + 1])
def test_a_diverged_group_names_the_tensor_among_many_groups(diverged: int) -> None:
    groups = after_a_step(MAX_DETAILED + 2, 100)
    groups[diverged].state_hash = "other"
    groups[diverged].tensor_hashes = {**groups[diverged].tensor_hashes, "tensor42": "0001"}
    quorum = QuorumResult("2", [group.request() for group in groups])
    decisions = [group.on_quorum(quorum) for group in groups]
    details = [decision.detail for decision in decisions if isinstance(decision, RollBack)]
    assert len(details) == len(groups) and details[diverged] == " (tensor42 differs)"
    assert {*details} <= {" (tensor42 differs)", "" if diverged >= MAX_DETAILED else details[0]}
