"""The decision who computes each batch of a step, and where its gradient is averaged."""

from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache


@dataclass(frozen=True)
class StepConditions:
    """What the plan of a step depends on.

    Attributes:
        num_batches: The number of the step's batches in Lightning's loop, which an epoch's end may reduce.
        accumulation: That number in a full step.
        is_replicated: Whether the run may have several processes, or has several ranks.
        num_ranks: How many of DDP's ranks, or devices, compute a batch for each batch of the loop.
        has_rank_loop: Whether they are the ranks of `--data-parallel`, and not the trainer's devices.
        multiplier: The factor by which `multiplied_batches` has raised `accumulation`.
        is_data_parallel: Whether the multiplied batches must round as on DDP's ranks.
        is_exact: Whether the run sums gradients as integers, so that their order doesn't matter.
        is_semi_sync: Whether training is semi-synchronous, where a group's batches come from anywhere in the data.
        is_sequential: Whether a batch may depend on the step's earlier ones.
        is_reduced: Whether the run's step has had its all-reduce, and so takes no more microbatches.
    """

    num_batches: int
    accumulation: int
    is_replicated: bool = False
    num_ranks: int = 1
    has_rank_loop: bool = False
    multiplier: int = 1
    is_data_parallel: bool = False
    is_exact: bool = True
    is_semi_sync: bool = False
    is_sequential: bool = False
    is_reduced: bool = False


class Action(Enum):
    """What a process does when Lightning's loop reaches a batch."""

    COMPUTE_MICROBATCH = auto()
    """It is the only process, so it computes the batch and hands the gradient to the run."""
    REPLAY = auto()
    """It applies the side effects that the group which has computed the microbatch has recorded."""
    COMPUTE_IN_ORDER = auto()
    """Like every other process, it computes the batch as Lightning does."""


@dataclass(frozen=True)
class BatchPlan:
    """The row of a `StepPlan` for one batch of Lightning's loop.

    Attributes:
        action: What each process does with it.
        slots: For each rank, the microbatch that computes the batch, or None if every process does.
        begins_share: Whether the gradient so far is set aside, because this batch is another DDP rank's first.
        averages: Whether the gradients that the ranks or shares have accumulated are averaged after its backward pass.
        adds_residual: Whether what `optimizer_zero_grad` has left of the previous gradient may be added after it.
        checks_independence: Whether its loss may be computed again, to check that the earlier batches don't affect it.
    """

    action: Action
    slots: tuple[int | None, ...]
    begins_share: bool
    averages: bool
    adds_residual: bool
    checks_independence: bool


@dataclass(frozen=True)
class StepPlan:
    """The table that `StepExecutor` follows.

    Attributes:
        batches: A row for each batch of Lightning's loop.
        microbatches: The batch and the rank of each of the run's microbatches, or None if that is empty.
        num_ranks: How many ranks compute a batch for each row.
        num_shared: How many batches, from the first, are microbatches. Every process computes the rest.
        num_shares: Each loss is multiplied by this, as on one of DDP's ranks, and the sum of the gradients divided.
        loss_scale: The `scale` of each microbatch's loss, with which the step's gradient is the sum over its batches.
        sums_by_rank: Whether each rank accumulates its own gradient. Otherwise each batch adds the ranks' mean.
    """

    batches: tuple[BatchPlan, ...]
    microbatches: tuple[tuple[int, int] | None, ...]
    num_ranks: int
    num_shared: int
    num_shares: int
    loss_scale: float
    sums_by_rank: bool

    def contents(self, number: int) -> tuple[int, int] | None:
        """Return the entry of `microbatches` for a microbatch's number in the run."""
        return self.microbatches[number % len(self.microbatches)]


@lru_cache(maxsize=16)
def plan_step(conditions: StepConditions) -> StepPlan:
    """Return the plan of a step. It fixes the order of all sums, so stored runs depend on every entry."""
    num_shared = _count_shared(conditions)
    is_all_shared = num_shared == conditions.num_batches
    num_shares = conditions.multiplier if conditions.is_data_parallel else 1
    share_size = conditions.accumulation // num_shares
    sums_by_rank = conditions.has_rank_loop and not is_all_shared
    is_averaged_last = sums_by_rank or num_shares > 1
    shared_ranks = 1 if sums_by_rank else conditions.num_ranks
    slots = {(i, rank): _slot(conditions, i, rank) for i in range(num_shared) for rank in range(shared_ranks)}

    def plan_batch(i: int) -> BatchPlan:
        is_shared = i < num_shared
        is_last = i == conditions.num_batches - 1
        shared_action = Action.REPLAY if conditions.is_replicated else Action.COMPUTE_MICROBATCH
        is_recorded_in_step = conditions.is_replicated and not conditions.is_semi_sync
        return BatchPlan(
            action=shared_action if is_shared else Action.COMPUTE_IN_ORDER,
            slots=tuple(slots.get((i, rank)) for rank in range(conditions.num_ranks)),
            begins_share=not is_shared and num_shares > 1 and i % share_size == 0,
            averages=not is_shared and is_averaged_last and is_last,
            adds_residual=is_last or (i >= num_shared - 1 and not is_averaged_last),
            checks_independence=is_recorded_in_step and 0 < i == num_shared - 1,
        )

    contents = {slot: batch_and_rank for batch_and_rank, slot in slots.items()}
    num_counted = conditions.accumulation if conditions.is_semi_sync else max(1, num_shared)
    return StepPlan(
        batches=tuple(map(plan_batch, range(conditions.num_batches))),
        microbatches=tuple(map(contents.get, range(conditions.accumulation * conditions.num_ranks))),
        num_ranks=conditions.num_ranks,
        num_shared=num_shared,
        num_shares=num_shares,
        loss_scale=(num_shares if is_all_shared else 1) / num_counted,
        sums_by_rank=sums_by_rank,
    )


def _count_shared(conditions: StepConditions) -> int:
    if conditions.is_reduced:
        return 0
    if conditions.is_sequential and not conditions.is_semi_sync:
        return min(1, conditions.num_batches)  # the first depends on no other
    return conditions.num_batches


def _slot(conditions: StepConditions, i: int, rank: int) -> int:
    """Return the microbatch of a rank's batch. Float accumulation needs each DDP rank's batches to be consecutive."""
    turn_size = 1 if conditions.is_exact else conditions.accumulation // conditions.multiplier
    turn, offset = divmod(i, turn_size)
    return (turn * conditions.num_ranks + rank) * turn_size + offset
