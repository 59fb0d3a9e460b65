"""The rule by which all groups exclude the same outliers from a round's mean. Does no I/O.

All norms here are infinity norms. They don't depend on the sharding or the hardware, and one corrupt weight stands out
in a model of any size.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

from outlast.errors import UserError

MAX_RATIO = 10
"""An update is an outlier if its norm is more than this many times the expected one."""
EARLY_RATIO, EARLY_ROUNDS = 100, 3
"""The ratio in a fragment's first exchanges, when the few known norms may all be small by chance."""
RECENT_ROUNDS = 8
"""The number of exchanges of a fragment whose norms are kept."""
MIN_RELATIVE_NORM = 0.01
"""The least expected norm, relative to the outer weights'. Near convergence, updates vary by any factor."""


class UpdateSize(NamedTuple):
    """A group's token count for a fragment, and the norms of its pseudo-gradient and of the outer weights.

    `tensor` is the index of the name of the tensor that has changed most.
    """

    tokens: int
    norm: float
    outer_norm: float
    tensor: int = 0


class Verdict(NamedTuple):
    """Each group's weight in the mean, why it is excluded (or ""), and the fragment's recent norms after the round."""

    weights: Sequence[int] = ()
    reasons: Sequence[str] = ()
    recent: Sequence[float] = ()


@dataclass(frozen=True)
class ExclusionStreak:
    """The latest exchanges of a fragment, if no update was accepted in them. Field names are checkpoint keys.

    Attributes:
        length: In how many of them an update was excluded.
        has_accepted: Whether any earlier exchange has updated the fragment.
        reason: Why the last update was excluded.
    """

    length: int = 0
    has_accepted: bool = False
    reason: str = ""

    def after(self, verdict: Verdict) -> "ExclusionStreak":
        """Return the streak after another exchange of the fragment."""
        if any(verdict.weights):
            return ExclusionStreak(has_accepted=True)
        reason = next(filter(None, verdict.reasons), "")
        return ExclusionStreak(self.length + 1, self.has_accepted, reason) if reason else self


def check_exclusions(streaks: Sequence[ExclusionStreak], limit: int, is_finished: bool) -> None:
    """Raise `UserError` if a fragment's streak has reached a limit, or the fragment would end untrained."""
    for fragment, streak in enumerate(streaks):
        if streak.length >= limit or (is_finished and streak.length > 0 and not streak.has_accepted):
            weights = f"fragment {fragment}" if len(streaks) > 1 else "the model"
            rounds = f"{streak.length} rounds in a row (training.max_skipped_steps)"
            raise UserError(
                f"all updates of {weights} were excluded, in {rounds if streak.length >= limit else 'every round'}"
                f", the last because {streak.reason}: lower the learning rate, or check the data"
            )


def exclude_outliers(updates: Sequence[UpdateSize], recent: Sequence[float], names: Sequence[str]) -> Verdict:
    """Exclude the updates that aren't finite, or are far larger than both the recent ones and those of the peers.

    A rising learning rate enlarges the peers' updates too. If no peer has trained half as much, the much larger norm of
    the weights takes their place. `names` are those of the tensors, for the reasons.
    """
    ratio = EARLY_RATIO if len(recent) < EARLY_ROUNDS else MAX_RATIO
    outer_norm = min(update.outer_norm for update in updates)
    weights = list[int]()
    reasons = list[str]()
    accepted = list[float]()
    exceeded = list[float]()
    for tokens, norm, _, tensor in updates:
        similar = [each.norm for each in updates if 2 * each.tokens >= tokens and 0 < each.norm < math.inf]
        if len(similar) > 1:
            limit = ratio * max(median_low(similar), MIN_RELATIVE_NORM * outer_norm, *recent)
        else:
            limit = ratio * max(outer_norm, *recent) if recent else math.inf
        reason = ""
        if not math.isfinite(norm):
            reason = f"its {names[tensor]} isn't finite"
        elif tokens and norm > limit:
            reason = f"it changes {names[tensor]} by {norm:.3g}, expected at most {limit:.3g}"
            exceeded.append(limit)
        elif tokens and norm:
            accepted.append(norm)
        weights.append(0 if reason else tokens)
        reasons.append(reason)
    norms = accepted or exceeded  # if nothing is accepted the limit rises, so that it can't block a run for good
    return Verdict(weights, reasons, [*recent, max(norms)][-RECENT_ROUNDS:] if norms else recent)
