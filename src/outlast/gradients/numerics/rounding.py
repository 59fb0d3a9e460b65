"""The rule by which two results of one microbatch differ only by rounding. Imports no torch."""

import math
import sys
from collections.abc import Sequence
from typing import NamedTuple

NUM_SUMS = 61
"""A prime, so that each sum takes from all rows and columns of a matrix."""
OTHER_ROUNDING = "a kernel rounds differently in another process"
VARYING_ROUNDING = "a kernel rounds differently each time"
_KERNELS = {"triton": "Triton's autotuner", "torch._inductor.compile_fx": "Inductor", "flash_attn": "flash-attn"}
_KERNELS |= {"liger_kernel": "Liger", "fla": "flash-linear-attention"}


class Summary(NamedTuple):
    """The numbers by which two computations of a microbatch are compared if their hashes differ.

    Attributes:
        loss: The mean loss.
        epsilon: The machine epsilon of the lowest precision in the forward pass.
        compilations: How many graphs the process had compiled. A new one may round differently.
        norm: The gradient's norm.
        sums: A few sums of the gradient's elements. Their relative distance estimates that of two gradients.
    """

    loss: float
    epsilon: float
    compilations: float
    norm: float
    sums: Sequence[float]

    def encode(self) -> str:
        """Return the numbers as text, which unlike JSON can hold NaN."""
        return " ".join([*map(repr, self[:4]), *(f"{number:.9g}" for number in self.sums)])

    @classmethod
    def decode(cls, text: str) -> "Summary":
        """Parse the result of `encode`."""
        loss, epsilon, compilations, norm, *sums = map(float, text.split())
        if not 0 < epsilon < 1 or len(sums) != NUM_SUMS:
            raise ValueError("invalid summary")
        return cls(loss, epsilon, compilations, norm, sums)


def is_loss_rounding(first: float, second: float, epsilon: float, at_least: float = 1e-5) -> bool:
    """Return whether two losses differ at most by rounding, given the forward pass's machine epsilon."""
    # Errors average out in a loss, unless it is itself rounded to the low precision.
    units = [math.frexp(loss)[0] * 2 / epsilon for loss in (first, second) if math.isfinite(loss)]
    is_coarse = all(math.isclose(count, round(count), rel_tol=1e-7) for count in units)
    tolerance = max(epsilon if is_coarse else epsilon / 4, at_least)
    return repr(first) == repr(second) or math.isclose(first, second, rel_tol=tolerance)


def is_gradient_rounding(first: Summary, second: Summary, at_least: float = 0.0) -> bool:
    """Return whether two gradients differ at most by rounding, or have both overflowed.

    Rounding flips a fraction of about epsilon of all ReLUs, maxima and later roundings, so the distance grows with its
    square root. That noise has no direction, so it changes the norm far less.
    """
    if not (math.isfinite(first.norm) or math.isfinite(second.norm)):
        return True
    bound = 1.5 * math.sqrt(min(first.epsilon, second.epsilon))
    is_near = math.dist(first.sums, second.sums) <= max(bound, at_least) * math.hypot(*first.sums)
    return is_near and math.isclose(first.norm, second.norm, rel_tol=max(bound / 8, at_least))


def is_rounding(first: Summary, second: Summary) -> bool:
    """Return whether two computations of a microbatch differ at most by rounding."""
    epsilon = min(first.epsilon, second.epsilon)
    return is_loss_rounding(first.loss, second.loss, epsilon) and is_gradient_rounding(first, second)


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
