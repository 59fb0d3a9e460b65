"""Comparing values that different versions of outlast computed. See `outlast.core.checkpoint.numerics_version`."""

import math
from dataclasses import dataclass
from typing import Any

ARITHMETIC_TOLERANCE = 1e-6
"""Relative and absolute tolerance for losses that different outlast versions computed from the same weights.

Arithmetic version 1 rounded each microbatch's loss to 2^-24.
"""
NUMERICS_TOLERANCE = 1e-3
"""Relative tolerance for losses and norms, if two outlast versions round the weights differently."""


@dataclass(frozen=True)
class Versions:
    """The versions of outlast's computations that produced a value, which decide how exactly it can be compared.

    Attributes:
        numerics: Changes when the same settings, data and seed give different weights.
        arithmetic: Changes when only the last digits of reported losses, or the hashes of commits, differ.
        digests: Changes when the same state has another digest.
    """

    numerics: str = ""
    arithmetic: int = 1
    digests: int = 2


def bitwise_equal(a: Any, b: Any) -> bool:
    """Return whether two event values are bitwise equal: NaN equals NaN, and 0.0 differs from -0.0."""
    return repr(a) == repr(b)


def values_agree(field: str, a: Any, b: Any, versions_a: Versions, versions_b: Versions) -> bool:
    """Return whether two values of an event field match, allowing for differences between outlast versions.

    Values computed by the same versions must be bitwise equal.
    """
    if bitwise_equal(a, b) or versions_a == versions_b:
        return bitwise_equal(a, b)
    if field == "skipped":  # the wording may differ
        return bool(a) == bool(b)
    if versions_a.numerics == versions_b.numerics:
        return field == "lineage" or (field == "loss" and _close(a, b, ARITHMETIC_TOLERANCE))
    if field in ("loss", "grad_norm", "lr"):
        return _close(a, b, NUMERICS_TOLERANCE)
    return field in ("lineage", "digest", "outer", "data")  # a script's `data` is a hash of its losses


def _close(a: float | None, b: float | None, tolerance: float) -> bool:
    if a is None or b is None or not (math.isfinite(a) and math.isfinite(b)):
        return not any(value is not None and math.isfinite(value) for value in (a, b))
    return math.isclose(a, b, rel_tol=tolerance, abs_tol=ARITHMETIC_TOLERANCE)
