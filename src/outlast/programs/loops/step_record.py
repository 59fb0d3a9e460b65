"""The record of a step of a script with its own loops, and the rules by which two attempts at a step are compared.

This module touches no tensor, clock or file. `step_recorder.py` makes the records, and `verification.py` keeps them.
"""

import math
import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from outlast.core.gradients.numerics.rounding import is_loss_rounding

DATA, COMPUTATION = "data", "computation"
"""The entries of `allow_change` that permit other batches, and other results for the same batch."""
UPDATE_TOLERANCE = 0.25
"""The relative difference in the update of most weights that rounding may cause. Muon and 8-bit optimizers magnify it,
but losing an optimizer's state changes more."""
VARIATION_FACTOR = 100
"""A quantity that varies between two equal resumes may differ from its record by this many times as much."""

_FLOAT32_EPSILON = 2.0**-23
_BFLOAT16_EPSILON = 2.0**-7


@dataclass
class StepRecord:
    """What one rank has observed in a step. If a stop has cut the step short, it has only the first observations.

    Attributes:
        num_items: How many items the innermost loop has got until the first loss.
        data: Hashes of the latest of these, of the loaders' batches that have followed it, and of the inputs of the
            next call of a model. They don't depend on rounding.
        is_data_computed: Whether a model or a GPU's random numbers may have contributed to that data.
        rates: The learning rates of each update.
        losses: The `repr` of each loss that was passed to `backward`.
        update: How much the step has changed a sample of the weights, or 0 where that is too little to compare.
        weights: A hash of the weights after the step, or "" if it was cut short.
        epsilon: The machine epsilon of the lowest precision in its forward passes.
    """

    num_items: int = 0
    data: list[str] = field(default_factory=list)
    is_data_computed: bool = False
    rates: list[float] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)
    update: list[float] = field(default_factory=list)
    weights: str = ""
    epsilon: float = 0.0


Attempt = Sequence[StepRecord]
"""The records that all ranks of one process have made of a step."""


class Quantity(Enum):
    """What is compared, with causes before their effects."""

    DATA = auto()
    RATE = auto()
    LOSS = auto()
    UPDATE = auto()


class Difference(NamedTuple):
    """How a quantity differs between two attempts.

    Attributes:
        size: The relative difference, which is infinite unless both are numbers.
        is_rounding: Whether rounding explains it.
        text: A clause that describes it.
    """

    size: float
    is_rounding: bool
    text: str


def with_effects(causes: Collection[Quantity]) -> set[Quantity]:
    """Return some quantities together with those that are computed from them."""
    if not causes:
        return set()
    if {*causes} == {Quantity.UPDATE}:
        return {Quantity.UPDATE}
    return {*causes, Quantity.LOSS, Quantity.UPDATE}


def has_results(recorded: Attempt) -> bool:
    """Return whether an attempt has come far enough to show anything about the state from which it began."""
    return any(each.losses or each.weights for each in recorded)


def is_bitwise_equal(recorded: Attempt, found: Attempt) -> bool:
    """Return whether a whole step has exactly the recorded results. Its data then doesn't matter."""
    return has_results(recorded) and all(
        old.weights in ("", new.weights)
        and old.losses == new.losses[: None if old.weights else len(old.losses)]
        and old.rates == new.rates[: None if old.weights else len(old.rates)]
        for old, new in zip(recorded, found, strict=True)
    )


def compare(recorded: Attempt, found: Attempt, has_equal_weights: bool = True) -> dict[Quantity, Difference]:
    """Return the largest difference in each quantity that has one, with causes before their effects.

    Unless both attempts have begun with equal weights, the losses get the tolerance of the lowest usual precision.
    """
    pairs = [*zip(recorded, found, strict=True)]
    epsilon = max(each.epsilon for each in (*recorded, *found))
    if not has_equal_weights:
        epsilon = max(epsilon, _BFLOAT16_EPSILON)
    differences = {quantity: list[Difference]() for quantity in Quantity}
    for old, new in pairs:
        if old.num_items == new.num_items and any(a != b for a, b in zip(old.data, new.data, strict=False)):
            differences[Quantity.DATA].append(Difference(math.inf, False, "the batch differs"))
        is_whole = bool(old.weights)
        differences[Quantity.RATE] += _compare_numbers(
            "learning rate", old.rates, new.rates, is_whole, _FLOAT32_EPSILON
        )
        old_losses, new_losses = ([*map(float, each.losses)] for each in (old, new))
        differences[Quantity.LOSS] += _compare_numbers("loss", old_losses, new_losses, is_whole, epsilon)
        differences[Quantity.UPDATE] += _compare_updates(old.update, new.update)
    return {
        quantity: max(each, key=lambda difference: (not difference.is_rounding, difference.size))
        for quantity, each in differences.items()
        if each
    }


def varying_quantities(from_record: dict[Quantity, Difference], first: Attempt, second: Attempt) -> set[Quantity]:
    """Return the quantities in which two equal resumes differ from each other about as much as from the record.

    Args:
        from_record: How the second differs from the record.
        first: The attempt of one resume.
        second: That of the other.
    """
    between = compare(first, second)
    return {
        quantity
        for quantity in between.keys() & from_record.keys()
        if between[quantity].size * VARIATION_FACTOR >= from_record[quantity].size
    }


def _compare_numbers(
    name: str, recorded: Sequence[float], found: Sequence[float], is_whole: bool, epsilon: float
) -> list[Difference]:
    if len(found) < len(recorded) or (is_whole and len(found) > len(recorded)):
        return [Difference(math.inf, False, "the number of backward passes or of updates differs")]
    return [
        Difference(
            _relative_difference(old, new),
            is_loss_rounding(old, new, epsilon),
            f"the {name} was {old:.8g} before the restart, and is {new:.8g} now",
        )
        for old, new in zip(recorded, found, strict=False)
        if repr(old) != repr(new)  # unlike `==`, this holds for two NaNs
    ]


def _compare_updates(recorded: Sequence[float], found: Sequence[float]) -> list[Difference]:
    """Compare by the median, because rounding alone decides where Adam moves a weight whose true gradient is zero."""
    sizes = [_relative_difference(old, new) for old, new in zip(recorded, found, strict=False) if old and new]
    if not sizes or not (size := statistics.median_low(sizes)):
        return []
    return [Difference(size, size <= UPDATE_TOLERANCE, f"the update of the weights differs by {size:.0%}")]


def _relative_difference(first: float, second: float) -> float:
    if not (math.isfinite(first) and math.isfinite(second)):
        return math.inf
    return abs(first - second) / (max(abs(first), abs(second)) or 1.0)
