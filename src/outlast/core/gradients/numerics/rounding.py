"""The rule by which two results of one microbatch differ only by rounding. Imports no torch.

outlast computes some microbatches twice, for example to verify a resume or to check a peer's hardware. The results are
normally bitwise identical. If they aren't, there are two explanations, which call for different reactions:

- A kernel has added the same numbers in another order. Training is correct, but no longer reproducible.
- The data or the state differs, or the hardware is faulty. Training must not continue with that result.

This module tells them apart by the size of the difference, relative to the machine epsilon of the forward pass. A
gradient is too large to keep or to send for that purpose, so `microbatch_summary` reduces it to a `Summary`.

These relative differences count as rounding:

    lowest precision    loss      gradient    gradient's norm
    float32             0.001%    0.05%       0.006%
    TF32 or float16     0.024%    4.7%        0.6%
    bfloat16            0.2%      13%         1.7%

The precision is read from the weights and the autograd graph, so a lower one inside a custom kernel is missed.
"""

import math
import sys
from collections.abc import Sequence
from typing import NamedTuple

NUM_SUMS = 61
"""The length of `Summary.sums`. It is a prime, so that each sum takes from all rows and columns of a matrix."""
OTHER_ROUNDING = "a kernel rounds differently in another process"
VARYING_ROUNDING = "a kernel rounds differently each time"
_KERNELS = {
    "triton": "Triton's autotuner",
    "torch._inductor.compile_fx": "Inductor",
    "flash_attn": "flash-attn",
    "liger_kernel": "Liger",
    "fla": "flash-linear-attention",
}
"""The modules whose kernels may round in varying ways, each with its name in a message."""


class Summary(NamedTuple):
    """The numbers by which two computations of a microbatch are compared if their hashes differ.

    Attributes:
        loss: The mean loss.
        epsilon: The machine epsilon of the lowest precision in the forward pass.
        compilations: How many graphs the process had compiled. A new one may round differently.
        norm: The gradient's norm.
        sums: Sums of every `NUM_SUMS`-th element of the gradient, one for each offset. The relative distance between
            two such vectors estimates that between the two gradients.
    """

    loss: float
    epsilon: float
    compilations: float
    norm: float
    sums: Sequence[float]

    def encode(self) -> str:
        """Return the numbers as text, which unlike JSON can hold NaN."""
        scalars = self.loss, self.epsilon, self.compilations, self.norm
        return " ".join([*map(repr, scalars), *(f"{number:.9g}" for number in self.sums)])

    @classmethod
    def decode(cls, text: str) -> "Summary":
        """Parse the result of `encode`."""
        loss, epsilon, compilations, norm, *sums = map(float, text.split())
        if not 0 < epsilon < 1 or len(sums) != NUM_SUMS:
            raise ValueError("invalid summary")
        return cls(loss, epsilon, compilations, norm, sums)


def is_rounding(first: Summary, second: Summary) -> bool:
    """Return whether two computations of a microbatch differ at most by rounding."""
    epsilon = min(first.epsilon, second.epsilon)
    return is_loss_rounding(first.loss, second.loss, epsilon) and is_gradient_rounding(first, second)


def is_loss_rounding(first: float, second: float, epsilon: float, at_least: float = 1e-5) -> bool:
    """Return whether two losses differ at most by rounding.

    A loss is a mean, in which rounding errors largely cancel, so it may differ only by a fraction of `epsilon`. But if
    the loss is itself rounded to the low precision, the smallest error can move it to the neighboring number.

    Args:
        first: One loss.
        second: The other loss.
        epsilon: The machine epsilon of the lowest precision in the forward pass.
        at_least: The smallest relative tolerance.
    """
    if repr(first) == repr(second):  # unlike `==`, this holds for two NaNs
        return True
    has_low_precision = all(_is_representable(loss, epsilon) for loss in (first, second) if math.isfinite(loss))
    tolerance = epsilon if has_low_precision else epsilon / 4
    return math.isclose(first, second, rel_tol=max(tolerance, at_least))


def _is_representable(value: float, epsilon: float) -> bool:
    """Return whether a number needs no more digits than the floating-point format with this machine epsilon has."""
    significand = 2 * math.frexp(value)[0]  # from 1 to 2 in magnitude, where the format's numbers are `epsilon` apart
    num_epsilons = significand / epsilon
    return math.isclose(num_epsilons, round(num_epsilons), rel_tol=1e-7)


def is_gradient_rounding(first: Summary, second: Summary, at_least: float = 0.0) -> bool:
    """Return whether two gradients differ at most by rounding, or have both overflowed.

    Gradients differ by much more than epsilon. A fraction of about epsilon of all ReLUs, maxima and later roundings
    are so close to a tie that they fall the other way, and each of those changes its term completely. The squared
    distance is proportional to that fraction, so the distance grows with the square root of epsilon.

    That noise has no preferred direction, so it changes the norm far less. The norm therefore has a tighter tolerance,
    which catches a gradient that is scaled wrongly.

    Args:
        first: One computation.
        second: The other computation.
        at_least: The smallest relative tolerance, for both the distance and the norm.
    """
    if not math.isfinite(first.norm) and not math.isfinite(second.norm):
        return True
    distance_tolerance = 1.5 * math.sqrt(min(first.epsilon, second.epsilon))
    norm_tolerance = distance_tolerance / 8
    is_near = math.dist(first.sums, second.sums) <= max(distance_tolerance, at_least) * math.hypot(*first.sums)
    return is_near and math.isclose(first.norm, second.norm, rel_tol=max(norm_tolerance, at_least))


def likely_kernels() -> str:
    """Return a message suffix that names the loaded libraries whose kernels are known to round in varying ways."""
    names = ", ".join(name for module, name in _KERNELS.items() if module in sys.modules)
    return f" (likely sources: {names})" if names else ""


def required_error_suffix() -> str:
    """Return the end of the error message for a difference of rounding size in a run that requires determinism."""
    return (
        f". Determinism was requested, so not even rounding may differ{likely_kernels()}: replace such kernels, or "
        "remove the request (deterministic=True, --training.deterministic or torch.use_deterministic_algorithms)"
    )
