"""The lighthouse's state of one job, driven without I/O."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from lighthouse_helpers import NAMES, reference_decision

from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.job_state import BUSY_S, FINISHING_S, JobState, PendingRequest
from outlast.core.replication.lighthouse.quorum import QuorumRules


class JobModel(RuleBasedStateMachine):
    """A job skips decisions that can't matter. This checks it against the reference after every event."""

    def __init__(self) -> None:
        super().__init__()
        self.limits = QuorumRules(2, 3.0, 5.0)
        self.job, self.now = JobState(self.limits), 0.0

    @rule(name=NAMES, shrink=st.booleans(), step=st.integers(0, 2))
    def ask(self, name: str, shrink: bool, step: int) -> None:
        member = messages.QuorumMember(replica_id=name, shrink_only=shrink, step=step)
        self.job.add_request(PendingRequest(member, step > 0, lambda _: None, self.now))

    @rule(name=NAMES)
    def beat(self, name: str) -> None:
        self.job.heartbeat(name, self.now)

    @rule(name=NAMES)
    def leave(self, name: str) -> None:
        self.job.leave(name, "", gone=False)

    @rule(name=NAMES)
    def hang_up(self, name: str) -> None:
        if ask := self.job.requests.get(name):
            self.job.withdraw(ask)

    @rule(seconds=st.sampled_from([0.5, 1.0, 2.0]))
    def wait(self, seconds: float) -> None:
        until = self.now + seconds
        while self.job.until <= until:  # as the server's timer does
            self.now = max(self.now, self.job.until)
            self.job.update(self.now, 0)
        self.now = until

    @invariant()
    def no_possible_quorum_is_left_pending(self) -> None:
        self.job.update(self.now, 0)
        asked = {name: ask.since for name, ask in self.job.requests.items()}
        shrinking = [name for name, ask in self.job.requests.items() if ask.member.shrink_only]
        heard = self.job.last_seen
        assert (
            reference_decision(
                self.now, heard, asked, self.job.previous, self.limits, shrinking, self.job.outlast_holders
            )
            is None
        )
        assert all(self.now - at < self.limits.heartbeat_s for at in heard.values())


TestJobModel = JobModel.TestCase

TestJobModel.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


def test_restarted_groups_wait_for_the_newest_state_however_long_its_round_takes() -> None:
    """They are a majority and have a checkpoint, so without the group that is training they would redo its round."""
    job, answered = JobState(QuorumRules(1, 3.0, 5.0)), list[str]()

    def ask(name: str, step: int, now: float) -> None:
        member = messages.QuorumMember(replica_id=name, step=step)
        job.add_request(PendingRequest(member, True, lambda _: answered.append(name), now))

    for name in ("g0:a", "g1:a", "g2:a"):
        ask(name, 7, 0.0)
    job.update(0.0, 0)
    assert len(answered) == 3
    for name in ("g1:a", "g2:a"):
        job.leave(name, "killed", gone=True)
    for now in range(1, 100):
        job.heartbeat("g0:a", float(now))
        for name in ("g1:b", "g2:b"):
            job.heartbeat(name, float(now)) if now > 1 else ask(name, 7, 1.0)
        job.update(float(now), now)
    assert len(answered) == 3 and "waiting for the newest state, held by g0:a" in job.wait_reason("g1:b", 99.0)
    ask("g0:a", 8, 99.0)
    job.update(99.0, 99)
    assert sorted(answered[3:]) == ["g0:a", "g1:b", "g2:b"]


def test_a_fresh_member_does_not_count_as_holding_the_state() -> None:
    job = JobState(QuorumRules(1, 10.0, 5.0))

    def meet(**steps: int) -> None:
        for name, step in steps.items():
            job.add_request(
                PendingRequest(messages.QuorumMember(replica_id=name, step=step), False, lambda _: None, 0.0)
            )
        job.update(0.0, 0)

    meet(a=5, b=5)
    assert job.peer_has_state("a")
    job.leave("b", "killed", gone=True)
    assert not job.peer_has_state("a")
    job.leave("a", "late", gone=False)
    meet(c=0)
    assert job.previous == ["c"] and not job.peer_has_state("a")


def test_a_group_that_is_left_out_no_longer_counts_as_having_the_newest_state() -> None:
    job = JobState(QuorumRules())
    for name in "ab":
        job.add_request(PendingRequest(messages.QuorumMember(replica_id=name, step=5), True, lambda _: None, 0.0))
    job.update(0.0, 0)
    assert job.peer_has_state("a") and job.peer_step("a") == 5

    job.leave("b", messages.LEFT_OUT, gone=False)
    job.heartbeat("b", 0.1)
    assert not job.peer_has_state("a") and job.peer_step("a") is None
    assert job.outlast_holders == ["a"]


@pytest.mark.parametrize(
    ("reason", "gone", "expected_wait_s"),
    [
        ("it is evaluating", False, 20 + BUSY_S),
        (messages.FINISHED, True, FINISHING_S),
        (messages.STOPPED, False, 0),
        (messages.NO_LARGE_PACKETS, False, 0),
        ("exited", True, 0),
    ],
)
def test_a_group_that_is_left_out_doesnt_take_over_from_a_busy_one(
    reason: str, gone: bool, expected_wait_s: float
) -> None:
    job = JobState(QuorumRules())

    def ask(name: str, step: int, now: float) -> None:
        job.add_request(PendingRequest(messages.QuorumMember(replica_id=name, step=step), True, lambda _: None, now))

    ask("leader", 5, 0.0)
    ask("slow", 0, 0.0)
    job.update(0.0, 0)
    job.leave("slow", messages.LEFT_OUT, gone=False)
    ask("slow", 0, 0.0)
    now = 0
    while job.requests:
        if now <= (0 if gone else 20):  # the watchdog repeats its report
            job.leave("leader", reason, gone)
            job.track_busy_holder("leader", reason, gone, now)
        job.heartbeat("slow", now)
        job.update(now, 0)
        now += bool(job.requests)
    assert now == expected_wait_s and job.previous == ["slow"]
