"""One microbatch, computed by the trainer's own `training_step` with the arguments that it would get."""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import numpy as np
from accelerate.utils import DistributedType

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients import side_values
from outlast.core.gradients.gradient_hooks import unobserved_grad
from outlast.errors import UserError
from outlast.frameworks.interface import IntegrationRun
from outlast.frameworks.mixins import original_class, without_mixin
from outlast.frameworks.subclasses import is_user_class
from outlast.hf.batches.rank_view import RankView
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.sharding import accelerate_states
from outlast.hf.step.loss_scaling import LossScaling
from outlast.hf.step.microbatch_reader import MicrobatchReader
from outlast.hf.step.totals import count_tokens
from outlast.hf.subclasses.trl import TrlMetrics, generates_completions
from outlast.hf.subclasses.trl_buffer import GenerationBuffer
from outlast.programs.api.step import Microbatch
from outlast.utils.patching import assigned, replaced


class MicrobatchComputer:
    """Runs `training_step` for a microbatch, and receives its calls of `compute_loss`, `backward` and `log`.

    Args:
        trainer: The trainer that was passed to `survive`.
        run: Its run.
        steps: Provides the batches.
        view: How the trainer's loop counts batches.
        metrics: The metrics of a TRL trainer, or None.
        generations: The completions of a TRL trainer that generates them before the microbatches, or None.

    Attributes:
        reader: Reads the batches, and counts their items.
        main_input: The name of the model's main input.
    """

    _microbatch: Microbatch | None = None
    """The microbatch that is being computed."""
    _is_filler = False
    """Whether the running pass only keeps this rank of a sharded model in step with the others."""
    _has_leftover = False
    """Whether the microbatch also trains on leftover batches, and so runs several backward passes."""
    _is_before_backward = False
    """Whether `training_step` is preparing inputs or computing the loss, where a backward pass isn't the last."""

    def __init__(
        self,
        trainer: Any,
        run: IntegrationRun,
        steps: StepLoader,
        view: RankView,
        metrics: TrlMetrics | None,
        generations: GenerationBuffer | None,
    ) -> None:
        self._trainer = trainer
        self._original: Any = without_mixin(trainer)
        self._run = run
        self._steps = steps
        self._view = view
        self._metrics = metrics
        self._generations = generations
        self.main_input: str = getattr(trainer.model, "main_input_name", "input_ids")
        # A generation batch is that of all ranks, so its trainer must scale losses as one process that has them all.
        world_size = 1 if generates_completions(trainer) else launch_context.ddp_ranks or 1
        self.reader = MicrobatchReader(trainer, run, steps, world_size)
        self._scaling = LossScaling(trainer, run, steps, self.reader, world_size)
        classes = original_class(trainer).__mro__
        self._has_custom_step = any(is_user_class(cls) and "training_step" in vars(cls) for cls in classes)
        self._gradients = list[tuple[int, int]]()
        """The gradients' versions after a custom `training_step` has called `backward`."""

    def compute(self, model: Any, microbatch: Microbatch) -> None:
        """Run forward and backward of one microbatch."""
        scaling = self._scaling
        step, slot = self._position(microbatch)
        size = len(self._steps.locate(step)[1])
        is_empty = slot >= size
        if is_empty and not self._trainer._sharding:  # all ranks must run a sharded model together
            return microbatch.count(0.0, 0)
        batch, record, items = self.reader.read(step, 0 if is_empty else slot)
        scaling.begin_microbatch(batch, items, size, is_empty)
        microbatch.report_batch(batch)
        connect = self._connected if self._steps.num_ranks > 1 and not size % self._steps.num_ranks else None
        with self._run.computing(microbatch, connect), self._computing(microbatch, size):
            trained = self._train_on_leftover(model, slot)
            trained.append((batch, self._training_step(model, batch, items, size, slot)))
        loss = sum(loss for _, loss in trained)
        if is_empty:
            microbatch.values.clear()
        else:
            flos = float(sum(self._original.floating_point_ops(b) for b, _ in trained))
            microbatch.values.update(loss=scaling.logged_loss(loss), flos=flos)
            microbatch.values["tokens"] = sum(count_tokens(self._trainer, b, self.main_input) for b, _ in trained)
            microbatch.values.update({"read": record} if record else {})
            microbatch.report_own_mean(lambda: scaling.own_mean(batch, items, size))
        return microbatch.count(loss / scaling.scale, scaling.weight, scale=scaling.scale)

    def _position(self, microbatch: Microbatch) -> tuple[int, int]:
        """Return the step whose data a microbatch has, and the index of its batch in that step."""
        steps_before, slot = divmod(microbatch.number, self._steps.num_microbatches)
        return steps_before + 1, self._steps.batch_of(slot)

    @contextmanager
    def _computing(self, microbatch: Microbatch, size: int) -> Iterator[None]:
        """Context manager that sets the trainer's gradient accumulation state for computing one microbatch."""
        t = self._trainer
        with (
            replaced(self, "_microbatch", microbatch),
            assigned(t.accelerator, "sync_gradients", self._position(microbatch)[1] >= size - self._steps.num_ranks),
            t._as_main_process(),
            self._metrics.collecting(microbatch.values) if self._metrics else nullcontext(),
        ):
            yield

    @contextmanager
    def _connected(self) -> Iterator[None]:
        """Context manager in which accelerate's collectives reach the ranks of this group."""
        kind = DistributedType.MULTI_CPU if self._trainer.args.device.type == "cpu" else DistributedType.MULTI_GPU
        with ExitStack() as stack:
            for state in accelerate_states(self._trainer):
                stack.enter_context(assigned(state, "distributed_type", kind))
                stack.enter_context(assigned(state, "num_processes", self._run.ranks.size))
            yield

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
        items = self.reader.items_of(batches)
        size = len(batches)
        self._is_filler = slot >= size
        share = [batches[slot % size]] if is_sharded else batches
        trained = [(batch, self._training_step(model, batch, items, size, i - size)) for i, batch in enumerate(share)]
        self._is_filler = False
        return trained if slot < size else []

    def _training_step(self, model: Any, batch: Any, items: Any, size: int, slot: int) -> float:
        """Run the trainer's `training_step` on one of `size` accumulated batches, and return the loss."""
        t = self._trainer
        t.current_gradient_accumulation_steps = size
        if not self._scaling.may_correct:
            self._expect()
        items = self._scaling.items_argument(items)
        before_backward = replaced(self, "_is_before_backward", True)
        with (
            self._view.generating(),
            self._generations.serving(slot, batch, self._has_custom_step) if self._generations else nullcontext(),
            replaced(t, "_prepare_inputs", before_backward(t._prepare_inputs)),
            replaced(t, "compute_loss", before_backward(t.compute_loss)),
            self._scaling.as_ddp_rank(size, items),
        ):
            loss = float(self._original.training_step(model, batch, items))
        if self._gradients and self._gradients != self._gradient_versions():
            self._run.notify(
                f"warning: {type(t).__name__}.training_step changes gradients after backward, where they are only a "
                "part of the step's sum; clip or rescale them in a callback's on_pre_optimizer_step"
            )
        self._gradients = []
        return loss

    def _expect(self) -> None:
        """Declare the weight of the next backward pass, which a sharded model and a share need in advance."""
        if self._microbatch and (self._trainer._sharding or not self._run.is_exact):
            self._microbatch.expect(0 if self._is_filler else self._scaling.weight, scale=self._scaling.scale)

    # Calls from `training_step` ----------------------------------------------------------------------

    def corrected(self, loss: Any) -> Any:
        """Return the result of `compute_loss`, scaled if it is a mean that transformers would fail to average."""
        if self._microbatch is None or not self._scaling.may_correct:
            return loss
        loss = self._scaling.corrected(loss, self._microbatch.values)
        self._expect()
        return loss

    def backward_pass(self) -> AbstractContextManager[None]:
        """Return the context manager for a backward pass, which may fold if `Trainer.training_step` ends with it."""
        if self._microbatch is None or self._has_leftover or self._is_before_backward:
            return nullcontext()
        return self._run.backward_pass(self._microbatch, self._scaling.weight, self._scaling.scale)

    def after_backward(self) -> None:
        """Record the gradients' versions after `accelerator.backward`, to detect edits by a custom `training_step`."""
        if self._microbatch and self._has_custom_step and not self._run.has_one_share:
            self._gradients = self._gradient_versions()

    def _gradient_versions(self) -> list[tuple[int, int]]:
        # The run would take a read of `p.grad` for a change, and repeat the all-reduce.
        return [(id(g), g._version) for g in map(unobserved_grad, self._trainer.model.parameters()) if g is not None]

    def defer_log(self, logs: Mapping[str, Any]) -> bool:
        """Queue a `Trainer.log` call made during a microbatch, so that every group logs it later.

        Return False if no microbatch is running or the values can't be sent to other groups.
        """
        if self._microbatch is None:
            return False
        logs = {name: value.item() if isinstance(value, np.generic) else value for name, value in logs.items()}
        try:
            side_values.encode(logs)
        except UserError:
            return False
        self._microbatch.values.setdefault("logs", []).append(logs)
        return True
