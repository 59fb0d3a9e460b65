"""This group's microbatches of a step, computed as the trainer's loop iterates over placeholders."""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients.numerics.rng import RngState
from outlast.frameworks.interface import IntegrationRun
from outlast.hf.batches.rank_view import RankView
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.step.microbatch_computer import MicrobatchComputer
from outlast.hf.step.totals import TrainerTotals
from outlast.hf.subclasses.trl import is_reproducible
from outlast.hf.subclasses.trl_buffer import GenerationBuffer
from outlast.programs.api.step import Microbatch, Step


class Placeholder(dict[str, Tensor]):
    """An empty dummy batch for the `Trainer` loop to iterate over; outlast loads the real batches itself."""

    def __init__(self, main_input: str, index: int, is_last: bool) -> None:
        super().__init__(
            {
                main_input: torch.empty(0, device="cpu"),
                "attention_mask": torch.zeros(1, dtype=torch.int64, device="cpu"),
            }
        )
        self.index = index
        self.is_last = is_last


class MicrobatchRunner:
    """Decides when in the trainer's loop each microbatch that is assigned to this replica group is computed.

    In semi-synchronous training, a step has only this group's microbatches, from anywhere in the data.

    Args:
        trainer: The trainer that was passed to `survive`.
        run: Its run.
        steps: Provides the batches.
        view: How the trainer's loop counts batches.
        computer: Computes one microbatch.
        totals: Receives the microbatches' losses and logs.
        generations: The completions of a TRL trainer that generates them before the microbatches, or None.
        has_substep_hook: Whether a user's callback runs between the microbatches, which are then read and computed in
            their order.
    """

    is_padding = False
    """Whether the last dummy batch had no real batch behind it, because the epoch's last step has fewer batches."""
    _step: Step
    _microbatches: Iterator[Microbatch]
    _size: int
    """The number of batches in the step."""
    _next: Microbatch | None = None
    """A microbatch that was taken from the step, but belongs to a later dummy batch."""
    _rng: RngState | None = None
    """The RNG state that the run has seeded for that microbatch."""
    _has_computed = False

    def __init__(
        self,
        trainer: Any,
        run: IntegrationRun,
        steps: StepLoader,
        view: RankView,
        computer: MicrobatchComputer,
        totals: TrainerTotals,
        generations: GenerationBuffer | None,
        has_substep_hook: bool,
    ) -> None:
        self._trainer = trainer
        self._run = run
        self._steps = steps
        self._view = view
        self.computer = computer
        self._reader = computer.reader
        self._totals = totals
        self._generations = generations
        self._has_substep_hook = has_substep_hook

    def begin_step(self, step: Step, count: int) -> list[Placeholder]:
        """Start a step, and return the `count` dummy batches that the `Trainer` loop iterates over for it."""
        if not launch_context.is_semi_sync:
            self._steps.find_batches(step)
        self._step = step
        self._microbatches = iter(step)
        self._size = len(self._steps.locate(step)[1])
        self._next = None
        self._rng = None
        self._has_computed = False
        self._totals.begin_step()
        self._reader.begin_step()
        return [Placeholder(self.computer.main_input, i, i == count - 1) for i in range(count)]

    def advance(self, model: Any, placeholder: Placeholder) -> None:
        """Compute this group's microbatches up to the position of a dummy batch in the `Trainer` loop.

        After the step's last dummy batch, the gradient is ready.
        """
        index = placeholder.index
        size = self._view.count(self._size)
        self.is_padding = not placeholder.is_last and index >= size - 1
        if index == 0:
            self._prepare()
        if placeholder.is_last:
            self._finish(model)
            self._totals.end_step(self._step, self._run.notify)
        elif not self.is_padding and not launch_context.is_semi_sync:
            self._compute_until(model, index)
        self._trainer.current_gradient_accumulation_steps = size

    def compute_step(self, step: Step, is_counted: bool) -> None:
        """Compute a step's gradient outside the `Trainer` loop. If `is_counted`, add it to the trainer's totals."""
        self.begin_step(step, 0)
        self._prepare()
        self._finish(self._trainer.model_wrapped)
        if is_counted:
            self._totals.end_step(step, self._run.notify)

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

    def _prepare(self) -> None:
        """Do the work of a step that precedes its microbatches, on every group."""
        self.train_mode()  # this moves a schedule-free optimizer's weights, which no microbatch may do
        if not is_reproducible(self._trainer):
            self._step.map(repr, (), reproducible=False)  # declares that, also if the microbatches generate
        if self._generations:
            with self._view.generating():
                self._generations.prepare(self._step)
        elif not launch_context.is_semi_sync and not self._has_substep_hook:
            self._reader.declare(self._step)

    def _next_microbatch(self) -> Microbatch | None:
        """Return the next microbatch, with the RNG state that the run has seeded for it."""
        microbatch, self._next = self._next, None
        if self._rng:
            self._rng.restore()
            self._rng = None
        return microbatch or next(self._microbatches, None)

    def _compute(self, model: Any, microbatch: Microbatch) -> None:
        self._has_computed = True
        self.computer.compute(model, microbatch)

    def _compute_until(self, model: Any, index: int) -> None:
        first = (self._step - 1) * self._steps.num_microbatches
        number = first + index
        while (microbatch := self._next_microbatch()) and microbatch.number <= number:
            self._compute(model, microbatch)
            if microbatch.is_repeat:
                continue
            # All before it are added, as in one process. Several ranks must call `Trainer.log` together, later.
            if microbatch.number == first + self._totals.num_added and self._run.ranks.size == 1:
                self._totals.add_microbatch(microbatch.values)
            if microbatch.number == number:
                return
        self._next = microbatch
        self._rng = RngState()  # callbacks run before it

    def _finish(self, model: Any) -> None:
        while microbatch := self._next_microbatch():
            self._compute(model, microbatch)
        if not self._has_computed:
            model.train()
        self._reader.drop_batches()
        if not launch_context.is_semi_sync and not self._step.is_replaced:
            self._steps.consume(self._step, [values.get("read", {}) for values in self._step.values])
