"""The lighthouse server as members, launchers and torchft clients see it."""

import itertools
from types import SimpleNamespace

import pytest

from outlast.core.replication.lighthouse import server as server_module
from outlast.core.replication.lighthouse.job_state import JobState, RejectedError
from outlast.core.replication.lighthouse.quorum import QuorumRules
from outlast.core.replication.lighthouse.server import Clock


def test_a_pause_of_the_lighthouse_expires_no_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """Heartbeats that arrived during the pause are only read after it."""
    seconds = itertools.accumulate([0.0, 0.1, 60.0, 0.1, 0.1])
    monkeypatch.setattr(server_module, "time", SimpleNamespace(monotonic=lambda: next(seconds)))
    job, clock = JobState(QuorumRules(1, 60.0, 0.5)), Clock(0.1)
    job.heartbeat("a", clock())
    job.update(clock(), 0)  # a minute later
    assert job.last_seen
    job.update(clock(), 0)
    job.update(clock(), 0)
    assert job.last_seen, "0.4 s are counted"


def test_a_new_lighthouse_reports_the_peers_that_it_never_knew() -> None:
    """A peer froze together with the previous lighthouse, and the caller is waiting for it in an all-reduce."""
    state = JobState(QuorumRules(), opens_at=3.0)
    state.heartbeat("a", 1.0)
    assert state.missed_departures("a", [], 1.0) == []
    with pytest.raises(RejectedError, match="has just started"):
        state.missed_departures("a", ["slow", "frozen"], 1.0)
    state.heartbeat("slow", 2.0)
    assert state.missed_departures("a", ["slow", "frozen"], 3.0) == [("frozen", "it has left", False, 0)]
