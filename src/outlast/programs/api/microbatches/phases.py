"""Further loops over a step's microbatches, such as the generator's after the discriminator's.

The protocol knows only the first loop. The later ones, the *phases*, are part of the update: the groups that committed
the step together divide a phase's microbatches and all-reduce its gradient. If that fails, or if a group replays the
step, it computes the missing microbatches itself. Exact sums or fixed shares make the result the same.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial

from outlast.core.engine.rescaling import reduce_in_range
from outlast.core.engine.tasks import Task
from outlast.core.gradients.interface import Totals
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import Microbatch

ComputeTask = Callable[[Task], Generator[Microbatch]]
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
    engine = loop.engine
    accumulator = loop.accumulator
    position, groups = engine.coordinator.position if is_shared else (0, 1)
    slots = range(num_slots)

    def accumulate(indices: Sequence[int]) -> Iterator[Microbatch]:
        for task in accumulator.rank_tasks(indices):
            with engine.coordinator.busy():
                yield from compute(task)
        with engine.coordinator.busy():
            engine.join_ranks()
        loop.before_reduce()

    size = accumulator.shares.term_size if accumulator.shares else 1
    held = [slot for slot in slots if slot // size % groups == position]
    settle = partial(accumulator.settle, num_microbatches=num_slots)
    totals = None
    yield from accumulate(held)
    if groups > 1:
        exchange = partial(engine.coordinator.exchange, settle, len(slots[:: size * groups]) * size)
        totals = yield from reduce_in_range(engine, exchange, partial(accumulate, held))
        if totals is None:  # a peer has failed
            yield from accumulate([slot for slot in slots if slot not in held])
    totals = totals or (yield from reduce_in_range(engine, settle, partial(accumulate, slots)))
    accumulator.commit(totals)
    return totals
