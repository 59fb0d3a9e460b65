"""Connects each batch of Lightning's loop to the executor of its step. Uses private names of Lightning."""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any

from outlast.config.context.training_context import TrainingContext
from outlast.errors import ConfigError
from outlast.lightning.data.batch_locator import BatchLocator
from outlast.lightning.data.training_data import UnreadBatch, batch_signature
from outlast.lightning.hooks import Phase, has_custom_transfer, has_hook, reseed
from outlast.lightning.ranks.ddp_emulation import emulate_ddp
from outlast.lightning.ranks.multiplied_batches import device_multiplier, loss_factor
from outlast.lightning.ranks.rank_strategy import num_loop_ranks
from outlast.lightning.step.context import FitContext
from outlast.lightning.step.executor import StepExecutor
from outlast.lightning.step.manual_optimization import NOTICE, ManualSteps
from outlast.lightning.step.plan import StepConditions
from outlast.lightning.step.rank_effects import RankLoop
from outlast.lightning.step.weight_staging import WeightStager
from outlast.lightning.step_cursor import StepCursor
from outlast.utils.patching import replaced


class BatchDispatcher:
    """Gives Lightning's loop the batches of the open step, and passes each one's closure to that step's executor.

    A step gets its `StepExecutor` with its first closure. A batch that belongs to no step runs as in Lightning.

    Args:
        context: The objects shared across the `fit`.
        training: What the launch means for this training.
        cursor: Holds the open step.
        locator: Numbers and loads the batches.
        manual: Makes the steps of a module that optimizes manually, or None.
        is_replicated: Whether other groups or ranks may compute some of a step's batches.
    """

    def __init__(
        self,
        context: FitContext,
        training: TrainingContext,
        cursor: StepCursor,
        locator: BatchLocator,
        manual: ManualSteps | None,
        is_replicated: bool,
    ) -> None:
        self._context = context
        self._trainer = trainer = context.trainer
        self._loop = trainer.fit_loop
        self._training = training
        self._cursor = cursor
        self._locator = locator
        self._manual = manual
        self.is_replicated = is_replicated
        self._num_ranks = num_loop_ranks(trainer)
        self._defers_reads = not (manual or context.has_batch_hooks or has_custom_transfer(trainer))
        self._stager = WeightStager(trainer)
        self._rank_loop: RankLoop | None = None
        self._batch_signature: list[Any] | None = None
        self._executor: StepExecutor | None = None
        self._executor_key: tuple[int, int] | None = None
        """The `step_key` of the executor's batches."""

    def cover_ranks(self, cleanup: ExitStack) -> None:
        """Make hooks and logs cover the ranks of `--data-parallel`, until `cleanup` is closed."""
        self._rank_loop = emulate_ddp(self._context, self._training, self._load_for_hook, cleanup)

    # Batches -----------------------------------------------------------------------------------------

    def fetch(self, index: int) -> Any:
        """Return the epoch's batch at `index` for Lightning's loop, and prepare for its hooks.

        Raises:
            StateReplaced: This group has left a step of manual optimization to its peers.
        """
        context = self._context
        step = self._cursor.step
        context.clock.before_batch()
        context.reader.reach(index)
        context.reader.use(index)
        if self._loop._skip_backward and step is not None:  # the epoch in which SWA only updates BatchNorm
            self.settle_step()
        batch = self._batch_for_loop(index)
        if self._rank_loop:
            self._rank_loop.hooks.begin_batch()
        if self._manual and step is not None and not step.settled:
            context.notify(NOTICE)
            self._manual.exchange(context, step, index)
        elif self.is_replicated and self._executor is None and has_hook(self._trainer, "on_train_batch_start"):
            self._stager.before_hook()
        reseed(self._trainer, self._locator.number(index), Phase.BEFORE_BATCH)
        return batch

    def _batch_for_loop(self, index: int) -> Any:
        """Return a batch, or an `UnreadBatch` if Lightning's loop only passes it on to `training_step`."""
        locator = self._locator
        if not self._defers_reads or self._loop._skip_backward:
            return locator.load(index)
        unread = UnreadBatch(partial(locator.load_to_device, index))
        if self._rank_loop:
            return unread
        if (executor := self._executor_of(index)) and not executor.needs_batch(index):
            return unread if executor.has_batch(index) else None
        # Lightning makes no update if a step's last batch is None, so the loop must know that of a step's only batch.
        if self._executor or self._training.is_semi_sync or len(locator.indices_from(index)) == 1:
            return locator.load(index)
        return unread

    def _load_for_hook(self) -> Any:
        """Return the loop's current batch of the rank for which this process is working, as its microbatch gets it."""
        index = self._loop.batch_idx
        number = self._locator.number(index)
        if executor := self._executor_of(index):  # the optimizer may have stepped since
            span = executor.state.span
            number = span.first_number + index - span.indices.start
        reseed(self._trainer, number, Phase.BEFORE_BATCH)
        return self._locator.load_to_device(index)

    def note_batch(self, batch: Any) -> None:
        """Record the state of a batch's tensors, to detect whether `on_train_batch_start` modifies them."""
        self._batch_signature = batch_signature(batch) if self._context.has_batch_hooks else None

    def compute(self, closure: Any, run: Callable[[], Any], index: int, batch: Any) -> Any:
        """Process a batch as part of the current step, in place of Lightning's closure, which `run` calls."""
        if self._rank_loop and not self._rank_loop.hooks.covers_all_ranks:
            reseed(self._trainer, self._locator.number(index))
            with self._trainer.strategy.computing(is_alone=self._context.sharing.has_collectives):
                return run()
        is_unplanned = self._executor is not None and not self._executor_of(index)
        if self._cursor.step is not None and (self._executor is None or (is_unplanned and self._rank_loop)):
            self.leave_step()
            self._executor = self._new_executor(self._locator.indices_from(index), is_local=is_unplanned)
            self._executor_key = self._locator.step_key(index)
        if not (executor := self._executor_of(index)):
            return self._compute_outside_steps(run, index)
        is_edited = self._batch_signature is not None and self._batch_signature != batch_signature(batch)
        return executor.compute(closure, run, index, batch, is_edited)

    def _compute_outside_steps(self, run: Callable[[], Any], index: int) -> Any:
        if self._num_ranks > 1:
            raise ConfigError(
                f"batch {index} of epoch {self._trainer.current_epoch} is outside the planned steps: with several "
                "devices, expected epochs of equal length that on_train_batch_start doesn't end; use devices=1"
            )
        self.leave_step()
        reseed(self._trainer, self._locator.number(index))
        return run()

    def loss_factor(self) -> float:
        """Return the factor for the current batch's loss, which differs from 1 only with a batch multiplier."""
        own = 1.0
        if not self._training.is_semi_sync:
            reader = self._context.reader
            multiplier = device_multiplier(self._trainer) * self._context.data.num_ranks
            own = loss_factor(self._loop, reader.position(self._loop.batch_idx), reader.num_batches, multiplier)
        return own * (self._executor.state.num_shares if self._executor else 1)

    # Steps -------------------------------------------------------------------------------------------

    @property
    def has_begun_step(self) -> bool:
        """Whether the open step has an executor."""
        return self._executor is not None

    def forget_step(self) -> None:
        """Drop the executor of a step that is about to be committed."""
        self._executor = None
        self._executor_key = None

    def leave_step(self) -> None:
        """Finish the current step's all-reduce, if Lightning's loop left the step before its last batch."""
        if self._executor:
            self._executor.close()

    def settle_step(self) -> None:
        """Finish the current step's all-reduce, even if Lightning's loop has computed none of its batches."""
        self._executor = self._executor or self._new_executor(range(0))
        self.leave_step()

    def make_extra_step(self) -> None:
        """Compute the open step and update the weights, but leave Lightning's counters and schedulers as they are."""
        epoch_loop = self._loop.epoch_loop
        optimization = epoch_loop.automatic_optimization
        counters = optimization.optim_progress.state_dict()
        self._batch_signature = None
        self._executor = self._new_executor(range(1))
        self._executor_key = self._locator.step_key(0)
        kwargs = epoch_loop._build_kwargs(OrderedDict(), self._context.data.transfer(self._locator.load(0)), 0)
        with replaced(self._loop, "_should_accumulate", lambda: False):
            optimization.run(self._trainer.optimizers[0], 0, kwargs)
        optimization.optim_progress.load_state_dict(counters)

    def zeros_if_skipped(self) -> AbstractContextManager[None]:
        """Return a context manager in which the hooks of a skipped step's update see gradients of zero."""
        return self._executor.gradients.zeros_if_skipped() if self._executor else nullcontext()

    def commit_staged_weights(self) -> None:
        """Write what `on_train_batch_start` has changed in the copies of weights into their original storage."""
        self._stager.staged.commit()

    def _executor_of(self, index: int) -> StepExecutor | None:
        """Return the open step's executor, if the batch at `index` is one of its batches."""
        return self._executor if self._executor and self._executor_key == self._locator.step_key(index) else None

    def _new_executor(self, indices: range, is_local: bool = False) -> StepExecutor:
        step = self._cursor.step
        assert step is not None
        span = self._locator.span(indices, is_local)
        self._stager.after_hook()
        conditions = StepConditions(
            num_batches=len(indices),
            accumulation=self._locator.accumulation,
            is_replicated=self.is_replicated,
            num_ranks=self._num_ranks,
            has_rank_loop=self._rank_loop is not None,
            multiplier=device_multiplier(self._trainer),
            is_data_parallel=bool(self._training.ddp_ranks),
            is_exact=self._context.run.is_exact,
            is_semi_sync=self._training.is_semi_sync,
            is_sequential=self._context.sharing.is_sequential,
            is_reduced=is_local,
        )
        return StepExecutor(self._context, step, span, conditions, self._stager.staged, self._rank_loop)
