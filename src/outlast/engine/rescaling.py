"""Redoing a step whose gradients don't fit the fixed-point range."""

from collections.abc import Callable, Iterable, Iterator
from itertools import count

from outlast.engine.core import Engine
from outlast.engine.step_plan import StepPlan
from outlast.engine.tasks import Task
from outlast.errors import UserError
from outlast.gradients.accumulator import Totals
from outlast.gradients.numerics.fixed_point_ranges import OutOfRangeError

MAX_RESCALES = 8
"""How often one step may be recomputed with a new fixed-point range. Deterministic microbatches need at most once."""


def rescale(engine: Engine, error: OutOfRangeError, attempt: int) -> bool:
    """Switch the accumulator to fixed-point ranges that fit the step's gradients.

    Return whether this group has to recompute its microbatches as a result.

    Raises:
        UserError: The step has been redone too often.
    """
    accumulator = engine.workload.accumulator
    ranges = accumulator.ranges
    changed = [name for name, old, new in zip(ranges.names, ranges.limits, error.limits, strict=True) if old != new]
    if attempt >= MAX_RESCALES:
        raise UserError(
            f"step {engine.step + 1} was computed {attempt + 1} times, and its gradients had a different magnitude "
            "each time: each microbatch must depend only on its number and the weights"
        )
    if changed:
        engine.events.emit("range", step=engine.step + 1, parameters=changed[:10])
    return accumulator.rescale(error.limits)


def accumulate_locally(
    engine: Engine, plan: StepPlan, tasks: Callable[[], Iterable[Task]], reduce: Callable[[], Totals]
) -> Iterator[Task]:
    """Yield the tasks of a step that this group computes alone, then store the reduced result in `plan.totals`.

    The tasks are yielded again if their gradients don't fit the accumulator's fixed-point range.
    """
    must_compute = True
    for attempt in count():
        if must_compute:
            yield from tasks()
            engine.workload.accumulator.join()
        try:
            plan.totals = reduce()
            break
        except OutOfRangeError as e:
            must_compute = plan.is_redo = rescale(engine, e, attempt)
    assert plan.totals is not None
    engine.workload.accumulator.commit(plan.totals)
