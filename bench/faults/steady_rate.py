"""Decides when a job's rate is steady, and counts a span of time at that rate instead of running it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

MIN_STEPS = 5
"""The fewest steps over which a rate is measured."""
TOLERANCE = 0.03
"""A step belongs to a recovery if its rate is this fraction below that of each of the next `MIN_STEPS` steps."""


@dataclass(frozen=True)
class Commit:
    """A committed step, with the number of samples up to it and a hash of the weights after it."""

    time_s: float
    step: int
    samples: int
    digest: str


@dataclass(frozen=True)
class Skip:
    """A span that is inserted at a time, and the samples that it would have committed."""

    time_s: float
    duration_s: float
    samples: int


def rate(commits: Sequence[Commit]) -> float:
    """Return the samples per second from the first commit to the last."""
    return (commits[-1].samples - commits[0].samples) / (commits[-1].time_s - commits[0].time_s)


def steady_commits(commits: Sequence[Commit], min_duration_s: float) -> Sequence[Commit]:
    """Return the commits that follow the first step at the lasting rate, or none if they don't suffice to measure it.

    Later steps count however slow they are. Waiting for steps of equal length would leave out checkpoints and stalls.
    """
    rates = [rate(step) for step in pairwise(commits)]
    for start in range(1, len(commits) - MIN_STEPS):
        if rates[start - 1] >= (1 - TOLERANCE) * min(rates[start : start + MIN_STEPS]):
            is_long_enough = commits[-1].time_s - commits[start].time_s >= min_duration_s
            return commits[start:] if is_long_enough else []
    return []


def plan_skip(steady: Sequence[Commit], now: float, deadline: float, period_steps: int) -> Skip:
    """Return the longest span before a deadline whose number of steps is a multiple of `period_steps`.

    A fault at the deadline thus comes at the same point of a step as without the skip. If the period is that of the
    checkpoints, the fault also comes as long after one.
    """
    first, last, num_steps = steady[0], steady[-1], len(steady) - 1
    step_s = (last.time_s - first.time_s) / num_steps
    skipped_steps = (deadline - now) // (period_steps * step_s) * period_steps
    samples = round(skipped_steps * (last.samples - first.samples) / num_steps)
    return Skip(last.time_s, skipped_steps * step_s, samples)


def insert_skips(commits: Sequence[Commit], skips: Sequence[Skip]) -> list[Commit]:
    """Return the commits as if the skipped spans had run. Times and samples count from the first commit."""
    shifted: list[Commit] = []
    for commit in commits:
        earlier = [skip for skip in skips if skip.time_s <= commit.time_s]
        time_s = commit.time_s - commits[0].time_s + sum(skip.duration_s for skip in earlier)
        samples = commit.samples - commits[0].samples + sum(skip.samples for skip in earlier)
        shifted.append(replace(commit, time_s=time_s, samples=samples))
    return shifted
