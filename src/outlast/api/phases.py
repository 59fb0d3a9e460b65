"""Further loops over a step's microbatches, such as the generator's after the discriminator's.

The protocol knows only the first loop. The later ones, the *phases*, are part of the update: the groups that committed
the step together divide a phase's microbatches and all-reduce its gradient. If that fails, or if a group replays the
step, it computes the missing microbatches itself. Exact accumulation makes the result the same.
"""

from collections.abc import Callable, Generator
from itertools import count

from outlast.api.step import Microbatch
from outlast.api.workload import CustomLoop
from outlast.engine.rescaling import rescale
from outlast.engine.tasks import Task
from outlast.gradients.accumulator import Exchange, Totals
from outlast.gradients.numerics.fixed_point_ranges import OutOfRangeError

ComputeTask = Callable[[Task], Generator[Microbatch, None, None]]
"""Yields the microbatch in slot `task.index` to the script, and adds the result to the accumulator."""


def reduce_phase(
    loop: CustomLoop, num_slots: int, compute: ComputeTask, is_shared: bool
) -> Generator[Microbatch, None, Totals]:
    """Yield this rank's microbatches of a phase, and return the phase's totals.

    Args:
        loop: The run's workload.
        num_slots: The number of microbatches in the phase.
        compute: Computes and accumulates one microbatch.
        is_shared: Whether to divide the microbatches among the groups.
    """
    engine, accumulator = loop.engine, loop.accumulator
    position, groups = engine.coordinator.position if is_shared else (0, 1)
    slots, attempts = range(num_slots), count()
    held = pending = list(slots[position::groups])

    def settle(exchange: Exchange | None = None) -> Totals | OutOfRangeError:
        try:
            return accumulator.settle(exchange, units=num_slots)
        except OutOfRangeError as e:
            return e

    while True:
        for task in accumulator.rank_tasks(pending):
            with engine.coordinator.busy():
                yield from compute(task)
        with engine.coordinator.busy():
            accumulator.join()
        loop.before_reduce()
        result = engine.coordinator.exchange(settle, len(slots[::groups])) if groups > 1 else settle()
        if isinstance(result, Totals):
            accumulator.commit(result)
            return result
        if result is None:  # a peer has failed
            pending, held, groups = sorted({*slots} - {*held}), list(slots), 1
        else:
            pending = held if rescale(engine, result, next(attempts)) else []
