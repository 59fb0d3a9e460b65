"""One call of `Trainer.fit` as a run of `outlast.run`. Uses private names of Lightning.

A step is committed when the loop fetches the first batch of the next one. So its update includes all that follows the
optimizer: schedulers, callbacks, validation, and the hooks at the end of an epoch and the start of the next.
"""

import math
import os
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from outlast.api.integrations.epochs import EpochLayout
from outlast.api.integrations.interface import IntegrationRun, is_extra
from outlast.api.integrations.reopening import may_reopen
from outlast.api.step import Step
from outlast.config.training_context import TrainingContext
from outlast.data.streams.counters import Locations, recording_counters
from outlast.effects.buffers.batch_buffers import BatchBuffers
from outlast.effects.start_hook import undone_by
from outlast.effects.weights import StagedWeights, Weights
from outlast.errors import ConfigError
from outlast.events.phase_clock import timed_as
from outlast.lightning.attributes import UserAttributes
from outlast.lightning.batch_effects import BatchEffects
from outlast.lightning.batch_reader import BatchReader
from outlast.lightning.batch_sharing import BatchSharingPolicy
from outlast.lightning.data import TrainingData, UnreadBatch, batch_signature
from outlast.lightning.ddp_ranks import describe_differences, honoring_sync_dist, reducing_turns
from outlast.lightning.hooks import Phase, find_gradient_access, has_custom_transfer, has_hook, inherits, reseed
from outlast.lightning.leader import LeaderRole
from outlast.lightning.limits import count_steps, other_limits
from outlast.lightning.logged_metrics import LoggedMetrics
from outlast.lightning.logger_history import LoggerHistories
from outlast.lightning.manual_optimization import NOTICE, ManualSteps
from outlast.lightning.multiplied_batches import device_multiplier, loss_factor
from outlast.lightning.rank_attributes import RankAttributes
from outlast.lightning.rank_hooks import RankHooks
from outlast.lightning.rank_setup import why_no_rank_loop
from outlast.lightning.rank_strategy import has_rank_loop, num_loop_ranks
from outlast.lightning.run_selection import choose_run_dir, fingerprint_entries, sampling_of
from outlast.lightning.shared_clock import SharedClock
from outlast.lightning.state import CallbackStates, KeptGradients, LoopProgress, callback_models
from outlast.lightning.step.context import FitContext, Span, StateReplaced
from outlast.lightning.step.executor import StepExecutor
from outlast.lightning.step.plan import StepConditions
from outlast.lightning.step.rank_effects import RankLoop
from outlast.lightning.validation import DividedValidation
from outlast.state.outputs.trainer_checkpoints import is_missing
from outlast.utils.log import logger
from outlast.utils.patching import replaced
from outlast.utils.startup_notices import StartupNotice


