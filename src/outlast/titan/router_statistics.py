"""Statistics that forward passes leave for the optimizer's hooks, such as the number of tokens of each expert."""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from outlast.core.parallel.shards import local
from outlast.titan import internals


class RouterStatistics:
    """Takes each microbatch's statistics out of a model, and puts those of the whole step back before the update.

    Each group then moves its expert bias as if it had computed all microbatches. The statistics are this rank's:
    torchtitan's hooks reduce them over the ranks.
    """

    def __init__(self, model: nn.Module) -> None:
        names = (*internals.COUNTERS, internals.AUX_LOSS_SUM)
        modules = [*model.modules()]
        self._counters = [(module, name) for name in names for module in modules if name in module._buffers]
        self._maxima = [module for module in modules if internals.MAX_LOGITS in vars(module)]
        self._model = model

    def take(self) -> dict[str, Any]:
        """Return and reset the statistics. There is one tensor per kind, so that few are sent."""
        record: dict[str, Any] = {
            name: torch.cat([tensor.flatten() for tensor in tensors]).cpu() for name, tensors in self._tensors().items()
        }
        if self._maxima:
            record[internals.MAX_LOGITS] = [torch.stack(logits).amax(0).cpu() for logits in self._logits()]
        self.clear()
        return record

    def put(self, records: Sequence[Mapping[str, Any]], aux_loss_factor: float) -> None:
        """Set the statistics to the total of some results of `take`, in their order.

        Args:
            records: One for each microbatch of a step.
            aux_loss_factor: Converts the sum of the auxiliary losses to their mean over the step.
        """
        for name, tensors in self._tensors().items():
            total: Tensor = functools.reduce(torch.add, (record[name] for record in records))
            total = total * aux_loss_factor if name == internals.AUX_LOSS_SUM else total
            parts = total.to(tensors[0].device).split([tensor.numel() for tensor in tensors])
            for tensor, part in zip(tensors, parts, strict=True):
                tensor.copy_(part.view_as(tensor))
        for i, logits in enumerate(self._logits()):
            device = next(self._model.parameters()).device
            logits[:] = [record[internals.MAX_LOGITS][i].to(device) for record in records]

    def clear(self) -> None:
        """Reset the statistics. torchtitan doesn't reset those that no hook reads."""
        for module, name in self._counters:
            local(module.get_buffer(name)).zero_()
        for logits in self._logits():
            logits.clear()

    def _tensors(self) -> dict[str, list[Tensor]]:
        tensors: dict[str, list[Tensor]] = {}
        for module, name in self._counters:
            tensors.setdefault(name, []).append(local(module.get_buffer(name)))
        return tensors

    def _logits(self) -> list[list[Tensor]]:
        return [getattr(module, internals.MAX_LOGITS) for module in self._maxima]
