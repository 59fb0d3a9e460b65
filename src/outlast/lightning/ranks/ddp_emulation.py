"""Sets up the hooks and logs of a `fit` for the ranks of `--data-parallel`. Uses private names of Lightning."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from outlast.config.context.training_context import TrainingContext
from outlast.lightning.ranks.ddp_ranks import check_differences, honoring_sync_dist, reducing_turns
from outlast.lightning.ranks.multiplied_batches import device_multiplier
from outlast.lightning.ranks.rank_attributes import RankAttributes
from outlast.lightning.ranks.rank_hooks import RankHooks
from outlast.lightning.ranks.rank_setup import why_no_rank_loop
from outlast.lightning.ranks.rank_strategy import has_rank_loop, num_loop_ranks
from outlast.lightning.step.context import FitContext
from outlast.lightning.step.rank_effects import RankLoop
from outlast.utils.patching import replaced


def emulate_ddp(
    context: FitContext, training: TrainingContext, load: Callable[[], Any], cleanup: ExitStack
) -> RankLoop | None:
    """Make hooks and logs cover the ranks of `--data-parallel`, and report what still differs from DDP.

    Args:
        context: The objects shared across the `fit`.
        training: What the launch means for this training.
        load: Returns the batch of the loop's current index, on the device, for the rank for which the process works.
        cleanup: Undoes the changes.

    Returns:
        The rank loop's objects, if the `fit` has that loop.
    """
    trainer = context.trainer
    sampling = context.data.sampling
    if sampling.is_outdated:
        context.run.notify(sampling.notice)
    if device_multiplier(trainer) > 1 and (line := why_no_rank_loop(trainer, sampling, training)):
        context.run.notify(line)
    rank_loop = None
    if has_rank_loop(trainer):
        rank_loop = RankLoop(RankHooks(context, load), RankAttributes(context.watcher, num_loop_ranks(trainer)))
        results = trainer.fit_loop.epoch_loop._results
        cleanup.enter_context(rank_loop.hooks.installed())
        cleanup.enter_context(replaced(results, "log", partial(rank_loop.attributes.log, results.log)))
    elif sampling.num_ranks > num_loop_ranks(trainer):
        cleanup.enter_context(reducing_turns(trainer, device_multiplier(trainer)))
    else:
        return None
    cleanup.enter_context(honoring_sync_dist(trainer))
    check_differences(trainer, context.data.loaders)
    return rank_loop
