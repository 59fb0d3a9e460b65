"""The steps of a custom loop, in order: each is opened, yielded to the script, and committed when the next is due.

The script owns the loop, so outlast learns that a step's update is complete only when the script asks for the next
step. `StepSequence._generate` is the whole run as one generator, and the script's loop body runs wherever it yields:

1. After a resume, it may yield the run's first step again, to check that its losses are unchanged (`data_check`).
2. For each step that the engine plans, it opens the step, yields it, and commits it. `StepDriver` handles what happens
   within the step.
3. If the run is stopped, it stores the last checkpoint and yields one more step, against which the resumed run is
   verified (`resume_verification`). That step is never committed, and its effects are discarded. If it might take long
   or leave an effect, it ends after its first microbatch.

The *tracked values* are those that training changes outside any `state_dict()`, such as a `best_loss`. After a
checkpoint or a peer's state was loaded, they are assigned when the next step opens, unless the front end does that.
"""

import math
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, NoReturn, cast

from torch import nn

from outlast.config.context.launch_context import launch_context
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.step_plan import StepPlan
from outlast.core.events import NullEventLog
from outlast.core.lifecycle.outcome import Ended
from outlast.errors import EXIT_OK, EXIT_STOPPED, StorageError, UserError
from outlast.programs.api.adapters.wandb_runs import follow_leader
from outlast.programs.api.resume.data_check import DataCheck
from outlast.programs.api.state.batch_feed import BatchFeed
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import Microbatch, Step
from outlast.programs.api.steps.seed_sections import END
from outlast.programs.api.steps.step_driver import StepDriver
from outlast.programs.effects.discarded_steps import (
    MIN_RECORDING_S,
    discarding_effects,
    is_evaluation,
    may_leave_effects,
)
from outlast.utils.patching import assigned

if TYPE_CHECKING:
    from outlast.core.semisync.strategy import SemiSync

SLOW_STEP_S = 0.1
"""After a faster step, a process without peers doesn't prepare to abandon the next, which would cost too much."""


