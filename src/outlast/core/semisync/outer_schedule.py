"""The automatic setting of DiLoCo's outer optimizer. docs/reference/benchmarks.md has the measurements behind it."""

import math
from dataclasses import dataclass

MEASURED_ROUNDS, LONG_ROUNDS = 100, 3000
"""Run lengths, in rounds per fragment: the longest that was benchmarked, and the order of the published runs."""


@dataclass(frozen=True)
class OuterSchedule:
    """The learning rate and Nesterov momentum of the outer optimizer over a run. Field names are checkpoint keys.

    Attributes:
        lr: The learning rate after the warm-up.
        momentum: The momentum after the warm-up.
        warmup_rounds: The number of initial rounds that only average the weights. A new model moves furthest in them,
            and momentum would repeat that move long after it has stopped being useful.
    """

    lr: float
    momentum: float
    warmup_rounds: int = 0

    def at(self, round: int) -> tuple[float, float]:
        """Return the learning rate and momentum of a fragment's update, given its number of earlier rounds."""
        return (1.0, 0.0) if round < self.warmup_rounds else (self.lr, self.momentum)

    @property
    def gain(self) -> float:
        """The factor by which a constant pseudo-gradient is amplified once the momentum has settled."""
        return self.lr / (1 - self.momentum)

    def __str__(self) -> str:
        if (self.lr, self.momentum) == (1, 0):
            return "lr 1, no momentum (plain averaging)"
        warmup = f" after {self.warmup_rounds} rounds of plain averaging" if self.warmup_rounds else ""
        return f"lr {self.lr:g}, momentum {self.momentum:g}{warmup}"


FORMER_DEFAULT = OuterSchedule(lr=0.7, momentum=0.9)
"""What an unset learning rate means in a run that began before the automatic setting existed."""


def automatic_schedule(rounds: int, groups: int) -> OuterSchedule:
    """Choose the outer optimizer's setting for a run.

    Up to `MEASURED_ROUNDS`, the rate is 1 and the momentum only makes up for averaging. From there to `LONG_ROUNDS`,
    the setting moves to the published one.

    Args:
        rounds: How often each fragment is synchronized.
        groups: The expected number of replica groups.
    """
    # Averaging the noisy steps of several groups shortens the step by about the square root of their number.
    short_gain = math.sqrt(min(groups, 8))
    published_lr = 0.4 if groups == 1 else 0.6 if groups < 8 else 0.8  # arXiv 2503.09799, with momentum 0.9
    length = _log_fraction(rounds, MEASURED_ROUNDS, LONG_ROUNDS)
    lr = published_lr**length
    memory = short_gain ** (1 - length) * 10**length
    momentum = round(1 - 1 / memory, 2)
    warmup_rounds = max(2, min(rounds, MEASURED_ROUNDS) // 5)
    if not momentum or rounds <= 2 * warmup_rounds:
        return OuterSchedule(1.0, 0.0)
    return OuterSchedule(round(lr, 2), momentum, warmup_rounds)


def is_known_poor(schedule: OuterSchedule, rounds: int, groups: int) -> bool:
    """Return whether a setting amplifies the updates so much that a run of this length ends with a higher loss."""
    return rounds <= MEASURED_ROUNDS and schedule.gain > 2 * automatic_schedule(rounds, groups).gain


def _log_fraction(value: float, low: float, high: float) -> float:
    """Return the position of `value` between `low` and `high` on a logarithmic scale, clamped to [0, 1]."""
    return min(1.0, math.log(max(value, low) / low) / math.log(high / low))
