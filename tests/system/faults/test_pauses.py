"""The group with the most unreachable peers is excluded at once."""

from typing import Any

from outlast.replication.protocol.decisions import Attempt
from outlast.replication.protocol.effects import QuorumResult
from outlast.replication.protocol.member_info import ProtocolRules
from outlast.replication.protocol.state_machine import AwaitQuorum, StepStateMachine


def excluded(unreachable: dict[str, int], alive: str = "abc", tried: str = "abc") -> str:
    """Return the groups that the next quorum excludes after a failed attempt.

    Args:
        unreachable: For each group, the number of peers that it reports as unresponsive.
        alive: The groups in the next quorum.
        tried: The groups in the failed attempt.
    """
    names = [f"g{i}:{name}" for i, name in enumerate("abc") if name in alive]
    machines = [StepStateMachine(ProtocolRules(name, 6, 9, len(alive), 1, True, {}), ran=True) for name in names]
    for machine in machines:
        machine.begin()
        machine.plan = Attempt(
            tuple(f"g{i}:{name}" for i, name in enumerate("abc") if name in tried), {}, *ATTEMPT_FIELDS
        )
        machine.on_failure("no response", unreachable.get(machine.rules.name[-1], 0))
    requests = [machine.request() for machine in machines]
    actions = {machine.rules.name[-1]: machine.on_quorum(QuorumResult("1.2.3", requests)) for machine in machines}
    return "".join(name for name, action in actions.items() if isinstance(action, AwaitQuorum))


ATTEMPT_FIELDS: tuple[Any, ...] = (False, True, True, (), "", "", "")


def test_the_group_with_the_most_unreachable_peers_is_excluded_at_once() -> None:
    assert excluded({"a": 1, "b": 2, "c": 1}) == "b"
    assert excluded({"b": 1, "c": 1}) == "b", "one of the two"
    assert excluded({}) == "", "no group reports an unreachable peer"
    assert excluded({"a": 1, "b": 1}, alive="ab") == "", "the third group is dead, which explains both reports"
