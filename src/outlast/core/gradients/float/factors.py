"""Arithmetic on the *factors* of float accumulation.

A microbatch's factor turns its gradients into those of its summed, scaled loss; see `Accumulator.add`. A sum of
microbatches has one factor, so it is rescaled before one with another factor is added. 0 stands for none.
"""

import math


def is_close(a: float, b: float) -> bool:
    """Return whether two factors differ only by the rounding of the arithmetic that has produced them."""
    return math.isclose(a, b, rel_tol=1e-12)


def rescaling(old: float, new: float) -> float:
    """Return the multiplier that brings gradients from one factor to another. It is 1 if either is 0."""
    return old / new if old and new and not is_close(old, new) else 1.0
