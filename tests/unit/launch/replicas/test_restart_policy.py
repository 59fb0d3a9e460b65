"""The launcher's decisions about restarts, shutdown and leaving groups."""

import pytest

from outlast.core.lifecycle.commit_id import CommitId
from outlast.core.lifecycle.ending import check_unsaved_steps
from outlast.launch.replicas import restart_policy
from outlast.launch.replicas.restart_policy import Failure, FailureStreak


@pytest.mark.parametrize(("code", "outcome"), [(0, "finished"), (2, "refused"), (143, "stopped")])
def test_some_exit_codes_prevent_a_restart(code: int, outcome: str) -> None:
    verdict = restart_policy.after_exit(code, FailureStreak())
    assert (verdict.outcome, verdict.restart_in_s) == (outcome, None) and verdict.reason


BACKS_OFF = [0.0, 0.5, 1.0, 2.0, 4.0, None]

AT_ONCE = [0.0] * 6


@pytest.mark.parametrize(
    ("failures", "waits", "where"),
    [
        ([Failure(1, 57, 0)] * 6, BACKS_OFF, "without a commit"),
        ([Failure(code, 57, 0) for code in (1, -11, 1, -6, -11, 1)], BACKS_OFF, "without a commit"),
        ([Failure(1, 57, 7)] * 6, BACKS_OFF, "at step 57"),  # the same checkpoint leads to the same bad data
        ([Failure(-11, 57 + 9 * n, 1 + n % 2) for n in range(6)], BACKS_OFF, "2 steps after starting"),  # a bad GPU
        ([Failure(-9, 57 + 9 * n, 9) for n in range(6)], AT_ONCE, ""),  # steady progress
        ([Failure((1, -9)[n % 2], 57, 1) for n in range(6)], AT_ONCE, ""),  # different causes
        ([*[Failure(1, 57, 0)] * 4, Failure(1, 99, 42), Failure(1, 120, 0)], [*BACKS_OFF[:4], 0.0, 0.5], ""),
    ],
)
def test_group_backs_off_only_when_it_fails_at_the_same_point(
    failures: list[Failure], waits: list[float | None], where: str
) -> None:
    streak, decisions = FailureStreak(), list[restart_policy.RestartDecision]()
    for failure in failures:
        streak = streak.add(failure)
        decisions.append(restart_policy.after_exit(failure.code, streak))
    assert [v.restart_in_s for v in decisions] == waits
    if where:
        assert decisions[-1].outcome == "given up"
        assert (
            decisions[-1].reason
            == f"{restart_policy.describe_exit(failures[-1].code)}; giving up after 6 consecutive failures {where}"
        )
    assert restart_policy.backoff_s(50) == restart_policy.MAX_BACKOFF_S


def test_injected_kills_do_not_count_as_failures() -> None:
    verdict = restart_policy.after_exit(-9, FailureStreak(Failure(-9, 1, 0), 9), chaos=True)
    assert (verdict.outcome, verdict.restart_in_s, verdict.reason) == ("restart", 0.0, "killed by SIGKILL on purpose")


def test_a_service_restarts_immediately_unless_it_keeps_failing_without_a_commit() -> None:
    failures = restart_policy.ServiceFailures()
    for commits in range(10):
        failures = failures.add(commits)
        assert restart_policy.after_service_exit(-9, failures.count).restart_in_s == 0.0
    for _ in range(5):
        failures = failures.add(9)
    verdict = restart_policy.after_service_exit(1, failures.count)
    assert verdict.outcome == "given up" and "6 consecutive failures without a commit" in verdict.reason
    assert restart_policy.after_service_exit(-9, 6, chaos=True).restart_in_s == 0.0