class Session:
    """Connects one `Trainer.fit` call to `outlast.run`, opening and committing steps as Lightning's loop advances.

    Args:
        loop: Lightning's fit loop, before `on_train_start`.
        context: What the launch means for this training.
        leader_role: Decides whether this group writes logs and Lightning checkpoints.
        options: The options passed to `survive`.
        cleanup: An exit stack that is closed when `fit` ends.

    Raises:
        UserError: The training can't be made fault-tolerant.
    """

    def __init__(
        self,
        loop: Any,
        context: TrainingContext,
        leader_role: LeaderRole,
        options: Mapping[str, Any],
        cleanup: ExitStack,
    ) -> None:
        self._loop, self._training, self._leader_role, options = loop, context, leader_role, dict(options)
        self._trainer = trainer = loop.trainer
        cleanup.enter_context(recording_counters(partial(_counters, loop)))
        sampling = sampling_of(trainer, context)
        self.data = data = TrainingData(loop, options.get("seed", 0), sampling)
        cleanup.callback(data.close)
        self._first_step, self._num_microbatches = trainer.global_step, trainer.accumulate_grad_batches
        self.reader, self.clock = BatchReader(loop, data), SharedClock(trainer)
        cleanup.enter_context(self.clock.driving_timers())
        self._manual = None if trainer.lightning_module.automatic_optimization else ManualSteps(trainer)
        if self._training.is_semi_sync:
            _check_semi_sync(trainer, self.reader)
            self._epochs = EpochLayout(data.length, self._num_microbatches, self._first_step)
        self._num_steps = count_steps(loop, self.reader.length)
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        registered = [*trainer.optimizers, *schedulers, *callback_models(trainer), *_loss_scalers(trainer)]
        self.progress, self.logged = LoopProgress(loop), LoggedMetrics(trainer)
        self._files = leader_role.checkpoint_files
        self._files.note_locations()
        limits = other_limits(loop, self.reader.length, self.clock.timers)
        callbacks = CallbackStates(trainer, self.clock, limits, self._files)
        self.attributes = UserAttributes(trainer, data.loader)
        sharing = BatchSharingPolicy(trainer, options.pop("sequential", None))
        keeps_gradients = self._manual or (has_hook(trainer, "optimizer_zero_grad") and not self._training.is_semi_sync)
        self._kept_gradients = [KeptGradients(trainer.lightning_module)] if keeps_gradients else []
        optional = [*self._kept_gradients, *filter(None, [self._manual, self.reader.is_streamed and self.reader])]
        self._states = (self.progress, self.logged, callbacks, self.attributes, sharing, *optional)
        entries = fingerprint_entries(trainer, data)
        objects = (*registered, self.progress, self.logged, callbacks, leader_role, entries, self.attributes, sharing)
        objects += tuple(optional)
        self._num_ranks = num_loop_ranks(trainer)
        microbatches = self._num_microbatches * self._num_ranks
        options |= {"steps": self._num_steps, "microbatches": microbatches}
        options.setdefault("check_data", True)
        options.setdefault("resume", (bool(trainer.ckpt_path) and may_reopen(context)) or callbacks.is_limit_raised)
        run_dir, record_program = choose_run_dir(trainer, context, objects, options)
        cleanup.enter_context(replaced(trainer, "save_checkpoint", partial(self._save, trainer.save_checkpoint)))
        self._run_context = cleanup.enter_context(ExitStack())
        self._run = self._run_context.enter_context(
            IntegrationRun.open(
                run_dir, trainer.lightning_module, objects, options, partial(find_gradient_access, trainer)
            )
        )
        record_program()
        if not (self._run.step or self.is_loaded):  # later on, a file of such a name may be another run's
            self._files.adopt_restored()
        self._run.expect_evaluations(self._next_validation)
        validation = self._loop.epoch_loop.val_loop
        cleanup.enter_context(replaced(validation, "run", partial(self._validate, validation.run)))
        if self._training.is_semi_sync:
            self._use_shared_weights(cleanup)
            self._run.declare_step_setup(has_hook(trainer, "on_train_batch_start"))
        self.attributes.attach(self._run.tracker)
        self._run.tracker.early = loop.sanity_check.effects
        self._run.tracker.main.follows_within_step = False  # see `_before_update`
        self._histories = LoggerHistories(trainer, self._run.tracker)
        self._run.watch_data(data.source, data.loaders)
        cleanup.callback(self._run.tracker.close)
        watcher = self.attributes.watcher
        effects = BatchEffects(trainer, watcher, loop.epoch_loop._results, self._run.may_round_differently)
        buffers = BatchBuffers(self._run.take_buffer_recorder())
        self._context = FitContext(
            self._run, trainer, data, self.reader, watcher, effects, buffers, sharing, self.clock, self._notify
        )
        if self._manual:
            cleanup.enter_context(self._manual.watching_losses())
        else:
            self._run.report_batch_size(_batch_size(data))
        _check_pruning(trainer, is_fresh=not self._training.is_launched and self._run.step == 0)
        self._is_replicated = (
            self._training.is_launched or max(self._num_ranks, int(os.environ.get("WORLD_SIZE", 1))) > 1
        )
        self._steps: Iterator[Step] = iter(self._run)
        self._staged_names = list[str]()
        self._staging, self._before_batch = StagedWeights(), dict[str, Any]()
        self._batch_signature: list[Any] | None = None
        self._defers_reads = not (self._manual or self._context.has_batch_hooks or has_custom_transfer(trainer))
        self._rank_loop: RankLoop | None = None
        self.step: Step | None = None
        """The open step, or None once the run has ended."""
        self._next_step()
        self._check = cleanup.enter_context(ExitStack())
        if self._run.is_checking:  # the start hooks run as in a new run
            leader_role.overwrite_checkpoints()
            self._check.enter_context(leader_role.as_follower())
            self.apply_state()
            self.accept_state()
        self._emulate_ddp(cleanup)
        plugin = trainer.precision_plugin
        cleanup.enter_context(replaced(plugin, "_after_closure", partial(self._before_update, plugin._after_closure)))
        if self._is_replicated or self.is_loaded:
            leader_role.overwrite_checkpoints()

    def _emulate_ddp(self, cleanup: ExitStack) -> None:
        """Make hooks and logs cover the ranks of `--data-parallel`, and report what still differs from DDP."""
        trainer, sampling, results = self._trainer, self.data.sampling, self._loop.epoch_loop._results
        if sampling.is_outdated:
            self._run.notify(sampling.notice)
        if device_multiplier(trainer) > 1 and (line := why_no_rank_loop(trainer, sampling, self._training)):
            self._run.notify(line)
        if has_rank_loop(trainer):
            hooks = RankHooks(self._context, self._load_for_hook)
            attributes = RankAttributes(self.attributes.watcher, self._num_ranks)
            self._rank_loop = RankLoop(hooks, attributes)
            cleanup.enter_context(hooks.installed())
            cleanup.enter_context(replaced(results, "log", partial(attributes.log, results.log)))
        elif sampling.num_ranks > self._num_ranks:
            cleanup.enter_context(reducing_turns(trainer, device_multiplier(trainer)))
        else:
            return
        cleanup.enter_context(honoring_sync_dist(trainer))
        for text in describe_differences(trainer, self.data.loaders):
            self._run.notify(StartupNotice("fewer_ranks", f"warning: unlike under DDP, {text}"))

    # State -------------------------------------------------------------------------------------------

    @property
    def is_loaded(self) -> bool:
        """Whether state was loaded from a checkpoint or peer, and Lightning's loop has yet to resume from it."""
        return self.progress.loaded is not None

    def apply_state(self, attributes: bool = True) -> None:
        """Write the state loaded from a checkpoint or peer into Lightning's loops, metrics and callbacks."""
        for state in self._states:
            if attributes or state is not self.attributes:
                state.apply()

    @contextmanager
    def repeating_hooks(self) -> Iterator[None]:
        """Context manager for start hooks that run again, which undoes their changes to the stateful objects."""
        if not self._run.ranks.any(has_hook(self._trainer, "on_train_start", "on_train_epoch_start")):
            yield
            return
        with self._run.repeating(), ExitStack() as stack:
            for optimizer in self._trainer.optimizers:  # the loaded state has the groups that the hooks have added
                stack.enter_context(replaced(optimizer, "add_param_group", lambda _: None))
            yield

    def accept_state(self) -> None:
        """Finish resuming: drop the loaded values, now that Lightning's objects hold them."""
        for state in self._states:
            state.loaded = None
        self._global_step = self._trainer.global_step

    def write_lost_checkpoints(self) -> None:
        """Write the Lightning checkpoints of a loaded step that an earlier host has saved, but hasn't uploaded."""
        if self.step is not None and self._run.is_leader_group and not self._training.is_semi_sync:
            self._files.write_again(lambda path: self._run.ranks.first(is_missing(path)))

    def _save(self, save: Callable[..., None], filepath: Any, *args: Any, **kwargs: Any) -> None:
        """Write a Lightning checkpoint, and have the run checkpoint the step too.

        The one before a requeue on Slurm is skipped, since the next `fit` would start a new run from it.
        """
        if filepath != self._trainer._checkpoint_connector.hpc_save_path(self._trainer.default_root_dir):
            self._run.request_checkpoint()
            self._files.on_save(str(filepath))
            save(filepath, *args, **kwargs)

    @timed_as("evaluating")
    def _validate(self, validate: Callable[[], list[dict[str, Any]]]) -> list[dict[str, Any]]:
        """Run Lightning's validation loop, and report the metrics of its loaders to the run."""
        trainer = self._trainer
        self._run.forbid_abandoning()  # it may come between two batches of a step, and its hooks can't be undone
        with DividedValidation(trainer, self.attributes.watcher, self._run).installed():
            with self._leader_role.sharing_metrics(self._run):
                results = validate()
        metrics = {name: value for result in results for name, value in result.items()}
        if metrics and self.step is not None and not trainer.sanity_checking:
            step = self.step if self._manual else self._num_counted  # the open step may still be accumulating
            callbacks = *trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks
            if callback := next((c for c in callbacks if getattr(c, "monitor", None) in metrics), None):
                self._run.report_evaluation(step, metrics, callback.monitor, getattr(callback, "mode", "min") == "max")
            else:
                self._run.report_evaluation(step, metrics)
        return results

    def _next_validation(self, step: int) -> int:
        """Return the step after which Lightning validates next, given the one that has just been made, or 0."""
        trainer, progress = self._trainer, self._loop.epoch_loop.batch_progress
        interval = trainer.val_check_batch if trainer.enable_validation else None
        if not isinstance(interval, int) or interval < 1:  # a time, or a stream of unknown length
            return 0
        done = progress.total.ready if trainer.check_val_every_n_epoch is None else progress.current.ready
        return step + math.ceil((interval - done % interval) / self._num_microbatches)

    def _next_step(self) -> None:
        self._executor: StepExecutor | None = None
        self._executor_key: tuple[int, int] | None = None
        self._global_step = self._trainer.global_step
        self.step = next(self._steps, None)
        self.clock.begin_step()
        self.clock.before_batch()
        for kept in self._kept_gradients:
            kept.write(kept.state_dict())
        if self.step is not None and not self._run.is_checking:
            self._leader_role.update(self._run)

    def commit(self) -> None:
        """Commit the current training step, and begin the next one.

        Raises:
            StateReplaced: The loop has to continue from another state, or to end.
        """
        if self.step is not None and not self.step.settled:
            self._executor = self._executor or self._new_executor(range(0))
            self.leave_step()
        self.reader.release()
        for state in self._states:
            state.commit()
        self._next_step()
        self._histories.after_commit()
        if self.is_loaded:
            raise StateReplaced

    def starting(self) -> AbstractContextManager[Any]:
        """Return the context manager for `on_train_start`, which the check of a finished run has to undo."""
        tracker = self._run.tracker
        return undone_by(self._check, tracker.program) if self._run.is_checking else tracker.opening_code()

    def end_check(self) -> None:
        """Leave the step that has verified a finished run, which loads that run's state again."""
        self._staging.commit()
        self._check.close()
        self._next_step()

    @property
    def _num_counted(self) -> int:
        """The number of optimizer steps that Lightning has counted in this run."""
        return self._trainer.global_step - self._first_step

    def _use_shared_weights(self, cleanup: ExitStack) -> None:
        """Make validations see the weights that semi-synchronous groups share.

        So do checkpoints, if they come with a validation's metrics or at the end of a round.
        """
        trainer, shared, validation = self._trainer, self._run.shared_weights, self._loop.epoch_loop.val_loop
        validates, save_checkpoint = trainer.enable_validation, trainer.save_checkpoint

        def save_shared_weights(*args: Any, **kwargs: Any) -> None:
            with shared.swapped_in(evaluates=False) if validates or shared.end_round() else nullcontext():
                save_checkpoint(*args, **kwargs)

        cleanup.enter_context(replaced(trainer, "save_checkpoint", save_shared_weights))
        if validates:
            shared.expect_evaluation()
            cleanup.enter_context(replaced(validation, "run", shared.swapped_in()(validation.run)))

    def _make_extra_steps(self) -> None:
        """Run the extra optimizer steps that semi-synchronous training needs, for example while a group is absent.

        They update the weights, but not the run's step number or Lightning's counters and schedulers, which would reach
        their end too soon.
        """
        trainer, optimization = self._trainer, self._loop.epoch_loop.automatic_optimization
        while is_extra(self.step, self._num_counted):
            counters, self._batch_signature = optimization.optim_progress.state_dict(), None
            self._executor, self._executor_key = self._new_executor(range(1)), self._key(0)
            kwargs = self._loop.epoch_loop._build_kwargs(OrderedDict(), self.data.transfer(self._load(0)), 0)
            with replaced(self._loop, "_should_accumulate", lambda: False):
                optimization.run(trainer.optimizers[0], 0, kwargs)
            optimization.optim_progress.load_state_dict(counters)
            self.commit()

    def end(self) -> None:
        """Commit the current step as the last one, and close the run. Later changes are not checkpointed."""
        if self.step is not None:
            reached = self._num_counted if self._training.is_semi_sync else self.step
            if reached < self._num_steps:
                self._run.end()
            self.commit()
            self._make_extra_steps()
            self.step = None
        self._histories.examine()
        self._run_context.close()
        self._run.seed_end()  # a finished run has repeated its start hooks since
        self._leader_role.update(self._run)

    # Batches -----------------------------------------------------------------------------------------

    def fetch(self, index: int) -> Any:
        """Return the epoch's batch at `index` for Lightning's loop, first committing the step if it is complete.

        Raises:
            StateReplaced: The loop has to continue from another state, or to end.
        """
        trainer = self._trainer
        if trainer.accumulate_grad_batches != self._num_microbatches and not self._loop._skip_backward:
            raise ConfigError(
                f"accumulate_grad_batches was changed to {trainer.accumulate_grad_batches} during fit: expected "
                f"{self._num_microbatches} for the entire run"
            )
        self._commit_if_complete()
        self.clock.before_batch()
        self.reader.reach(index)
        self.reader.use(index)
        if self._loop._skip_backward and self.step is not None:  # the epoch in which SWA only updates BatchNorm
            self._executor = self._executor or self._new_executor(range(0))
            self.leave_step()
        batch = self._batch_for_loop(index)
        if self._rank_loop:
            self._rank_loop.hooks.begin_batch()
        if self._manual and self.step is not None and not self.step.settled:
            self._notify(NOTICE)
            self._manual.exchange(self._context, self.step, index)
        elif self._is_replicated and self._executor is None and has_hook(trainer, "on_train_batch_start"):
            self._stage_weights()
        reseed(trainer, self._number(index), Phase.BEFORE_BATCH)
        return batch

    def _batch_for_loop(self, index: int) -> Any:
        """Return a batch, or an `UnreadBatch` if Lightning's loop only passes it on to `training_step`."""
        if not self._defers_reads or self._loop._skip_backward:
            return self._load(index)
        unread = UnreadBatch(partial(self._load_to_device, index))
        if self._rank_loop:
            return unread
        if self._executor and self._executor_key == self._key(index) and not self._executor.needs_batch(index):
            return unread if self._executor.has_batch(index) else None
        # Lightning makes no update if a step's last batch is None, so the loop must know that of a step's only batch.
        if self._executor or self._training.is_semi_sync or len(self._indices_from(index)) == 1:
            return self._load(index)
        return unread

    def _commit_if_complete(self) -> None:
        """Commit the current step if it has had its update, and make any extra steps that are due before the next.

        If Lightning makes more steps than expected, they become part of the last one.

        Raises:
            StateReplaced: The loop has to continue from another state, or to end.
        """
        if self.step is None:
            return
        if not (self.step < self._num_steps or self._training.is_semi_sync):
            return
        if self._manual:
            is_complete = self.step and self.step.settled
        else:
            is_complete = self._trainer.global_step != self._global_step
        if is_complete:
            self.commit()
        if self._executor is None:
            self._make_extra_steps()
            if self.step is None:
                raise StateReplaced

    def loss_factor(self) -> float:
        """Return the factor for the current batch's loss, which differs from 1 only with a batch multiplier."""
        own, reader = 1.0, self.reader
        if not self._training.is_semi_sync:
            multiplier = device_multiplier(self._trainer) * self.data.num_ranks
            own = loss_factor(self._loop, reader.position(self._loop.batch_idx), reader.num_batches, multiplier)
        return own * (self._executor.state.num_shares if self._executor else 1)

    def note_batch(self, batch: Any) -> None:
        """Record the state of a batch's tensors, to detect whether `on_train_batch_start` modifies them."""
        self._batch_signature = batch_signature(batch) if self._context.has_batch_hooks else None

    def compute(self, closure: Any, run: Callable[[], Any], index: int, batch: Any) -> Any:
        """Process a batch as part of the current step, in place of Lightning's closure, which `run` calls."""
        if self._rank_loop and not self._rank_loop.hooks.covers_all_ranks:
            reseed(self._trainer, self._number(index))
            with self._trainer.strategy.computing(is_alone=self._context.sharing.has_collectives):
                return run()
        is_unplanned = self._executor is not None and self._executor_key != self._key(index)
        if self.step is not None and (self._executor is None or (is_unplanned and self._rank_loop)):
            self.leave_step()
            self._executor = self._new_executor(self._indices_from(index), is_local=is_unplanned)
            self._executor_key = self._key(index)
        if self._executor is None or self._executor_key != self._key(index):
            if self._num_ranks > 1:
                raise ConfigError(
                    f"batch {index} of epoch {self._trainer.current_epoch} is outside the planned steps: with several "
                    "devices, expected epochs of equal length that on_train_batch_start doesn't end; use devices=1"
                )
            self.leave_step()
            reseed(self._trainer, self._number(index))
            return run()
        is_edited = self._batch_signature is not None and self._batch_signature != batch_signature(batch)
        return self._executor.compute(closure, run, index, batch, is_edited)

    def _before_update(self, hooks: Callable[..., None], *args: Any) -> None:
        """Run `on_before_optimizer_step` and gradient clipping, unless the step is idle and so has no gradient."""
        self._leader_role.before_update(self._run)
        if self.step and self.step.is_idle:
            return
        with self._executor.gradients.zeros_if_skipped() if self._executor else nullcontext():
            hooks(*args)

    def leave_step(self) -> None:
        """Finish the current step's all-reduce, if Lightning's loop left the step before its last batch."""
        if self._executor:
            self._executor.close()

    def _indices_from(self, index: int) -> range:
        """Return the indices of a step's batches, from one of them on."""
        end = min(index - index % self._num_microbatches + self._num_microbatches, self.reader.length)
        return range(index, int(end))

    def _new_executor(self, indices: range, is_local: bool = False) -> StepExecutor:
        assert self.step is not None
        load = partial(self._load, epoch=self._trainer.current_epoch)
        leased = self._load_leased if self._training.is_semi_sync else None
        span = Span(indices, self._number(indices.start), load, leased, is_local)
        if self._before_batch:
            changed = Weights(self._trainer.lightning_module).changed(self._before_batch)
            self._staged_names, self._before_batch = sorted({*self._staged_names, *changed}), {}
        conditions = StepConditions(
            num_batches=len(indices),
            accumulation=self._num_microbatches,
            is_replicated=self._is_replicated,
            num_ranks=self._num_ranks,
            has_rank_loop=self._rank_loop is not None,
            multiplier=device_multiplier(self._trainer),
            is_data_parallel=bool(self._training.ddp_ranks),
            is_exact=self._run.is_exact,
            is_semi_sync=self._training.is_semi_sync,
            is_sequential=self._context.sharing.is_sequential,
            is_reduced=is_local,
        )
        return StepExecutor(self._context, self.step, span, conditions, self._staging, self._rank_loop)

    def _stage_weights(self) -> None:
        """Point the weights that `on_train_batch_start` modifies at copies, so that peers fetch committed values.

        Also start watching for changes to the other weights.
        """
        self._staging.commit()
        weights = Weights(self._trainer.lightning_module)
        self._staging = StagedWeights([weights.tensors[name] for name in self._staged_names if name in weights.tensors])
        self._before_batch = weights.signatures()

    def _key(self, index: int) -> tuple[int, int]:
        return self._trainer.current_epoch, index // self._num_microbatches

    def _number(self, index: int) -> int:
        """Return a batch's number among the microbatches of the run."""
        step = self.step - 1 if self._training.is_semi_sync and self.step else self._num_counted
        if self._manual:  # `global_step` counts optimizer steps, of which a batch may have any number
            step = self._loop.epoch_loop.batch_progress.total.ready
        return step * self._num_microbatches + index % self._num_microbatches

    def _load(self, index: int, epoch: int | None = None) -> Any:
        if self._training.is_semi_sync and self.step:  # this group makes only some of the run's steps
            epoch, indices = self._epochs.locate(self.step)
            index = indices[index % self._num_microbatches % len(indices)]
        return self.reader.load(self._trainer.current_epoch if epoch is None else epoch, index)

    def _load_to_device(self, index: int) -> Any:
        batch = self._load(index)
        return None if batch is None else self.data.transfer(batch)

    def _load_for_hook(self) -> Any:
        """Return the loop's current batch of the rank for which this process is working, as its microbatch gets it."""
        index = self._loop.batch_idx
        number = self._number(index)
        if self._executor and self._executor_key == self._key(index):  # the optimizer may have stepped since
            span = self._executor.state.span
            number = span.first_number + index - span.indices.start
        reseed(self._trainer, number, Phase.BEFORE_BATCH)
        return self._load_to_device(index)

    def _load_leased(self, number: int) -> Any:
        position = self._epochs.batch(number)
        return self.data.source.read(*position, {}) if position else None

    def _notify(self, text: str) -> None:
        could_share = self._is_replicated and (self._num_microbatches * self._num_ranks > 1 or self._manual)
        if could_share:
            self._run.notify(f"outlast: {text}")