class StepSequence:
    """Opens and commits the steps of a run. It outlives the script's loops, so that they can be left with `break`.

    Args:
        loop: The run's workload.
        driver: Drives each step.
        data_check: Recomputes the first step on a resume, if enabled.
        feed: The run's data, if it was passed to `outlast.run`.
        epochs: The number of epochs after which the run ends, if any.

    Attributes:
        current: The step that is open.
        is_checking_data: Whether `current` is the run's first step again, recomputed to check the data.
        is_repeating: Whether the script is running code whose effects the loaded state already includes.
    """

    def __init__(
        self,
        loop: CustomLoop,
        driver: StepDriver,
        data_check: DataCheck | None,
        feed: BatchFeed | None,
        epochs: int | None,
    ) -> None:
        self._loop = loop
        self._engine = loop.engine
        self._driver = driver
        self._data_check = data_check
        self._feed = feed
        self._epochs = epochs
        self.current: Step | None = None
        self.is_checking_data = self.is_repeating = False
        self._steps = self._generate()
        self._opened_at = time.monotonic()
        self._fastest_step_s = math.inf
        self._isolation = ExitStack()
        """Discards the effects of the step after a stop's checkpoint."""

    @property
    def is_stopping(self) -> bool:
        """Whether `current` is opened only to be recorded, after the last checkpoint."""
        return self._loop.is_stopping

    @property
    def interruption(self) -> BaseException | None:
        """The first stop or error that the steps have raised, which the script may have caught."""
        return self._driver.interruption

    def advance(self) -> Step | None:
        """Commit the open step, if any, and open the next. Return None once the run is finished."""
        with self._driver.noting_interruption():
            return next(self._steps, None)

    def close(self) -> None:
        """Abandon the open step, if any."""
        if self.current is not None:
            self.current.close()
        self._steps.close()
        self._isolation.close()
        self._loop.verifier.close()
        self._loop.is_stopping = False

    def end_update(self) -> None:
        """Note that the open step's update has ended, and that at most its logging, evaluation and saving follow.

        Raises:
            UserError: It is one of the steps after a resume, and differs from its record.
            Ended: It follows a stop's checkpoint.
        """
        if self.current is None or not self.current.settled:
            return
        with self._driver.noting_interruption():
            self._loop.verifier.on_update()
        self.end_if_stopping()

    def end_if_stopping(self) -> None:
        """Raise `Ended` if the open step follows a stop's checkpoint, and so must not go on."""
        if self.is_stopping:
            self._stop()

    def abandon(self) -> NoReturn:
        """Skip the rest of the script before the open step's update, because this group stops."""
        self._capture_tracked_values()
        self._stop()

    def _stop(self) -> NoReturn:
        """Raise `Ended`, with exit code 0 if the peers have finished the run."""
        self._loop.verifier.close()
        self._isolation.close()
        with self._driver.noting_interruption():
            raise Ended(EXIT_OK if self._engine.ranks.first(self._engine.is_done()) else EXIT_STOPPED)

    def _generate(self) -> Generator[Step]:
        """Yield every step that the script runs in this process."""
        self._begin_run()
        yield from self._check_data()
        for plan in self._engine:
            yield from self._run_step(plan)
        self._capture_tracked_values()
        is_stopped = self._engine.step < self._engine.total_steps
        if is_stopped:
            yield from self._record_next_step()
            self._stop()
        self._prepare_rest_of_script()

    def _begin_run(self) -> None:
        """Start to track the training state, as the script has left it before its loop."""
        loop = self._loop
        loop.side_effects.watch_loop()
        loop.state.begin()
        loop.side_effects.watch_signals()
        loop.state.gradients.keep_flat_buffers()
        self._engine.clear_gradients()  # gradients from before the run would count again after each resume

    def _check_data(self) -> Iterator[Step]:
        """Yield the run's first step again, if a resume has to check the data."""
        if self._data_check and self._data_check.is_due:
            self.is_checking_data = True
            for step in self._data_check.first_step():
                self.current = step
                yield step
            self.current = None
            self.is_checking_data = False

    def _run_step(self, plan: StepPlan) -> Iterator[Step]:
        """Open a step and yield it. Commit it when the script asks for the next."""
        if self._data_check:
            self._data_check.before_step()
        self.current = step = Step(plan.number)
        step.is_extra = plan.is_extra
        step.is_idle = plan.is_idle
        self._open(step)
        yield from self._driver.body(step, self._microbatches(step, plan))
        self.end_update()
        self.current = None
        if plan.is_inner:  # semi-synchronous groups commit only whole rounds
            self._loop.state.capture_update()
            self._commit_tracked(step, is_checkpoint=False)
        elif plan.totals:  # otherwise a peer's state is loaded now
            self._commit(plan)

    def _capture_tracked_values(self) -> None:
        """Have the tracker keep its values for the last checkpoint, before the code after the loop changes them."""
        self._loop.tracker.state()

    def _prepare_rest_of_script(self) -> None:
        """Give the code after the loop the final state, even if this process has loaded that and opened no step."""
        if self._loop.tracker.restores_itself:
            self._loop.tracker.restore()
        # Any group may have to run the rest of the script as the main process.
        self._loop.tracker.main.set_role(is_leader=True, warns=self._engine.is_leader())
        self._driver.assign_loaded(in_step=False)
        self.seed_end()

    def _restore_tracked_values(self, step: Step) -> None:
        """Assign the tracked values of a loaded state, if any, and record those with which an epoch begins.

        An epoch's sample order may depend on such values. A process that enters an epoch in the middle therefore gets
        the values of the epoch's beginning first, fixes the order, and only then gets the current ones.
        """
        tracker = self._loop.tracker
        feed = self._feed
        if not feed:
            tracker.restore()
            return
        epoch, index = feed.position(step)
        tracker.restore(epoch)
        if index == 0 and feed.epoch_steps != 1:  # an epoch of one step has no middle
            tracker.begin_epoch(epoch)
        elif tracker.loaded:
            feed.enter(epoch)
            tracker.restore()

    def _open(self, step: Step) -> None:
        """Give the script the values with which a step begins, and copy those that a peer or a stop may need."""
        if self._loop.tracker.restores_itself:
            self._restore_tracked_values(step)
        self._loop.tracker.main.set_role(self._engine.is_leader())
        follow_leader(self._engine, self._engine.is_leader())
        self._engine.take_over_outputs()
        opened_at, self._opened_at = self._opened_at, time.monotonic()
        is_slow = self._opened_at - opened_at > SLOW_STEP_S
        self._loop.open_step(may_export=is_slow or not isinstance(self._engine.coordinator, LocalCoordinator))

    def _commit_tracked(self, step: int, is_checkpoint: bool) -> None:
        """Tell the tracker that an update has ended. Whenever it examines its values, look at signal handlers too."""
        with self._engine.checkpoints.writer.examining():
            is_examined = self._loop.tracker.commit(step, is_checkpoint)
        if self._engine.sync.is_synchronous:  # otherwise the commit is the round
            self._loop.tracker.main.commit(step, is_thorough=is_examined)
        if is_examined:
            self._loop.side_effects.watch_signals()

    def _record_next_step(self) -> Iterator[Step]:
        """Write a stopped run's checkpoint, and then yield the next step, or as far as its first microbatch."""
        engine = self._engine
        if engine.ranks.any(not self._loop.verifier.is_enabled):
            return
        engine.discard()
        started_at = time.monotonic()
        engine.finish(mark_done=False)
        storing_s = time.monotonic() - started_at
        if not self._loop.verifier.lacks_record or engine.ranks.any(engine.stop.must_abandon_step()):
            return
        number = self._num_counted + 1
        tracker = self._loop.tracker
        if number > engine.total_steps or (tracker.loaded and tracker.restores_itself):  # only `_open` restores that
            return

        def microbatches() -> Generator[Microbatch]:
            yield from self._driver.microbatch_loops.record_first_microbatch(step)
            self._stop()

        self.current = step = Step(number)
        self._loop.is_stopping = True
        with suppress(UserError):  # the script has left the step
            if engine.ranks.any(not self._may_make_whole_step(storing_s)):
                yield from self._driver.body(step, microbatches())
            else:
                yield from self._make_discarded_step(step)

    def _may_make_whole_step(self, storing_s: float) -> bool:
        """Return whether the step after a stop may include its update. The checkpoint has taken `storing_s`."""
        engine = self._engine
        if engine.config.fault_tolerance.semi_sync_method:
            return False
        is_only_group = launch_context.is_launched and launch_context.is_only_group
        if engine.config.fault_tolerance.enable and not (is_only_group and engine.coordinator.num_groups == 1):
            return False  # a peer may be loading this group's state
        if engine.ranks.size > 1 and not self._loop.objects.front_end.has_fixed_loop:
            return False  # a rank that ended at an evaluation could leave the others in a collective
        step_s = self._fastest_step_s
        is_in_time = step_s <= max(MIN_RECORDING_S, storing_s) and not engine.stop.must_abandon_step(step_s)
        return is_in_time and not may_leave_effects(engine)

    def _make_discarded_step(self, step: Step) -> Iterator[Step]:
        """Yield the step after a stop's checkpoint, until its update has ended or it begins to evaluate."""
        engine = self._engine
        trained = {*map(id, self._loop.objects.trained_parameters().values())}

        def end_before_evaluation(module: nn.Module | None) -> None:
            if module is not None and is_evaluation(module, trained):
                self._stop()

        if engine.ranks.size == 1:
            self._loop.verifier.before_update_work = end_before_evaluation
        self._isolation.enter_context(assigned(engine, "events", NullEventLog(**engine.events.common)))
        self._isolation.enter_context(discarding_effects(engine))
        engine.plan = plan = next(engine.sync.local_steps())
        self._loop.open_step(may_export=False)
        yield from self._driver.body(step, self._microbatches(step, plan))
        self.end_update()

    @property
    def _num_counted(self) -> int:
        """The number of steps that the script's loop has counted. A semi-synchronous run may have committed others."""
        sync = self._engine.sync
        clock = None if sync.is_synchronous else cast("SemiSync", sync).clock
        return clock.step if clock else self._engine.step

    def _record_abandoned_step(self) -> None:
        """Write a stopped run's checkpoint, and record the loss of the open step's first microbatch, if it is known."""
        engine = self._engine
        verifier = self._loop.verifier
        first = self._driver.microbatch_loops.first_result
        if engine.ranks.first(verifier.is_enabled and first is not None):
            engine.discard()
            engine.finish(mark_done=False)
            if verifier.lacks_record:
                verifier.on_first_loss(*first or ([], None))

    def seed_end(self) -> None:
        """Seed the global RNGs so that the rest of the script is the same when a finished run is called again."""
        self._loop.seed(self._engine.step, END, *self._loop.state.end_salt)

    def _microbatches(self, step: Step, plan: StepPlan) -> Generator[Microbatch]:
        """Yield this rank's microbatches of a step, then assign its gradient."""
        with self._driver.noting_interruption():
            yield from self._driver.microbatch_loops.first_phase(step, plan)
            yield from self._begin_update(step, plan)

    def _begin_update(self, step: Step, plan: StepPlan) -> Iterator[Microbatch]:
        """Assign a step's gradient and report the step, unless this group has abandoned it."""
        is_abandoned = not plan.totals and not plan.skipped
        if is_abandoned:
            if self._loop.undo_microbatches:
                self._loop.undo_microbatches()
            self._record_abandoned_step()
            self.abandon()
        self._loop.tracker.begin_update()
        if self._loop.tracker.main.follows_within_step:
            self._loop.tracker.main.end_microbatches()
            self._loop.tracker.main.set_role(self._engine.is_leader())  # the step's first leader may have been lost
        follow_leader(self._engine, self._engine.is_leader())
        self._engine.take_over_outputs()
        step.skipped = plan.skipped or None
        if plan.is_idle:
            yield from self._driver.update.begin_idle(step)
        elif not plan.totals:  # a peer's state replaces this group's after the step
            yield from self._driver.update.begin_replaced(step, plan)
        else:
            self._driver.update.begin(step, plan.totals, self._loop.spec.microbatches, is_first=step == 1)
            self._driver.update.report(step, plan, plan.totals)
            if self._data_check:
                self._data_check.record(plan)

    def _commit(self, plan: StepPlan) -> None:
        """Commit a synchronous step, once the script has applied its update."""
        engine = self._engine
        state = self._loop.state
        if self._feed and engine.step + 1 < engine.total_steps:
            next_epoch, _ = self._feed.position(engine.step + 2)  # the engine hasn't counted the open step yet
            state.is_ending |= self.is_past_last_epoch(next_epoch)
        self._fastest_step_s = min(self._fastest_step_s, time.monotonic() - self._opened_at)
        state.capture_update()
        engine.advance(state.describe_values)
        state.hash_update(plan)
        state.leader_state.commit(engine.is_leader(), has_peers=engine.coordinator.num_groups > 1)
        self._commit_tracked(engine.step, engine.reached_multiple(engine.checkpoints.interval))
        if state.is_ending:
            engine.end_run()
        if not plan.is_replay:
            engine.coordinator.report_update(plan)
            self._loop.after_commit()

    # Epochs ----------------------------------------------------------------------------------------

    def is_past_last_epoch(self, epoch: int) -> bool:
        """Return whether an epoch, counted from 0, is beyond those that the script asked for."""
        return self._epochs is not None and epoch >= self._epochs

    def is_last_of_epoch(self) -> bool:
        """Return whether the step whose body has just ended is the last of its epoch, or of the run."""
        step = self.current
        feed = self._feed
        engine = self._engine
        assert step is not None and feed
        if step.is_extra or not step.settled or step.is_replaced or self.is_checking_data:
            return False
        if not engine.sync.is_synchronous:
            return step == engine.total_steps or feed.position(step + 1)[0] > feed.position(step)[0]
        return feed.finish_step() or step == engine.total_steps or self._loop.state.is_ending

    def end_epoch(self, epoch: int) -> Step | None:
        """Skip the rest of an epoch. Return the open step if the script hasn't trained on it, so that it is reused.

        Raises:
            UserError: Semi-synchronous training can't skip batches.
        """
        step = self.current
        feed = self._feed
        assert step is not None and feed
        if not self._engine.sync.is_synchronous:
            if not self.is_last_of_epoch():
                raise UserError(
                    f"the loop over an epoch's steps was left in step {step}, but semi-synchronous groups can't skip "
                    "batches: shorten the loader, or stop with run.end()"
                )
            return None
        feed.finish_step()
        if step.has_begun and (step == self._engine.total_steps or self._loop.state.is_ending):
            return None  # a longer run continues in mid-epoch
        feed.skip_to(epoch + 1)
        return None if step.has_begun else step

    # Leaving ---------------------------------------------------------------------------------------

    def leave(self) -> None:
        """End the run with the open step, because the script has left its loop.

        Raises:
            UserError: The step can't be committed.
            StorageError: The run continues, which only a new process can do.
        """
        step = self.current
        engine = self._engine
        assert step is not None
        is_semi_sync = not engine.sync.is_synchronous
        if is_semi_sync or (step.has_begun and not step.settled):
            where = "semi-synchronous training" if is_semi_sync else "its microbatch loop"
            raise UserError(
                f"the loop over the steps was left in step {step}, in {where}, so the steps "
                "since the last checkpoint are lost: to stop early, call run.end() instead of break or return"
            )
        if not self.is_repeating:
            if not step.has_begun:
                self._driver.skip_step(step)
            self._loop.state.is_ending |= step < engine.total_steps
            if self.advance() is None:
                return
        raise StorageError(
            f"the script left its loop in step {step}, but the run isn't finished: it continues after a restart"
        )