@pytest.mark.parametrize(
    ("outcomes", "code"),
    [
        (["restart", "finished"], None),
        (["finished", "given up"], 0),
        (["refused", "refused"], 2),
        (["refused", "given up"], 1),
        (["stopped", "stopped"], 143),
    ],
)
def test_the_run_ends_when_no_group_is_left(outcomes: list[restart_policy.Outcome], code: int | None) -> None:
    end = restart_policy.end_of_run(outcomes)
    assert (end and end.code) == code
    assert end is None or end.reason


def test_lost_weights_are_an_error_that_names_the_steps() -> None:
    end = restart_policy.check_weights_lost(37, None, False, "runs/x")
    assert end and end.code == 2 and "steps 1-37" in end.reason and "runs/x" in end.reason
    assert restart_policy.check_weights_lost(0, None, False, "runs/x") is None, "nothing was committed"
    assert restart_policy.check_weights_lost(37, 25, False, "runs/x") is None, "a checkpoint exists"
    assert restart_policy.check_weights_lost(37, None, True, "runs/x") is None, "the run is done"


@pytest.mark.parametrize(
    ("leaving", "present", "holders", "min_groups", "expected"),
    [
        ({1}, {0, 1, 2}, {0, 1}, 1, None),
        ({1}, {0, 1, 2}, set[int](), 1, None),
        ({0, 1}, {0, 1}, {0, 1}, 1, "no group would remain"),
        ({1}, {0, 1, 2}, {0, 1, 2}, 3, "2 would remain, and training waits for 3"),
        ({1}, {0, 1}, {1}, 1, "no other group has the weights yet"),
    ],
)
def test_groups_may_leave_only_if_training_can_continue(
    leaving: set[int], present: set[int], holders: set[int], min_groups: int, expected: str | None
) -> None:
    reason = restart_policy.check_can_leave(leaving, present, holders, min_groups)
    assert (reason is None) == (expected is None) and (expected or "") in (reason or "")


def test_root_cause_is_a_rejection_then_a_signal_then_the_first_failure() -> None:
    assert restart_policy.first_failure([(1, -9, "a"), (0, -9, "b")]) == (1, -9, "a")
    assert restart_policy.first_failure([(1, 1, ""), (0, 2, "")]) == (0, 2, ""), "rank 1 only lost its peer"
    assert restart_policy.first_failure([(0, 143, ""), (1, -9, "")]) == (1, -9, "")
    assert restart_policy.first_failure([(1, 1, ""), (0, -9, "")]) == (0, -9, ""), "the peer may be reported first"
    assert restart_policy.first_failure([(1, 0, ""), (0, 0, "")]) == (1, 0, "")
    assert [restart_policy.peer_grace_s(code) for code in (-9, 1, 2, 0, 143)] == [0.0, 2.0, 2.0, None, None]


def test_shutdown_reports_steps_that_were_not_checkpointed():
    lost = check_unsaved_steps(CommitId(22), CommitId(20), ["g0"])
    assert lost and lost.code == 3 and "steps 21-22 are lost: g0 exited" in lost.reason
    assert check_unsaved_steps(CommitId(22), CommitId(22), ["g0"]) is None, "another group saved them"
    lost = check_unsaved_steps(CommitId(22, round=9), CommitId(22, round=6), ["g0"])
    assert lost and lost.code == 3 and "the updates of round 9 are lost" in lost.reason


@pytest.mark.parametrize(
    ("outcomes", "num_others", "code"),
    [
        (["restart", "refused"], 0, 2),
        (["restart", "given up"], 0, 1),
        (["restart", "unsaved"], 0, 3),
        (["restart", "stopped"], 0, None),  # `outlast leave --force`, which `outlast join` undoes
        (["restart", "restart", "refused"], 0, None),
        (["restart", "refused"], 1, None),
    ],
)
def test_a_launch_ends_if_it_has_lost_a_group_that_it_needs(outcomes, num_others: int, code: int | None) -> None:
    end = restart_policy.check_enough_groups({f"g{n}": each for n, each in enumerate(outcomes)}, 2, num_others)
    assert (end and end.code) == code
