"""Quorum replies may include participants that aren't outlast groups, or whose state differs."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from outlast.config.timeouts import Timeouts
from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.client import LighthouseError
from outlast.core.replication.protocol.effects import Participant
from outlast.core.replication.quorum_client import FOLLOWING_S, LighthouseConnection, main_value_reports
from outlast.trainer.config import FaultTolerance
from tests.unit.core.replication.test_large_groups import after_a_step


@pytest.mark.parametrize("data", ["", "[1]", "[" * 200_000], ids=["empty", "no object", "deeply nested"])
def test_a_participant_with_unreadable_data_has_none(data: str, monkeypatch: pytest.MonkeyPatch) -> None:
    reply = messages.Quorum(quorum_id=1, participants=[messages.QuorumMember(replica_id="other", data=data)])
    client = SimpleNamespace(quorum=lambda *_: reply)
    monkeypatch.setattr("outlast.core.replication.quorum_client.LighthouseClient", lambda *_: client)
    lighthouse = LighthouseConnection("unused", Timeouts.from_config(FaultTolerance()))
    quorum = lighthouse.quorum(Participant("g0:a", 0, "", "", {}), 1, lambda: False)
    assert [p.data for p in quorum.participants] == [{}]


@pytest.mark.parametrize("ending", ["arrives", "exits", "stays away"])
def test_a_new_lighthouse_forms_no_quorum_without_a_running_peer(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world = SimpleNamespace(reply=None, now_s=0.0, is_running=True)
    client = SimpleNamespace(quorum=lambda *_: world.reply)
    monkeypatch.setattr("outlast.core.replication.quorum_client.LighthouseClient", lambda *_: client)
    monkeypatch.setattr("outlast.core.replication.quorum_client.time", SimpleNamespace(monotonic=lambda: world.now_s))
    lighthouse = LighthouseConnection("unused", Timeouts.from_config(FaultTolerance()))

    def ask(quorum_id: int, *names: str) -> None:
        members = [messages.QuorumMember(replica_id=name) for name in names]
        world.reply = messages.Quorum(quorum_id=quorum_id, participants=members)
        lighthouse.quorum(Participant("g1:a", 0, "", "", {}), 1, lambda: False, lambda _: world.is_running)

    ask(3, "g0:a", "g1:a")
    for _ in range(3):
        with pytest.raises(LighthouseError, match="a running group"):
            ask(5000, "g1:a")
    if ending == "arrives":
        ask(5001, "g0:a", "g1:a")
    else:
        world.is_running = ending != "exits"
        world.now_s += FOLLOWING_S * world.is_running
        ask(5000, "g1:a")


@pytest.mark.parametrize("difference", ["lineage", "state"])
def test_an_outvoted_leaders_values_are_ignored(difference: str) -> None:
    groups = after_a_step(3, 1)
    if difference == "lineage":
        groups[0].window[1] = "b" * 16
    else:
        groups[0].state_hash = "other"
    requests = [group.request() for group in groups]
    participants = [replace(each, data={**each.data, "main_values": each.name}) for each in requests]
    stranger = Participant("other", 1, "", "", {"main_values": "other"})
    assert main_value_reports(requests[1], [*participants, stranger]) == ["g01:a", "g02:a"]
