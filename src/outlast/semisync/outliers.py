"""The rule by which all groups exclude the same outliers from a round's mean. Does no I/O.

All norms here are infinity norms. They don't depend on the sharding or the hardware, and one corrupt weight stands out
in a model of any size.
"""

import math
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

MAX_RATIO = 10
"""An update is an outlier if its norm is more than this many times the expected one."""
EARLY_RATIO, EARLY_ROUNDS = 100, 3
"""The ratio in a fragment's first exchanges, when the few known norms may all be small by chance."""
RECENT_ROUNDS = 8
"""The number of exchanges of a fragment whose norms are kept."""
MIN_RELATIVE_NORM = 0.01
"""The least expected norm, relative to the outer weights'. Near convergence, updates vary by any factor."""


class UpdateSize(NamedTuple):
    """A group's token count for a fragment, and the norms of its pseudo-gradient and of the outer weights."""

    tokens: int
    norm: float
    outer_norm: float


class Verdict(NamedTuple):
    """Each group's weight in the mean, why it is excluded (or ""), and the fragment's recent norms after the round."""

    weights: Sequence[int] = ()
    reasons: Sequence[str] = ()
    recent: Sequence[float] = ()


def exclude_outliers(updates: Sequence[UpdateSize], recent: Sequence[float]) -> Verdict:
    """Exclude the updates that aren't finite, or are far larger than both the recent ones and those of the peers.

    A rising learning rate enlarges the peers' updates too. If no peer has trained half as much, the much larger norm of
    the weights takes their place.
    """
    ratio = EARLY_RATIO if len(recent) < EARLY_ROUNDS else MAX_RATIO
    outer_norm = min(update.outer_norm for update in updates)
    weights, reasons, accepted, exceeded = list[int](), list[str](), list[float](), list[float]()
    for tokens, norm, _ in updates:
        similar = [each.norm for each in updates if 2 * each.tokens >= tokens and 0 < each.norm < math.inf]
        if len(similar) > 1:
            limit = ratio * max(median_low(similar), MIN_RELATIVE_NORM * outer_norm, *recent)
        else:
            limit = ratio * max(outer_norm, *recent) if recent else math.inf
        reason = ""
        if not math.isfinite(norm):
            reason = "its weights aren't finite"
        elif tokens and norm > limit:
            reason = f"it changes a weight by {norm:.3g}, expected at most {limit:.3g}"
            exceeded.append(limit)
        elif tokens and norm:
            accepted.append(norm)
        weights.append(0 if reason else tokens)
        reasons.append(reason)
    norms = accepted or exceeded  # if nothing is accepted the limit rises, so that it can't block a run for good
    return Verdict(weights, reasons, [*recent, max(norms)][-RECENT_ROUNDS:] if norms else recent)
