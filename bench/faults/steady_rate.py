"""Decides when a job's rate is steady, and counts a span of time at that rate instead of running it."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

STEADY_STEPS = 4
TOLERANCE = 0.03
"""A rate is steady if that of each of the last `STEADY_STEPS` steps is within this fraction of their median."""
MAX_STEPS = 20
"""If the rate still varies after this many steps, their mean counts."""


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


def steady_commits(commits: Sequence[Commit]) -> Sequence[Commit]:
    """Return the latest commits if they show the lasting rate, and otherwise none."""
    if len(commits) > MAX_STEPS:
        return commits
    if len(commits) <= STEADY_STEPS:
        return []
    latest = commits[-STEADY_STEPS - 1 :]
    rates = [(after.samples - before.samples) / (after.time_s - before.time_s) for before, after in pairwise(latest)]
    median = statistics.median(rates)
    return latest if all(abs(rate - median) <= TOLERANCE * median for rate in rates) else []


def plan_skip(steady: Sequence[Commit], now: float, deadline: float, checkpoint_every: int) -> Skip:
    """Return the longest span before a deadline that consists of whole intervals between checkpoints.

    A fault at the deadline thus comes at the same point of a step, and as long after a checkpoint, as without the skip.
    """
    first, last, num_steps = steady[0], steady[-1], len(steady) - 1
    step_s = (last.time_s - first.time_s) / num_steps
    skipped_steps = (deadline - now) // (checkpoint_every * step_s) * checkpoint_every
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
