"""Quorum replies may include participants that aren't outlast groups."""

from types import SimpleNamespace

import pytest

from outlast.config.timeouts import Timeouts
from outlast.replication.lighthouse import messages
from outlast.replication.protocol.effects import Participant
from outlast.replication.quorum_client import LighthouseConnection
from outlast.trainer.config import FaultTolerance


@pytest.mark.parametrize("data", ["", "[1]", "[" * 200_000], ids=["empty", "no object", "deeply nested"])
def test_a_participant_with_unreadable_data_has_none(data: str, monkeypatch: pytest.MonkeyPatch) -> None:
    reply = messages.Quorum(quorum_id=1, participants=[messages.QuorumMember(replica_id="other", data=data)])
    client = SimpleNamespace(quorum=lambda *_: reply)
    monkeypatch.setattr("outlast.replication.quorum_client.LighthouseClient", lambda *_: client)
    lighthouse = LighthouseConnection("unused", Timeouts.from_config(FaultTolerance()))
    quorum = lighthouse.quorum(Participant("g0:a", 0, "", "", {}), 1, lambda: False)
    assert [p.data for p in quorum.participants] == [{}]
