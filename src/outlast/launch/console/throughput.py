"""A run's rate and its use of hosts, as the launcher's status line, `outlast watch` and the dashboard show them."""

import math
from collections.abc import Iterable, Sequence
from itertools import pairwise
from statistics import median_low
from typing import Any

from outlast.core.events import SCRIPT_TRAINER, kinds
from outlast.utils.messages.formatting import join_some

MAX_NAMED_HOSTS = 3
"""The number of hosts that a status line names. It only counts the others."""
ETA_COMMITS = 20
"""The number of recent commits from which the remaining time is estimated."""
STALL_FACTOR = 4.0
"""A commit that takes this many times longer than usual shows a stall, and not the speed of training."""


class StepShape:
    """What a run's steps consist of, according to its events. They may be added in any order."""

    def __init__(self) -> None:
        self.counts_tokens = True
        """False for a user's program, whose `tokens` field counts loss targets of any kind."""
        self.global_batch_size = 0
        """The samples per step of a user's program, or 0 if they are unknown."""
        self.max_groups = 0
        """The number of groups that can get work in a step, or 0 if that is unknown."""
        self._num_microbatches = 0
        self._max_groups_at = -math.inf

    def add(self, event: kinds.Event) -> None:
        """Update the shape with an event of any kind."""
        match event["kind"]:
            case "start":
                self.counts_tokens = event.get("trainer") != SCRIPT_TRAINER
                if not event.get("trajectory", {}).get("fault_tolerance.semi_sync_method"):  # else `units` is per group
                    self._num_microbatches = event.get("units", 0)
                    self._update_max_groups(event)
            case "shares":
                self._update_max_groups(event)
            case "batch":
                self.global_batch_size = event["global_batch_size"]

    def _update_max_groups(self, event: kinds.Start | kinds.Shares) -> None:
        if event["t"] < self._max_groups_at:
            return
        self._max_groups_at = event["t"]
        self.max_groups = event.get("max_groups", self._num_microbatches)

    def measure[Amount: Any](self, tokens: Amount, steps: Amount) -> tuple[Amount, str]:
        """Return an amount of training in the unit in which rates are shown, and that unit.

        The unit is tokens for the built-in trainer. For a user's program it is samples, or steps if those are unknown.
        The amounts are numbers or arrays of numbers.
        """
        if self.counts_tokens:
            return tokens, "tokens"
        if self.global_batch_size:
            return steps * self.global_batch_size, "samples"
        return steps, "steps"


def estimate_remaining_s(commits: Sequence[tuple[float, int]], total_steps: int) -> float | None:
    """Return the seconds of training that are left, or None if that is unknown. Stalls aren't expected to recur.

    Args:
        commits: The Unix times and the steps of the recent commits, ascending.
        total_steps: The run's number of steps, or 0 if that is unknown.
    """
    intervals = [
        (t - earlier_t, step - earlier_step)
        for (earlier_t, earlier_step), (t, step) in pairwise(commits[-ETA_COMMITS:])
        if t > earlier_t and step > earlier_step
    ]
    if not (intervals and total_steps):
        return None
    limit_s = STALL_FACTOR * median_low(seconds for seconds, _ in intervals)
    usual = [(seconds, steps) for seconds, steps in intervals if seconds <= limit_s]
    step_s = sum(seconds for seconds, _ in usual) / sum(steps for _, steps in usual)
    return (total_steps - commits[-1][1]) * step_s


def format_rate(rate: float, unit: str) -> str:
    """Format a rate with at least three significant digits, as in "0.0412 samples/s". Return "" if it is zero."""
    if rate <= 0:
        return ""
    decimals = max(0, 2 - math.floor(math.log10(rate)))
    return f"{rate:,.{decimals}f} {unit}/s"


def format_groups(num_training: int, max_groups: int, num_expected: int | None = None) -> str:
    """Format the number of groups that train, and say if more could get work, or if some are spares.

    Args:
        num_training: The number of groups that train.
        max_groups: See `StepShape.max_groups`.
        num_expected: The number of groups that should be training, if one launcher runs them all.
    """
    if num_expected is not None and num_training < num_expected:
        return f"groups {num_training}/{num_expected}"
    if num_training < max_groups:
        return f"groups {num_training} of {max_groups} possible"
    if 0 < max_groups < num_training:
        return f"groups {num_training} ({num_training - max_groups} spare)"
    return f"groups {num_training}" if num_expected is None else f"groups {num_training}/{num_expected}"


def format_hosts(group_hosts: Iterable[str]) -> str:
    """Name the hosts on which groups run, or return "" if the host of any group is unknown (an empty name)."""
    hosts = sorted(set(group_hosts))
    if not hosts or "" in hosts:
        return ""
    return f"on {join_some(hosts, MAX_NAMED_HOSTS)}"
