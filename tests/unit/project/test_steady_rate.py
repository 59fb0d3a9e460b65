"""Skipping a steady span in bench/faults/preemptions.py gives the result of running it."""

import pytest

from bench.faults.steady_rate import Commit, insert_skips, plan_skip, rate, steady_commits


def commits_until(end_s: float) -> list[Commit]:
    """Return the commits of a job whose first step takes 7 s, and whose later steps take 2 s."""
    times = [0, *range(7, int(end_s) + 1, 2)]
    return [Commit(time_s, step, 32 * step, "") for step, time_s in enumerate(times)]


def test_the_rate_isnt_steady_while_it_includes_a_recovery() -> None:
    assert not steady_commits(commits_until(17), min_duration_s=0)
    assert steady_commits(commits_until(19), min_duration_s=0) == commits_until(19)[2:]


def test_the_rate_includes_a_slow_step_after_the_recovery() -> None:
    times = [0, 2, 4, 10, 12, 14, 16, 18, 20, 22]
    commits = [Commit(time_s, step, 30 * step, "") for step, time_s in enumerate(times)]
    assert rate(steady_commits(commits, min_duration_s=20)) == 8 * 30 / 20
    assert not steady_commits(commits, min_duration_s=21)


@pytest.mark.parametrize("deadline", [20, 39.5, 40, 1000, 1013.2])
def test_a_skip_changes_neither_the_samples_nor_the_distance_from_a_checkpoint(deadline: float) -> None:
    skip = plan_skip(steady_commits(commits_until(19.5), min_duration_s=0), 19.5, deadline, period_steps=10)
    assert 0 <= deadline - skip.duration_s - 19.5 < 20
    last, expected = insert_skips(commits_until(deadline - skip.duration_s), [skip])[-1], commits_until(deadline)[-1]
    assert (last.time_s, last.samples, last.step % 10) == (expected.time_s, expected.samples, expected.step % 10)
