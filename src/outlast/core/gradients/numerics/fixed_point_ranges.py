"""Selection of the fixed-point range of each parameter's gradient, and detection of gradients that don't fit it.

A range is given by an exponent, the *limit*: elements up to `2**limit` are stored in multiples of `2**(limit -
precision)`. A *peak* is the exponent of the largest element in any microbatch of a step. Peaks don't depend on the
range or on the group that computed them, so all groups derive the same ranges.

The rounding error for each element and microbatch, relative to `2**peak`, is at most `2**-25` for a float32 gradient,
and typically `2**-48` with 16 microbatches. For float64 it is at most `2**(17 - precision)`. If all parameters have one
limit, the largest of their peaks counts. The weighting and the final division each add one floating-point rounding.
"""

import functools
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from outlast.utils.module_wrappers import unwrapped_name

Exponents = np.ndarray[Any, np.dtype[np.int16]]

DEFAULT_LIMIT = 10
NO_PEAK = -(2**14)
"""The exponent that stands for the largest element of a zero or absent gradient. It fits every fixed-point range."""
MIN_BITS = 24
"""Bits of a parameter's largest gradient element that are always kept: as many as float32 has."""
DOUBLE_SLACK = 18
"""Bits of the accumulator that a float64 gradient may leave unused."""
_LOWEST, _HIGHEST = -900, 1024  # keeps 2**(precision - limit) within float64

Policy = Literal["shared", "sticky", "tracking"]
"""
- shared: one range for all parameters, changed only when a step doesn't fit.
- sticky: one range for each parameter, changed only when a step doesn't fit.
- tracking: one range for each parameter, which also follows its peak from step to step.
"""


class OutOfRangeError(Exception):
    """A step's gradients don't fit the fixed-point ranges, and must be accumulated again with the new `limits`."""

    def __init__(self, limits: Exponents) -> None:
        super().__init__("the step's gradients don't fit the fixed-point range and must be accumulated again")
        self.limits = limits


def peak_exponents(magnitudes: np.ndarray[Any, Any]) -> Exponents:
    """Return `ceil(log2(magnitude))` for each positive, finite magnitude, else `NO_PEAK`."""
    mantissas, exponents = np.frexp(magnitudes)
    known = np.isfinite(magnitudes) & (magnitudes > 0)
    return np.where(known, exponents - (mantissas == 0.5), NO_PEAK).astype(np.int16)


class GradientRanges:
    """The fixed-point range in which each parameter's gradient is summed. It is part of the training state.

    A range is given by its *limit*, an exponent: gradient elements up to `2**limit` fit.

    Args:
        params: The parameters by name.
        num_microbatches: Microbatches per step. Their sum must fit in 63 bits, which determines the precision.
        policy: How the limits change.

    Attributes:
        committed: The limits with which a step begins.
        limits: The limits with which the current step is being accumulated.
    """

    def __init__(self, params: Mapping[str, Tensor], num_microbatches: int, policy: Policy) -> None:
        self.names = list(params)
        self._policy = policy
        self.precision = 62 - math.ceil(math.log2(num_microbatches))
        slack = max(self.precision - MIN_BITS, DOUBLE_SLACK)
        doubles = np.array([p.dtype in (torch.float64, torch.complex128) for p in params.values()], bool)
        self._slack = np.where(doubles, DOUBLE_SLACK, slack)
        if policy == "shared" and doubles.any():
            self._slack[:] = DOUBLE_SLACK
        self.load_state_dict({})

    def state_dict(self) -> dict[str, int]:
        """Return the range exponent of each parameter that doesn't use the default, as of the last committed step."""
        pairs = zip(self.names, self.committed.tolist(), strict=True)
        return {name: limit for name, limit in pairs if limit != DEFAULT_LIMIT}

    def load_state_dict(self, limits: Mapping[str, int]) -> None:
        """Restore each parameter's range exponent. Parameters that aren't listed get the default."""
        stored = {_portable(name): limit for name, limit in limits.items()}
        self.committed: Exponents = np.array([stored.get(_portable(n), DEFAULT_LIMIT) for n in self.names], np.int16)
        self.limits = self.committed

    def agree(self, peaks: Exponents, used: Sequence[Exponents]) -> Exponents:
        """Return the range exponents that all groups used for a step, after checking that its gradients fit them.

        Args:
            peaks: The peak of each parameter over all microbatches of the step.
            used: The limits of each group that holds microbatches.

        Raises:
            OutOfRangeError: At least one group must accumulate its microbatches again.
        """
        fitting = self._fitting(self.committed, peaks)
        wanted = np.where(fitting, self.committed, self._centered(peaks)).astype(np.int16)
        common = used[0]
        # Nondeterministic kernels may give other peaks in the second attempt; any range that fits them will do.
        is_good = np.array_equal(common, wanted) or (not fitting.all() and self._fitting(common, peaks).all())
        if is_good and all(np.array_equal(limits, common) for limits in used):
            return common
        raise OutOfRangeError(wanted)

    def commit(self, limits: Exponents, peaks: Exponents) -> None:
        """Choose the next step's range exponents, from those of a committed step and its largest gradient elements."""
        if self._policy == "tracking":  # lower by at most one bit: a gradient may be small only occasionally
            limits = np.where(peaks == NO_PEAK, limits, np.maximum(self._centered(peaks), limits - 1))
        self.committed = self.limits = limits.astype(np.int16)

    def _pooled(self, peaks: Exponents) -> Exponents:
        return np.full_like(peaks, peaks.max(initial=NO_PEAK)) if self._policy == "shared" else peaks

    def _fitting(self, limits: Exponents, peaks: Exponents) -> np.ndarray[Any, np.dtype[np.bool_]]:
        peaks = self._pooled(peaks)
        unused = limits - np.maximum(peaks, _LOWEST)
        return (peaks == NO_PEAK) | ((unused >= 0) & (unused <= self._slack))

    def _centered(self, peaks: Exponents) -> Exponents:
        return np.clip(self._pooled(peaks) + self._slack // 3, _LOWEST, _HIGHEST).astype(np.int16)


@functools.cache
def _portable(name: str) -> str:
    """Return a parameter's name without what `torch.compile` changes, which includes the class in an object's key."""
    return re.sub(r"^(\d+)\.[A-Z]\w*\.", r"\1..", unwrapped_name(name))
