"""Support for the trainers of sentence-transformers on several ranks. The library isn't imported."""

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch import nn

from outlast.config.context.launch_context import launch_context
from outlast.core.parallel import Ranks
from outlast.errors import ConfigError
from outlast.frameworks.subclasses import is_from
from outlast.programs.api.checks.collectives import reject_difference
from outlast.utils.processes.rank_env import RankEnv

_LIBRARY = "sentence_transformers"


def check_supported(trainer: Any) -> None:
    """Reject a loss that takes negatives from other ranks, whether those are the group's or only DDP's."""
    if not is_from(trainer, _LIBRARY):
        return
    losses = trainer.loss.values() if isinstance(trainer.loss, Mapping) else [trainer.loss]
    modules = [module for loss in losses if isinstance(loss, nn.Module) for module in loss.modules()]
    if not any(getattr(module, "gather_across_devices", False) for module in modules):
        return
    remedy = "remove it, and use a cached loss with a larger batch size"
    if trainer.args.world_size > 1:
        raise ConfigError(
            f"survive({type(trainer).__name__}): gather_across_devices=True makes a loss depend on other ranks' "
            f"batches: expected independent microbatches; {remedy}"
        )
    if (launch_context.ddp_ranks or 1) > 1:
        reject_difference(f"gather_across_devices=True gathers no negatives from other ranks: {remedy}")


class EvaluatorMetrics:
    """Gives all ranks the metrics of a trainer's `evaluator`, which runs on the group's first rank.

    sentence-transformers leaves that to accelerate, which sees a single process here.
    """

    _ranks: Ranks | None = None

    def share(self, trainer: Any, metrics: dict[str, Any]) -> None:
        """Add the first rank's metrics that this rank lacks. All ranks call this together."""
        if not (is_from(trainer, _LIBRARY) and trainer.evaluator is not None and dist.is_initialized()):
            return
        self._ranks = self._ranks or Ranks(RankEnv.from_env())
        first = self._ranks.first({name: v.tolist() if hasattr(v, "tolist") else v for name, v in metrics.items()})
        metrics.update(first | metrics)
