"""Combines what the ranks of a mesh report about one microbatch: their losses, targets and gradient weights."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from outlast.errors import UserError

_TOLERANCE = 1e-2
"""The relative difference up to which two ranks' losses are taken for the same one, which may be in bfloat16."""


class Report(NamedTuple):
    """One rank's part of a microbatch.

    Attributes:
        part: Identifies the targets. Ranks with the same ones, such as tensor-parallel ranks, count once.
        loss: The loss, summed over the targets.
        weight: The number of targets.
        factor: The multiplier that this rank's loss needs for its gradients, if it ran a backward pass.
        is_plain: Whether the loss is that of plain `backward()` calls, which the script hasn't reported.
    """

    part: int
    loss: float
    weight: int
    factor: float | None
    is_plain: bool = False


def combine(by_rank: Sequence[Report | None], own_rank: int, number: int) -> tuple[float, int, float]:
    """Return a microbatch's summed loss, number of targets and gradient multiplier, from all ranks' reports.

    Only rank 0 gets the loss and targets; others get zeros.

    Raises:
        UserError: The reports contradict each other, or there is none.
    """
    reports = [Report(*each) if each else None for each in by_rank]
    if not any(reports):
        raise UserError(
            f"no rank reported a loss for microbatch {number}: call microbatch.backward(loss, num_targets), or after "
            "a pipeline's step, microbatch.count(loss, num_targets) on its last stage"
        )
    parts = dict[int, tuple[int, Report]]()
    for rank, report in enumerate(reports):
        if report and report.weight:
            first_rank, first = parts.setdefault(report.part, (rank, report))
            if not _is_same(first, report):
                raise UserError(
                    f"in microbatch {number}, rank {first_rank} has the loss {first.loss / first.weight:.6g} on "
                    f"{first.weight} targets and rank {rank} has {report.loss / report.weight:.6g} on {report.weight}: "
                    "expected the same along the mesh dimensions tp and pp; give these ranks the same batch and report "
                    "its whole loss, or name the dimension dp"
                )
    factors = [report.factor for report in reports if report and report.weight and report.factor]
    if any(not math.isclose(factor, factors[0], rel_tol=1e-12) for factor in factors):
        raise UserError(
            f"the ranks of microbatch {number} have different numbers of targets, but ran backward on unweighted "
            "losses: use microbatch.backward(loss, num_targets), or multiply the loss by num_targets * microbatch.scale"
        )
    counted = [] if own_rank else [report for _, (_, report) in sorted(parts.items())]
    return sum((r.loss for r in counted), 0.0), sum(r.weight for r in counted), factors[0] if factors else 0.0


def count_plain_parts(by_rank: Sequence[Report | None]) -> int:
    """Return the number of a microbatch's parts, even those without targets, if any has a plain loss, or else 0."""
    reports = [Report(*each) for each in by_rank if each]
    return len({report.part for report in reports}) if any(report.is_plain for report in reports) else 0


def _is_same(a: Report, b: Report) -> bool:
    is_finite = math.isfinite(a.loss) and math.isfinite(b.loss)
    return a.weight == b.weight and (not is_finite or math.isclose(a.loss, b.loss, rel_tol=_TOLERANCE, abs_tol=1e-6))
