"""Computes this group's microbatches of a step with torchtitan's own forward and backward call."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from outlast.core.parallel.shards import local
from outlast.frameworks.interface import IntegrationRun
from outlast.programs.api.step import Microbatch, Step
from outlast.titan import internals
from outlast.titan.data import TrainingData
from outlast.titan.router_statistics import RouterStatistics
from outlast.utils.patching import replaced

KEY = "outlast.titan"
"""The key of this module's record in `microbatch.values`."""


class MicrobatchLoop:
    """Runs the loop over a step's microbatches. One is a gradient accumulation step of torchtitan.

    torchtitan divides each loss by the step's number of targets, which a group doesn't know in advance. So it is given
    a constant instead, and outlast divides the summed gradient.

    Args:
        trainer: torchtitan's trainer.
        model: This rank's pipeline stages.
        data: The source of the batches.
        is_semi_sync: Whether training is semi-synchronous.
    """

    def __init__(self, trainer: Any, model: nn.Module, data: TrainingData, is_semi_sync: bool) -> None:
        self._trainer = trainer
        self._data = data
        self._is_semi_sync = is_semi_sync
        self._core = internals.core(trainer)
        self._dims = internals.parallel_dims(trainer)
        self._forward_backward: Callable[..., Any] = getattr(self._core, internals.FORWARD_BACKWARD)
        self._has_loss = not self._dims.pp_enabled or self._core.pp_has_last_stage
        self._has_aux_loss = internals.auxiliary_losses(trainer.config)[0]
        self.statistics = RouterStatistics(model)
        self._step_ratios: Tensor | None = None
        self._num_flops = 0

    def run(self, step: Step, run: IntegrationRun) -> internals.PassResult | None:
        """Compute a step's gradient. Return what this rank logs about it, or None if the step has no update."""
        self._step_ratios = None
        self._num_flops = 0
        self._data.begin_step(step)
        with internals.once_per_step(self._trainer):
            for microbatch in step:
                with run.computing(microbatch):
                    self._compute(microbatch)
        self._data.end_step(step)
        records = [values[KEY] for values in step.values if KEY in values]
        if step.skipped or step.is_replaced or not step.weight or not records:
            return None
        to_mean = 1 / (records[0]["scale"] * step.weight)
        self.statistics.put([record["statistics"] for record in records], to_mean)
        loss = sum(record["loss"] for record in records) / max(1, sum(record["targets"] for record in records))
        # `train_step` has counted one target on each data-parallel rank, and derives this rank's mean loss from that.
        share = torch.tensor(loss / internals.data_parallel(self._trainer)[1], device=self._core.device)
        metrics = [_rescaled(each, to_mean) for record in records for each in record.get("metrics", ())]
        return internals.PassResult(share, metrics, self._num_flops)

    def _compute(self, microbatch: Microbatch) -> None:
        scale = microbatch.scale
        if (batches := self._read(microbatch)) is None:
            microbatch.count(0.0, 0)
            return
        microbatch.report_batch(batches)
        counts = internals.token_counts(batches)
        targets = int(counts[0])
        weight = self._own_share(targets) if self._has_loss else 0
        divisors = (self._ratios(batches, counts) / scale).float()
        microbatch.expect(weight, max(1, weight) * scale)
        with microbatch.backward_pass():
            result = internals.forward_backward(self._trainer, self._forward_backward, batches, divisors)
        total = float(local(result.loss.detach())) / scale if self._has_loss else 0.0
        microbatch.count(total / max(1, weight), weight)
        record = {"loss": total, "targets": targets, "scale": scale, "statistics": self.statistics.take()}
        microbatch.values[KEY] = record | ({"metrics": result.loss_metrics} if result.loss_metrics else {})
        if not microbatch.is_repeat:
            self._num_flops += result.num_flops

    def _read(self, microbatch: Microbatch) -> list[Any] | None:
        """Return a microbatch's batches, and add them to torchtitan's throughput and loading time."""
        processor = self._trainer.metrics_processor
        started_at = time.perf_counter()
        if (batches := self._data.read(microbatch.number)) is None:
            return None
        processor.data_loading_times.append(time.perf_counter() - started_at)
        return self._generated(batches, is_counted=not microbatch.is_repeat)

    def _generated(self, batches: Sequence[Any], is_counted: bool) -> list[Any]:
        """Pass batches through the trainer's generator, which counts their tokens and which a subclass may extend."""
        processor = self._trainer.metrics_processor
        tokens = processor.ntokens_since_last_log
        with replaced(processor, "data_loading_times", []):
            generated = internals.generate_batches(self._trainer, batches)
        if not is_counted:
            processor.ntokens_since_last_log = tokens
        return generated

    def _own_share(self, targets: int) -> int:
        """Return this rank's share of the targets that context-parallel ranks divide. Only the shares' sum matters."""
        index = self._dims.get_mesh("cp").get_local_rank() if self._dims.cp_enabled else 0
        return len(range(index, targets, self._dims.cp))

    def _ratios(self, batches: Sequence[Any], counts: Tensor) -> Tensor:
        """Return each of the step's token counts relative to its targets, so that one division normalizes all losses.

        A semi-synchronous group's microbatches aren't known in advance, so each has its own ratios.
        """
        if not (self._has_aux_loss or internals.has_several_objectives(batches[0])):
            return torch.ones(len(counts), dtype=torch.float64, device="cpu")
        if self._is_semi_sync:
            return self._relative(counts)
        if self._step_ratios is None:
            step_batches = [batch for each in self._data.read_step() for batch in each]
            self._step_ratios = self._relative(internals.token_counts(self._generated(step_batches, is_counted=False)))
        return self._step_ratios

    def _relative(self, counts: Tensor) -> Tensor:
        if (mesh := internals.data_parallel_mesh(self._trainer)) is not None:
            dist.all_reduce(counts := counts.to(self._core.device, copy=True), group=mesh.get_group())
        counts = counts.cpu().double().clamp_min(1)
        return counts / counts[0]


def _rescaled(metrics: Mapping[str, float], factor: float) -> dict[str, float]:
    """Return a loss function's metrics, with a factor applied to those that it has divided like the loss."""
    return {name: value * factor if internals.is_divided_like_loss(name) else value for name, value in metrics.items()}
