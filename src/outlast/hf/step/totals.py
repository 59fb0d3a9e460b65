"""The loss, FLOPs, tokens, metrics and logs that microbatches add to a `Trainer`'s totals.

They travel in each microbatch's side values, and are added in microbatch order on every group.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch

from outlast.config.context.launch_context import launch_context
from outlast.hf.step import mean_loss
from outlast.hf.subclasses.trl import TrlMetrics
from outlast.programs.api.step import Step


class TrainerTotals:
    """Adds the side values of each step's microbatches to the trainer's totals.

    Args:
        trainer: The trainer that was passed to `survive`.
        metrics: The metrics of a TRL trainer, or None.
        num_microbatches: The number of batches in a full step.

    Attributes:
        loss: Sum of the steps' losses since the last log line; the trainer's loop has it in a local variable.
        num_added: How many of the current step's first microbatches have been added.
    """

    def __init__(self, trainer: Any, metrics: TrlMetrics | None, num_microbatches: int) -> None:
        self._trainer = trainer
        self._metrics = metrics
        self._num_microbatches = num_microbatches
        self.loss = 0.0
        self.num_added = 0

    def begin_step(self) -> None:
        """Expect the first microbatch of another step."""
        self.num_added = 0

    def add_microbatch(self, values: Mapping[str, Any], times: int = 1) -> None:
        """Add the next microbatch's loss, metrics, FLOPs and tokens, and emit its queued logs."""
        t = self._trainer
        self.num_added += 1
        if "loss" not in values:
            return
        if self._metrics:
            self._metrics.add(values)
        for logs in values.get("logs", ()):
            t.log(dict(logs))
        t.current_flos += times * values["flos"]
        t.state.num_input_tokens_seen += times * values["tokens"]
        if "is_mean" not in values and not launch_context.is_semi_sync:  # otherwise `step.loss` weights them
            self._add_loss(values["loss"])

    def end_step(self, step: Step, notify: Callable[[str], None]) -> None:
        """Add a step's remaining microbatches, extrapolated to all groups in semi-synchronous mode.

        Args:
            step: The step, after its all-reduce.
            notify: Logs a line once.
        """
        share = self._num_microbatches // len(step.values)
        for values in step.values[self.num_added :]:
            self.add_microbatch(values, share)
        if self._metrics:
            self._metrics.end_step(step.values)
        has_means = any("is_mean" in values for values in step.values)
        if has_means:
            notify(mean_loss.averaged_notice(self._trainer))
        elif any("is_summed" in values for values in step.values):
            num_ranks = launch_context.ddp_ranks or 1
            if line := mean_loss.summed_notice(self._trainer, self._num_microbatches, num_ranks):
                notify(line)
        if has_means or launch_context.is_semi_sync:
            self._add_loss(step.loss)

    def _add_loss(self, loss: float) -> None:
        t = self._trainer
        if t.args.logging_nan_inf_filter and not math.isfinite(loss):
            loss = self.loss / (1 + t.state.global_step - t._globalstep_last_logged)
        # The sum is rounded as in the trainer's loop.
        self.loss = float(torch.tensor(self.loss, device="cpu") + torch.tensor(loss, device="cpu"))


def count_tokens(trainer: Any, batch: Any, main_input: str) -> int:
    """Return the number of tokens in a batch, as `Trainer` counts them for `num_input_tokens_seen`."""
    mode = trainer.args.include_num_input_tokens_seen
    if mode in ("no", False) or main_input not in batch:
        return 0
    pad = getattr(trainer.processing_class, "pad_token_id", None)
    if mode == "non_padding" and "attention_mask" in batch:
        return int(batch["attention_mask"].sum())
    if mode == "non_padding" and pad is not None:
        return int((batch[main_input] != pad).sum())
    return batch[main_input].numel()
