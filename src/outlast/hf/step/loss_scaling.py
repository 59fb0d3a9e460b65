"""How a `Trainer` scales a microbatch's loss, and which weight the run therefore gives to its gradient.

With `--data-parallel N`, each loss is scaled as on one of DDP's N ranks, and the run divides the sum by N.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

from torch import Tensor

from outlast.config.context.launch_context import launch_context
from outlast.frameworks.interface import IntegrationRun
from outlast.frameworks.mixins import original_class
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.sharding import accelerate_states
from outlast.hf.step import mean_loss
from outlast.hf.step.microbatch_reader import MicrobatchReader
from outlast.programs.api.state.gradients import NOMINAL_TARGETS
from outlast.utils.patching import assigned


class LossScaling:
    """Has the trainer scale the current microbatch's loss as it would without outlast, and knows the resulting factors.

    Args:
        trainer: The trainer that was passed to `survive`.
        run: Its run.
        steps: Provides the batches.
        reader: Counts their items.
        world_size: The number of DDP's ranks for which losses are scaled.

    Attributes:
        weight: The microbatch's weight in the mean of the step's gradients.
        scale: The factor that the trainer has applied to its loss.
    """

    def __init__(
        self, trainer: Any, run: IntegrationRun, steps: StepLoader, reader: MicrobatchReader, world_size: int
    ) -> None:
        self._trainer = trainer
        self._run = run
        self._steps = steps
        self._reader = reader
        self._world_size = world_size
        self._is_correctable = mean_loss.is_correctable(trainer, original_class(trainer))
        self._multiplier_warning = mean_loss.multiplier_warning(trainer)
        self.weight = 0
        self.scale = 1.0
        self._padding = 1.0
        """The factor by which DDP would lengthen the current step, to give each rank equally many batches."""
        self._own_items: int | None = None
        """The items of the microbatch alone, if its loss may be a mean that needs correction."""

    def begin_microbatch(self, batch: Any, items: Any, size: int, is_empty: bool) -> None:
        """Choose the weight and the scale of a microbatch.

        Args:
            batch: Its batch.
            items: The step's `num_items_in_batch`.
            size: The number of batches in the step.
            is_empty: Whether the step has no batch for this microbatch, so that `batch` must have no effect.
        """
        if items is not None and self._multiplier_warning:
            self._run.notify(self._multiplier_warning)
        # DDP repeats samples until all ranks have a batch. Here the step's own batches weigh more instead.
        self._padding = (size + -size % self._steps.num_ranks) / size
        self.scale = self._world_size / (size * self._padding)
        # The trainer has scaled each loss so that the gradients add up: all microbatches get the same weight.
        if items is None or self._reader.counts_by_share:
            weight = NOMINAL_TARGETS
        else:
            weight = max(1, round(float(items) / size))
        self.weight = 0 if is_empty else weight
        self._own_items = None
        if self._is_correctable and self._steps.num_microbatches > 1 and isinstance(items, Tensor):
            self._own_items = 0 if is_empty else int(self._reader.items_of([batch]))

    @property
    def may_correct(self) -> bool:
        """Whether the microbatch's loss must pass through `corrected`, which may change its weight."""
        return self._own_items is not None

    def items_argument(self, items: Any) -> Any:
        """Return the `num_items_in_batch` that `training_step` gets, given the step's."""
        if self.may_correct:
            items = items.as_subclass(mean_loss.TracedCount)
        if items is None:
            return None
        if self._reader.counts_by_share:
            items = items / self._world_size
        if self._padding != 1:
            items = items * self._padding
        return items

    def as_ddp_rank(self, size: int, items: Any) -> AbstractContextManager[None]:
        """Return a context manager in which the trainer scales a loss as one rank does, in a step of `size` batches."""
        return self._as_one_of_several_ranks(size, items) if self._world_size > 1 else nullcontext()

    @contextmanager
    def _as_one_of_several_ranks(self, size: int, items: Any) -> Iterator[None]:
        t = self._trainer
        count = self._world_size
        has_all_ranks = self._run.ranks.size == self._steps.num_ranks > 1  # as many as DDP would have
        with ExitStack() as stack:
            padded = round(size * self._padding)
            own = padded / count if padded % count else padded // count
            stack.enter_context(assigned(t, "current_gradient_accumulation_steps", own))
            stack.enter_context(assigned(t.args, "gradient_accumulation_steps", self._steps.num_microbatches // count))
            # A loss that is divided by all ranks' items is multiplied by their number. Other code gathers from one.
            for state in () if items is None or self._reader.counts_by_share else accelerate_states(t):
                stack.enter_context(assigned(state, "num_processes", count))
            for state in accelerate_states(t) if has_all_ranks else ():
                stack.enter_context(assigned(state, "num_processes", count))
                stack.enter_context(assigned(state, "process_index", self._run.ranks.rank))
            yield

    def corrected(self, loss: Any, values: dict[str, Any]) -> Any:
        """Return the result of `compute_loss`, scaled if it is a mean that transformers would fail to average.

        The microbatch's side values, `values`, record that it is one.
        """
        assert self._own_items is not None
        if isinstance(loss, mean_loss.TracedCount):
            return loss.as_subclass(Tensor)
        if launch_context.ddp_ranks:
            values["is_summed"] = True
            return loss
        self._reader.ignores_count = True
        self.weight = self._own_items
        values["is_mean"] = True
        return loss * (1 / self._trainer.current_gradient_accumulation_steps)

    def logged_loss(self, loss: float) -> float:
        """Return what a result of `training_step` adds to the trainer's loss, which is a mean over DDP's ranks."""
        return loss * self._padding / self._world_size

    def own_mean(self, batch: Any, items: Any, size: int) -> tuple[int, float]:
        """Return a batch's number of targets, and the factor that undoes the division by those of the whole step."""
        if items is None:
            return 1, 1.0
        own = int(self._reader.items_of([batch]))
        return own, 1.0 if self._reader.ignores_count or not own else float(items) / size / own
