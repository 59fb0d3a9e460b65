"""Writes to weights in `training_step`, which only a sequential step may make.

Those of its microbatch are undone, and repeated in the update.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain

from torch import Tensor

from outlast.lightning.ranks.rank_strategy import has_rank_loop
from outlast.lightning.step.batch_sharing import TRIAL_STEPS
from outlast.lightning.step.context import StepState
from outlast.lightning.step.gradients import optimized_parameters
from outlast.programs.effects.weights import recording_writes, sampled_contents, writable_parameters

WRITTEN_WEIGHTS = "a weight that training_step writes"
WATCHED_STEPS = 16
"""A run looks for writes to a teacher in its first steps. One that starts as a copy changes only after an update."""


def recording_weight_writes(state: StepState) -> AbstractContextManager[dict[Tensor, Tensor]]:
    """Return the context manager for a microbatch that undoes its writes to parameters, if it may make any."""
    is_known = state.context.sharing.writes_weights
    num_committed = state.context.run.step
    if not is_known and num_committed >= WATCHED_STEPS:
        return nullcontext({})
    trained, others = _writable_parameters(state)
    # Once the optimizer has its state, a copy of the trained weights would raise the peak memory.
    return recording_writes([*trained, *others] if is_known or num_committed == 0 else others, is_known)


@contextmanager
def noting_weight_writes(state: StepState) -> Iterator[None]:
    """Context manager for a batch that every group computes, which notes if it writes to a parameter."""
    is_watched = not state.context.sharing.writes_weights and state.context.run.step < TRIAL_STEPS
    parameters = [*chain(*_writable_parameters(state))] if is_watched else []
    signatures = sampled_contents(parameters)
    yield
    if signatures != sampled_contents(parameters):
        note_written_weights(state)


def note_written_weights(state: StepState) -> None:
    """Make the later steps sequential, because `training_step` has written to a weight."""
    state.context.sharing.writes_weights = True
    if state.num_shares > 1:
        state.context.run.notify(
            f"warning: training_step writes to weights, which it does once for each of {state.num_shares} ranks' "
            "batches here, and once in all under DDP: move that code to on_before_optimizer_step"
        )


def _writable_parameters(state: StepState) -> tuple[list[Tensor], list[Tensor]]:
    """Return the trained and the other parameters to which `training_step` may write in this step."""
    trainer = state.context.trainer
    has_devices = not has_rank_loop(trainer) and trainer.world_size > 1
    if state.plan.num_shared > 1 or has_devices or state.span.leased or state.has_zero_grad_hook:
        return [], []
    return writable_parameters(trainer.lightning_module, [p for p in optimized_parameters(trainer) if p.requires_grad])
