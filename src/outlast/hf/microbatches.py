"""The microbatches of a step, computed by the trainer's own `training_step` with the arguments that it would get.

The trainer's loop iterates over placeholders. What a microbatch adds to the trainer's counters and logs travels in its
side values, and is applied in microbatch order on every group.

With `--data-parallel N`, each loss is scaled as on one of DDP's N ranks, and the run divides the sum by N.
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch
from accelerate.utils import DistributedType
from torch import Tensor

from outlast.api.gradients import NOMINAL_TARGETS
from outlast.api.integrations.interface import IntegrationRun
from outlast.api.integrations.mixins import original_class, without_mixin
from outlast.api.integrations.subclasses import is_user_class
from outlast.api.step import Microbatch, Step
from outlast.config.launch_context import launch_context
from outlast.data.batch_contents import hash_batch
from outlast.data.batch_loading import CPU
from outlast.data.step_batches import StepBatches
from outlast.errors import ConfigError, UserError
from outlast.gradients import side_values
from outlast.gradients.gradient_hooks import unobserved_grad
from outlast.gradients.numerics.rng import RngState
from outlast.hf import mean_loss
from outlast.hf.data import StepLoader
from outlast.hf.item_counts import ItemCounter
from outlast.hf.rank_view import RankView
from outlast.hf.sharding import accelerate_states
from outlast.hf.trl import TrlMetrics, generates_completions, is_reproducible
from outlast.hf.trl_buffer import GenerationBuffer
from outlast.utils.patching import assigned, replaced


class Placeholder(dict[str, Tensor]):
    """An empty dummy batch for the `Trainer` loop to iterate over; outlast loads the real batches itself."""

    def __init__(self, main_input: str, index: int, is_last: bool) -> None:
        super().__init__(
            {
                main_input: torch.empty(0, device="cpu"),
                "attention_mask": torch.zeros(1, dtype=torch.int64, device="cpu"),
            }
        )
        self.index, self.is_last = index, is_last


class MicrobatchRunner:
    """Runs the trainer's `training_step` on the microbatches that are assigned to this replica group.

    In semi-synchronous training, a step has only this group's microbatches, from anywhere in the data.

    Args:
        trainer: The trainer that was passed to `survive`.
        steps: Provides the batches.
        metrics: The metrics of a TRL trainer, or None.
        view: How the trainer's loop counts batches.

    Attributes:
        generations: The completions of a TRL trainer that generates them before the microbatches, or None.
    """

    run: IntegrationRun
    loss = 0.0
    """Sum of the steps' losses since the last log line; the trainer's loop has it in a local variable."""
    microbatch: Microbatch | None = None
    """The microbatch that is being computed."""
    is_padding = False
    """Whether the last dummy batch had no real batch behind it, because the epoch's last step has fewer batches."""
    has_substep_hook = False
    """Whether a user's callback runs between the microbatches, which are then read and computed in their order."""
    _declared: StepBatches | None = None
    """The batches of the current step, if the run knows of them."""
    _padding = 1.0
    """The factor by which DDP would lengthen the current step, to give each rank equally many batches."""
    _is_filler = False
    """Whether the running pass only keeps this rank of a sharded model in step with the others."""
    _has_leftover = False
    """Whether the microbatch also trains on leftover batches, and so runs several backward passes."""
    _is_before_backward = False
    """Whether `training_step` is preparing inputs or computing the loss, where a backward pass isn't the last."""

    def __init__(self, trainer: Any, steps: StepLoader, metrics: TrlMetrics | None, view: RankView) -> None:
        self._trainer, self._steps, self._metrics, self._view = trainer, steps, metrics, view
        with view.generating():
            is_buffered = GenerationBuffer.is_needed(trainer)
        if is_buffered and not metrics:  # each group would serve its own buffer's slices to other microbatches
            raise ConfigError(
                f"survive({type(trainer).__name__}): it buffers completions in a copy of TRL's trainer, as Unsloth's "
                "does: expected TRL's own class or a subclass; use that"
            )
        self.generations = GenerationBuffer(trainer, steps, metrics) if metrics and is_buffered else None
        self._original: Any = without_mixin(trainer)
        self._main_input = getattr(trainer.model, "main_input_name", "input_ids")
        self._is_correctable = mean_loss.is_correctable(trainer, original_class(trainer))
        self._multiplier_warning = mean_loss.multiplier_warning(trainer)
        self._ignores_count = False
        """Whether the model has returned a mean loss regardless of `num_items_in_batch`."""
        classes = original_class(trainer).__mro__
        self._has_custom_step = any(is_user_class(cls) and "training_step" in vars(cls) for cls in classes)
        counting = self._original.get_batch_samples, getattr(trainer, "_get_num_items_in_batch", None)
        self._counts_on_cpu = all(getattr(each, "__module__", "") == "transformers.trainer" for each in counting)
        self._counter = ItemCounter(self._items_of_copies, steps.num_microbatches)
        self._gradients = list[tuple[int, int]]()
        # A generation batch is that of all ranks, so its trainer must scale losses as one process that has them all.
        self._world_size = 1 if generates_completions(trainer) else launch_context.ddp_ranks or 1
        self._counts_by_share = self._world_size > 1 and not trainer.args.average_tokens_across_devices

    def begin_step(self, step: Step, count: int) -> list[Placeholder]:
        """Start a step, and return the `count` dummy batches that the `Trainer` loop iterates over for it."""
        if not launch_context.is_semi_sync:
            self._steps.find_batches(step)
        self._step, self._microbatches, self._size = step, iter(step), len(self._steps.locate(step)[1])
        self._next: Microbatch | None = None
        self._rng: RngState | None = None
        self._applied, self._has_computed = 0, False
        self._counted: tuple[tuple[int, range], Any] | None = None
        """The step and the batches whose `num_items_in_batch` is known, and that value."""
        self._batches = dict[int, tuple[Any, dict[str, Any]]]()
        """The batches that were read to count that step's items, with their records, by index in the epoch."""
        return [Placeholder(self._main_input, i, i == count - 1) for i in range(count)]

    def advance(self, model: Any, placeholder: Placeholder) -> None:
        """Compute this group's microbatches up to the position of a dummy batch in the `Trainer` loop.

        After the step's last dummy batch, the gradient is ready.
        """
        index, size = placeholder.index, self._view.count(self._size)
        self.is_padding = not placeholder.is_last and index >= size - 1
        if index == 0:
            self._prepare()
        if placeholder.is_last:
            self._finish(model)
            self._count_step()
        elif not self.is_padding and not launch_context.is_semi_sync:
            self._compute_until(model, index)
        self._trainer.current_gradient_accumulation_steps = size

    def compute_step(self, step: Step, is_counted: bool) -> None:
        """Compute a step's gradient outside the `Trainer` loop. If `is_counted`, add it to the trainer's totals."""
        self.begin_step(step, 0)
        self._prepare()
        self._finish(self._trainer.model_wrapped)
        if is_counted:
            self._count_step()

    def _prepare(self) -> None:
        """Do the work of a step that precedes its microbatches, on every group."""
        self.train_mode()  # this moves a schedule-free optimizer's weights, which no microbatch may do
        if not is_reproducible(self._trainer):
            self._step.map(repr, (), reproducible=False)  # declares that, also if the microbatches generate
        if self.generations:
            with self._view.generating():
                self.generations.prepare(self._step)
        elif not launch_context.is_semi_sync and not self.has_substep_hook:
            self._declared = self._steps.batches_of(self._step)
            self.run.declare_batches(self._declared)
            self._offer_counts()

    def _offer_counts(self) -> None:
        """Have the groups exchange the items of their batches, if the loss needs their sum."""
        if self._declared and self._counter.is_additive and not self._ignores_count:
            self._declared.count_targets = self._counter.count_one

    def abandon(self) -> None:
        """Run the step's microbatch loop to its end and discard the gradient: a callback has stopped training."""
        while microbatch := self._next_microbatch():
            if self._trainer._sharding:  # the other ranks may already be in a collective
                self._compute(self._trainer.model_wrapped, microbatch)
            else:
                microbatch.count(0.0, 0)
        self._trainer.model.zero_grad()

    def train_mode(self) -> None:
        """Put the optimizer into training mode, as `training_step` does."""
        if callable(train := getattr(self._trainer.optimizer, "train", None)):
            train()

    def _next_microbatch(self) -> Microbatch | None:
        """Return the next microbatch, with the RNG state that the run has seeded for it."""
        microbatch, self._next = self._next, None
        if self._rng:
            self._rng.restore()
            self._rng = None
        return microbatch or next(self._microbatches, None)

    def _compute_until(self, model: Any, index: int) -> None:
        number = (self._step - 1) * self._steps.num_microbatches + index
        while (microbatch := self._next_microbatch()) and microbatch.number <= number:
            self._compute(model, microbatch)
            if microbatch.is_repeat:
                continue
            # All before it are applied, as in one process. Several ranks must call `Trainer.log` together, later.
            if microbatch.number == number - index + self._applied and self.run.ranks.size == 1:
                self._apply(microbatch.values)
            if microbatch.number == number:
                return
        self._next, self._rng = microbatch, RngState()  # callbacks run before it

    def _finish(self, model: Any) -> None:
        while microbatch := self._next_microbatch():
            self._compute(model, microbatch)
        if not self._has_computed:
            model.train()
        self._batches.clear()
        if not launch_context.is_semi_sync and not self._step.is_replaced:
            self._steps.consume(self._step, [values.get("read", {}) for values in self._step.values])

    def _count_step(self) -> None:
        """Add the step's microbatches to the trainer's totals, extrapolated to all groups in semi-synchronous mode."""
        share = self._steps.num_microbatches // len(self._step.values)
        for values in self._step.values[self._applied :]:
            self._apply(values, share)
        if self._metrics:
            self._metrics.end_step(self._step.values)
        has_means = any("is_mean" in values for values in self._step.values)
        if has_means or any("is_summed" in values for values in self._step.values):
            self.run.notify(mean_loss.notice(self._trainer))
        if has_means or launch_context.is_semi_sync:
            self._add_loss(self._step.loss)

    def _compute(self, model: Any, microbatch: Microbatch) -> None:
        """Run forward and backward of one microbatch."""
        t, (step, slot) = self._trainer, self._position(microbatch)
        size = len(self._steps.locate(step)[1])
        self._has_computed = True
        is_empty = slot >= size
        if is_empty and not t._sharding:
            return microbatch.count(0.0, 0)
        batch, record, items = self._read(step, 0 if is_empty else slot)  # all ranks must run a sharded model together
        if items is not None and self._multiplier_warning:
            self.run.notify(self._multiplier_warning)
        # DDP repeats samples until all ranks have a batch. Here the step's own batches weigh more instead.
        self._padding = (size + -size % self._steps.num_ranks) / size
        self._scale, self._microbatch_items = self._world_size / (size * self._padding), None
        # The trainer has scaled each loss so that the gradients add up: all microbatches get the same weight.
        weight = NOMINAL_TARGETS if items is None or self._counts_by_share else max(1, round(float(items) / size))
        self._weight = 0 if is_empty else weight
        if self._is_correctable and self._steps.num_microbatches > 1 and isinstance(items, Tensor):
            self._microbatch_items = 0 if is_empty else int(self._items_of([batch]))
        microbatch.report_batch(batch)
        connect = self._connected if self._steps.num_ranks > 1 and not size % self._steps.num_ranks else None
        with self.run.computing(microbatch, connect), self._computing(microbatch, size):
            trained = self._train_on_leftover(model, slot)
            trained.append((batch, self._training_step(model, batch, items, size, slot)))
        loss = sum(loss for _, loss in trained)
        if is_empty:
            microbatch.values.clear()
        else:
            flos = float(sum(self._original.floating_point_ops(b) for b, _ in trained))
            microbatch.values.update(loss=loss * self._padding / self._world_size, flos=flos)
            microbatch.values["tokens"] = sum(self._count_tokens(b) for b, _ in trained)
            microbatch.values.update({"read": record} if record else {})
            microbatch.report_own_mean(lambda: self._own_mean(batch, items, size))
        return microbatch.count(loss / self._scale, self._weight, scale=self._scale)

    def _own_mean(self, batch: Any, items: Any, size: int) -> tuple[int, float]:
        """Return a batch's number of targets, and the factor that undoes the division by those of the whole step."""
        if items is None:
            return 1, 1.0
        own = int(self._items_of([batch]))
        return own, 1.0 if self._ignores_count or not own else float(items) / size / own

    def _position(self, microbatch: Microbatch) -> tuple[int, int]:
        """Return the step whose data a microbatch has, and the index of its batch in that step."""
        steps_before, slot = divmod(microbatch.number, self._steps.num_microbatches)
        return steps_before + 1, self._steps.batch_of(slot)

    def _training_step(self, model: Any, batch: Any, items: Any, size: int, slot: int) -> float:
        """Run the trainer's `training_step` on one of `size` accumulated batches, and return the loss."""
        t = self._trainer
        t.current_gradient_accumulation_steps = size
        if self._microbatch_items is None:
            self._expect()
        else:
            items = items.as_subclass(mean_loss.TracedCount)
        if items is not None and self._counts_by_share:
            items = items / self._world_size
        if items is not None and self._padding != 1:
            items = items * self._padding
        before_backward = replaced(self, "_is_before_backward", True)
        with (
            self._view.generating(),
            self.generations.serving(slot, batch, self._has_custom_step) if self.generations else nullcontext(),
            replaced(t, "_prepare_inputs", before_backward(t._prepare_inputs)),
            replaced(t, "compute_loss", before_backward(t.compute_loss)),
            self._as_ddp_rank(size, items) if self._world_size > 1 else nullcontext(),
        ):
            loss = float(self._original.training_step(model, batch, items))
        if self._gradients and self._gradients != self._gradient_versions():
            self.run.notify(
                f"warning: {type(t).__name__}.training_step changes gradients after backward, where they are only a "
                "part of the step's sum; clip or rescale them in a callback's on_pre_optimizer_step"
            )
        self._gradients = []
        return loss

    @contextmanager
    def _as_ddp_rank(self, size: int, items: Any) -> Iterator[None]:
        """Context manager in which the trainer scales a loss as one rank does, in a step of `size` batches in all."""
        t, count = self._trainer, self._world_size
        with ExitStack() as stack:
            padded = round(size * self._padding)
            own = padded / count if padded % count else padded // count
            stack.enter_context(assigned(t, "current_gradient_accumulation_steps", own))
            stack.enter_context(assigned(t.args, "gradient_accumulation_steps", self._steps.num_microbatches // count))
            # A loss that is divided by all ranks' items is multiplied by their number. Other code gathers from one.
            for state in () if items is None or self._counts_by_share else accelerate_states(t):
                stack.enter_context(assigned(state, "num_processes", count))
            for state in accelerate_states(t) if self._has_all_ranks else ():
                stack.enter_context(assigned(state, "num_processes", count))
                stack.enter_context(assigned(state, "process_index", self.run.ranks.rank))
            yield

    @property
    def _has_all_ranks(self) -> bool:
        """Whether this group has as many ranks as DDP would have."""
        return self.run.ranks.size == self._steps.num_ranks > 1

    @contextmanager
    def _connected(self) -> Iterator[None]:
        """Context manager in which accelerate's collectives reach the ranks of this group."""
        kind = DistributedType.MULTI_CPU if self._trainer.args.device.type == "cpu" else DistributedType.MULTI_GPU
        with ExitStack() as stack:
            for state in accelerate_states(self._trainer):
                stack.enter_context(assigned(state, "distributed_type", kind))
                stack.enter_context(assigned(state, "num_processes", self.run.ranks.size))
            yield

    def _expect(self) -> None:
        """Declare the weight of the next backward pass, which a sharded model and a share need in advance."""
        if self.microbatch and (self._trainer._sharding or not self.run.is_exact):
            self.microbatch.expect(0 if self._is_filler else self._weight, scale=self._scale)

    def _train_on_leftover(self, model: Any, slot: int) -> list[tuple[Any, float]]:
        """Run a microbatch's share of the previous epoch's leftover batches. Return them with their losses.

        The first microbatch takes all, which keeps their order. But the ranks of a sharded model must run equally many
        passes, so there each microbatch takes one, or repeats one without effect.
        """
        is_sharded = bool(self._trainer._sharding)
        batches = self._steps.leftover_batches() if is_sharded or slot == 0 else []
        self._has_leftover = bool(batches)
        if not batches:
            return []
        items, size = self._items_of(batches), len(batches)
        self._is_filler = slot >= size
        share = [batches[slot % size]] if is_sharded else batches
        trained = [(batch, self._training_step(model, batch, items, size, i - size)) for i, batch in enumerate(share)]
        self._is_filler = False
        return trained if slot < size else []

    def backward_pass(self) -> AbstractContextManager[None]:
        """Return the context manager for a backward pass, which may fold if `Trainer.training_step` ends with it."""
        if self.microbatch is None or self._has_leftover or self._is_before_backward:
            return nullcontext()
        return self.run.backward_pass(self.microbatch, self._weight, self._scale)

    def after_backward(self) -> None:
        """Record the gradients' versions after `accelerator.backward`, to detect edits by a custom `training_step`."""
        if self.microbatch and self._has_custom_step and not self.run.has_one_share:
            self._gradients = self._gradient_versions()

    def _gradient_versions(self) -> list[tuple[int, int]]:
        # The run would take a read of `p.grad` for a change, and repeat the all-reduce.
        return [(id(g), g._version) for g in map(unobserved_grad, self._trainer.model.parameters()) if g is not None]

    def _read(self, step: int, slot: int) -> tuple[Any, dict[str, Any], Any]:
        """Return a batch of a step, the record of its read, and the step's `num_items_in_batch`.

        The step's other batches are read only if the loss depends on them, and their summaries don't suffice. If each
        of DDP's ranks counts its own items, the result is that count times their number.
        """
        epoch, indices = self._steps.locate(step)
        own, shares = indices[slot], 1
        if self._counts_by_share and len(indices) % self._world_size == 0:
            shares, size = self._world_size, len(indices) // self._world_size
            is_in_turns = self._steps.num_ranks > 1
            indices = indices[slot % shares :: shares] if is_in_turns else indices[slot - slot % size :][:size]
        if self._counted and self._counted[0] == (step, indices):
            return *(self._batches.pop(own, None) or self._load(epoch, own)), self._counted[1]
        if launch_context.is_semi_sync:
            self._steps.require(epoch, indices)
        batch, record = self._load(epoch, own)
        if original_class(self._trainer).get_batch_samples.__module__.startswith("transformers."):
            items = self._items_of([batch])
            if items is None or self._ignores_count:
                return batch, record, items
        items = self._counter.from_total(self._declared.total_targets(indices)) if self._declared else None
        if items is None:
            items = self._read_and_count(epoch, indices, own, batch)
        self._counted = (step, indices), items if items is None or shares == 1 else items * shares
        return batch, record, self._counted[1]

    def _load(self, epoch: int, index: int) -> tuple[Any, dict[str, Any]]:
        """Return a batch on its device, and the record of its read."""
        record = dict[str, Any]()
        if self._declared:
            return self._steps.to_device(self._declared.read(index, record)), record
        return self._steps.read(epoch, index, record), record

    def _read_and_count(self, epoch: int, indices: range, own: int, batch: Any) -> Any:
        """Return `num_items_in_batch` for the batches with these indices, given the one at index `own`."""
        if self._declared:
            self._declared.prefetch(indices)
        is_shared = self._declared is not None and self.run.num_groups * self.run.ranks.size > 1
        is_check = self._counter.is_additive is None and is_shared and len(indices) > 1
        own_hash = is_check and hash_batch(batch)
        self._batches = {index: self._load(epoch, index) for index in indices if index != own}
        batches = [batch if index == own else self._batches[index][0] for index in indices]
        if not is_check or hash_batch(batch) != own_hash:  # the other reads have overwritten it, as in one process
            return self._items_of(batches)
        items = self._counter.check(batches, self._items_of, self.run.tracker)
        self._offer_counts()
        return items

    def _items_of_copies(self, batch: Any, copies: int) -> Any:
        """Return the items in copies of one batch. Only custom code gets it on the device, which costs a wait."""
        if self._counts_on_cpu:
            return self._original.get_batch_samples(iter([batch] * copies), copies, CPU)[1]
        return self._items_of([self._steps.to_device(batch)] * copies)

    def _items_of(self, batches: list[Any]) -> Any:
        return self._original.get_batch_samples(iter(batches), len(batches), self._trainer.args.device)[1]

    @contextmanager
    def _computing(self, microbatch: Microbatch, size: int) -> Iterator[None]:
        """Context manager that sets the trainer's gradient accumulation state for computing one microbatch."""
        t = self._trainer
        with (
            replaced(self, "microbatch", microbatch),
            assigned(t.accelerator, "sync_gradients", self._position(microbatch)[1] >= size - self._steps.num_ranks),
            t._as_main_process(),
            self._metrics.collecting(microbatch.values) if self._metrics else nullcontext(),
        ):
            yield

    def corrected(self, loss: Any) -> Any:
        """Return the result of `compute_loss`, scaled if it is a mean that transformers would fail to average."""
        if self.microbatch is None or self._microbatch_items is None:
            return loss
        if isinstance(loss, mean_loss.TracedCount):
            loss = loss.as_subclass(Tensor)
        elif launch_context.ddp_ranks:
            self.microbatch.values["is_summed"] = True
        else:
            self._ignores_count, self._weight = True, self._microbatch_items
            loss = loss * (1 / self._trainer.current_gradient_accumulation_steps)
            self.microbatch.values["is_mean"] = True
        self._expect()
        return loss

    def defer_log(self, logs: Mapping[str, Any]) -> bool:
        """Queue a `Trainer.log` call made during a microbatch, so that every group logs it later.

        Return False if no microbatch is running or the values can't be sent to other groups.
        """
        if self.microbatch is None:
            return False
        logs = {name: value.item() if isinstance(value, np.generic) else value for name, value in logs.items()}
        try:
            side_values.encode(logs)
        except UserError:
            return False
        self.microbatch.values.setdefault("logs", []).append(logs)
        return True

    def _count_tokens(self, batch: Any) -> int:
        """Return the number of tokens in a batch, as `Trainer` counts them for `num_input_tokens_seen`."""
        mode = self._trainer.args.include_num_input_tokens_seen
        if mode in ("no", False) or self._main_input not in batch:
            return 0
        pad = getattr(self._trainer.processing_class, "pad_token_id", None)
        if mode == "non_padding" and "attention_mask" in batch:
            return int(batch["attention_mask"].sum())
        if mode == "non_padding" and pad is not None:
            return int((batch[self._main_input] != pad).sum())
        return batch[self._main_input].numel()

    def _apply(self, values: Mapping[str, Any], times: int = 1) -> None:
        """Add a microbatch's loss, metrics, FLOPs and tokens to the trainer's totals, and emit its queued logs."""
        t = self._trainer
        self._applied += 1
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

    def _add_loss(self, loss: float) -> None:
        t = self._trainer
        if t.args.logging_nan_inf_filter and not math.isfinite(loss):
            loss = self.loss / (1 + t.state.global_step - t._globalstep_last_logged)
        self.loss = float(
            torch.tensor(self.loss, device="cpu") + torch.tensor(loss, device="cpu")
        )  # rounded as in the trainer's loop