def _counters(loop: Any) -> Locations:
    """Return where Lightning keeps `current_epoch`, and `global_step` for either kind of optimization."""
    return [
        (loop.epoch_progress.current, "processed"),
        (loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total, "completed"),
        (loop.epoch_loop.manual_optimization.optim_step_progress.total, "completed"),
    ]


def _loss_scalers(trainer: Any) -> list[Any]:
    """Return the `GradScaler` of fp16 training, if there is one."""
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return [scaler] if scaler is not None and scaler.is_enabled() else []


def _batch_size(data: TrainingData) -> int | None:
    """Return the number of samples in a batch, if there is one loader and it declares that number."""
    owners = (data.loader, getattr(data.loader, "batch_sampler", None)) if len(data.loaders) == 1 else ()
    return next(filter(None, (getattr(owner, "batch_size", None) for owner in owners)), None)


def _check_semi_sync(trainer: Any, reader: BatchReader) -> None:
    """Reject what semi-synchronous groups can't do, because each needs its own batches from anywhere in the data."""
    if reader.is_streamed:
        raise ConfigError(
            "the training loader is a stream, but semi-synchronous groups read batches by index: use a map-style "
            "dataset, or train synchronously"
        )
    if not trainer.lightning_module.automatic_optimization:
        raise ConfigError(
            f"{type(trainer.lightning_module).__name__}.automatic_optimization is False, but semi-synchronous "
            "training needs automatic optimization: train synchronously"
        )


def _check_pruning(trainer: Any, is_fresh: bool) -> None:
    """Allow `ModelPruning` only in one process that trains from the start, as no checkpoint holds its state."""
    if not any(inherits(callback, ["ModelPruning"]) for callback in trainer.callbacks):
        return
    if not is_fresh:
        raise ConfigError(
            "ModelPruning keeps state that outlast can't restore, so its run can't be resumed or shared by groups: "
            "prune the module before survive(trainer).fit, or train in one process and a new directory"
        )
    logger.warning("warning: a run with ModelPruning can't be resumed or healed")
