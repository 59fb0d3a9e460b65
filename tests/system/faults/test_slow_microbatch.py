"""A slow microbatch isn't mistaken for a hang, and a run gets past it however long it takes."""

import math
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.config.timeouts import Timeouts
from outlast.core.replication.lighthouse.hang_limits import (
    PeerProgress,
    hang_reason,
    longest_killed_s,
    record_kill,
    record_path,
)
from outlast.launch.replicas.restart_policy import MAX_FAILURES, Failure, FailureStreak, after_exit
from outlast.trainer.config import FaultTolerance

TIMEOUTS = Timeouts.from_config(FaultTolerance())
STEP = 7
Peer = Callable[[float], int | None]
"""Maps the seconds since the microbatch began to the peer's step that the lighthouse reports."""


def killed_at(duration_s: float, peer: Peer, killed_after_s: float = 0.0, timeouts: Timeouts = TIMEOUTS) -> int | None:
    """Return the second in which a microbatch that was expected to take 1 s is killed, or None if it ends first."""
    peers = PeerProgress(STEP, 1.0)
    for elapsed_s in range(2, math.ceil(duration_s)):
        peers = peers.observe(elapsed_s, peer(elapsed_s))
        if hang_reason(elapsed_s, 1.0, peers, timeouts, killed_after_s):
            return elapsed_s
    return None


def trains(step_s: float) -> Peer:
    return lambda now: STEP + int((now - 1) / step_s)


def absent(now: float) -> None:
    return None


PEERS = st.one_of(
    st.just(absent),
    st.floats(0.05, 300).map(trains),
    st.lists(st.none() | st.integers(0, 20), min_size=1).map(lambda steps: lambda now: steps[int(now) % len(steps)]),
)


@given(st.floats(0.01, 4))
def test_a_hung_group_is_killed_after_ten_seconds_while_a_peer_trains(step_s: float) -> None:
    assert killed_at(1e6, trains(step_s)) == 12


@given(st.floats(1, 900), st.integers(0, 6))
def test_a_group_without_an_up_to_date_peer_has_fifteen_minutes(duration_s: float, stale_step: int) -> None:
    assert killed_at(duration_s, absent) is None
    assert killed_at(duration_s, lambda _: stale_step) is None


@given(st.floats(5, 450), st.floats(1, 1.9), st.floats(0, 120), st.integers(0, 3))
def test_a_microbatch_that_is_slow_for_the_peer_too_is_no_hang(
    peer_s: float, slowdown: float, heard_s: float, commits_first: int
) -> None:
    """The peer may commit a few rounds before it leases that microbatch, and sends heartbeats until it is overdue."""

    def peer(now: float) -> int | None:
        began = 1 + commits_first
        if now >= began + peer_s:
            return STEP + int(now - peer_s)
        return STEP + min(int(now - 1), commits_first) if now <= began + heard_s else None

    assert killed_at(peer_s * slowdown, peer) is None


def test_a_peer_that_cannot_commit_alone_waits_four_minutes() -> None:
    assert killed_at(1e6, lambda _: STEP) == 243


@given(PEERS, st.floats(0, 1000))
def test_every_hang_is_killed_and_never_before_twice_the_last_kill(peer: Peer, killed_after_s: float) -> None:
    at = killed_at(1e6, peer, killed_after_s)
    assert at is not None and max(11, 2 * killed_after_s) < at <= max(900, 2 * killed_after_s) + 1


@given(st.integers(2, 2000))
def test_a_compilation_postpones_the_kill_up_to_the_timeout(compilation_s: int) -> None:
    peers, elapsed_s = PeerProgress(STEP, 1.0), 2
    while not hang_reason(elapsed_s, 1.0, peers, TIMEOUTS, 0.0, min(elapsed_s, compilation_s)):
        elapsed_s += 1
        peers = peers.observe(elapsed_s, STEP + elapsed_s)
    assert elapsed_s == min(2 * compilation_s + 10, 900) + 1


def test_kills_are_recorded_per_group_and_damaged_records_are_skipped(tmp_path: Path) -> None:
    assert longest_killed_s(tmp_path, "g1") == 0
    for member, rank, seconds in (("g1:a", 0, 11.0), ("g1:b", 1, 23.0), ("g10:c", 0, 99.0)):
        record_kill(record_path(tmp_path, member, rank), seconds)
    for rank, text in enumerate(("", "[]", "{}", '{"seconds": NaN}', '{"seconds": 1e300}', '{"seconds": null}')):
        record_path(tmp_path, "g1:d", rank).write_text(text)
    found = [longest_killed_s(tmp_path, name) for name in ("g1", "g1:a", "g1:d", "g2")]
    assert found == [23.0, 11.0, 0, 0]


@pytest.mark.parametrize("commits", [0, 1, 50])
def test_the_restart_policy_never_gives_up_on_a_limit_that_grows(commits: int) -> None:
    streak = FailureStreak()
    for _ in range(2 * MAX_FAILURES):
        streak = streak.add(Failure(-signal.SIGKILL, 57, commits, timed_out=True))
        assert after_exit(-signal.SIGKILL, streak).restart_in_s == 0
