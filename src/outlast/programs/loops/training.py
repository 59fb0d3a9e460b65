"""One training of a script with its own loops: its start or resume, its steps and its end."""

import time
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from queue import Queue
from types import FrameType
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler
from torch.utils.weak import WeakIdKeyDictionary

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import Nest
from outlast.config.settings import with_values
from outlast.core.events import OPEN_ENDED_STEPS
from outlast.core.lifecycle.outcome import Ended
from outlast.core.parallel.determinism import watch_warnings
from outlast.core.parallel.devices import use_script_device
from outlast.errors import EXIT_STOPPED
from outlast.programs.api.adapters.wandb_runs import follow_leader
from outlast.programs.api.run_settings import run_settings
from outlast.programs.data.positions.iterator_positions import IteratorPositions
from outlast.programs.data.positions.loader_positions import LoaderPositions
from outlast.programs.data.positions.readers import members_of, reusable_iterators
from outlast.programs.data.streams.hidden_state import reachable
from outlast.programs.effects.background_work import awaiting_background_work
from outlast.programs.effects.diverted_writes import diverting_writes
from outlast.programs.effects.muted_output import MutedOutput
from outlast.programs.evaluation_events import Evaluation
from outlast.programs.job_setup import check_code
from outlast.programs.loops.caught_exceptions import describe_exception, may_end_training, rebuild_exception
from outlast.programs.loops.changed_batches import BatchChanges, batch_size_of, length_of
from outlast.programs.loops.changed_settings import InitialSettings
from outlast.programs.loops.cursor import Cursor
from outlast.programs.loops.data_parallel import connect_ranks
from outlast.programs.loops.epoch_ends import EpochEnds
from outlast.programs.loops.extension import Extension, LastExit
from outlast.programs.loops.first_start import describe_start
from outlast.programs.loops.hang_watch import HangWatch
from outlast.programs.loops.header_lengths import estimate_length
from outlast.programs.loops.moments import Moments, read_rngs, write_rngs
from outlast.programs.loops.named_files import NamedFiles
from outlast.programs.loops.planned_dirs import PlannedDirs
from outlast.programs.loops.position import Place, Position
from outlast.programs.loops.resume import ScriptResume
from outlast.programs.loops.session import Session
from outlast.programs.loops.state import ScriptState, script_objects
from outlast.programs.loops.step_observer import StepObserver
from outlast.programs.loops.step_recorder import StepRecorder
from outlast.programs.loops.step_reports import StepReporter
from outlast.programs.loops.stopping import StepsAfterStop
from outlast.programs.loops.verification import StepVerifier
from outlast.programs.migrations.own_resume import renumbered
from outlast.programs.state.optimizer_state import optimizers_in
from outlast.programs.state.structure_changes import StructureChanges
from outlast.programs.state.tracking.side_effects import SideEffects
from outlast.programs.state.tracking.trainer_objects import describe_trainer_objects, track_accelerators
from outlast.utils.patching import assigned


class ScriptTraining:
    """Checkpoints and resumes the script that is about to enter a nest's outermost loop. It is a `CursorListener`.

    All ranks construct it, end their steps and finish it together.

    Args:
        nest: The loops.
        packages: The installed packages that have some of them, and so count as part of the script.
        loaders: The positions of the script's loaders.
        is_manual: Whether the script updates its weights without `torch.optim`.

    Attributes:
        cursor: The positions of the loops, once `start` has returned.
        ending: How the outermost loop was left, in this process or in an earlier one, or "".
        has_inner_exit_test: Whether an inner loop is known to have an `if` statement that ends it.
        headers: By depth, the iterators of the open loops' headers.
        last_exit: Has the place from which a longer run would continue.
        returned: Holds the "value" that a `return` in that loop has given, or its "exception", and the items that it
            has "yielded" to a list. The tracker saves it.
        steps_after_stop: Exists once a stop's checkpoint is written.
    """

    cursor: Cursor
    has_inner_exit_test = False

    def __init__(self, nest: Nest, packages: Collection[str], loaders: LoaderPositions, is_manual: bool) -> None:
        self._nest = nest
        self._loaders = loaders
        self._iterators = IteratorPositions()
        self._rngs_at_entry = read_rngs()
        self.ending = ""
        self.returned = dict[str, Any]()
        self._header_ids = dict[int, int]()
        """By depth, the id of what each loop's header has last given, if a restarted process makes that anew."""
        self.headers = dict[int, Iterator[Any]]()
        self._used_headers = WeakIdKeyDictionary()
        self._until_next_loop = ExitStack()
        self._muted_output = MutedOutput()
        self._is_stopping = False
        self._awaits_pass_end = False
        """Whether the last step lacked moments, and can still get a checkpoint at the end of its outer pass."""
        self.steps_after_stop: StepsAfterStop | None = None
        self._resume: ScriptResume | None = None
        self._batch_changes: BatchChanges | None = None
        """Exists from a start with an allowed change until its first step."""
        self._has_own_resume = False

        if torch.cuda.is_initialized():  # the script may have set up its weights on another stream, as Lightning does
            torch.cuda.synchronize()
        settings = run_settings(launch_context, run_dir=str(launch_context.run_dir))
        config = with_values(settings.config, {"training.steps": OPEN_ENDED_STEPS, "training.accumulation": "exact"})
        self._objects = objects = script_objects(packages, config.checkpoint.allow_change, is_manual)
        self._structure = next(each for each in objects.others if isinstance(each, StructureChanges))
        weights = [*objects.trained_parameters().values(), *objects.parameters().values()]
        if not weights and torch.cuda.is_available():  # the first step builds the model, and may put it there
            torch.cuda.init()
        device = weights[0].device if weights else torch.device("cpu")
        self._session = Session(replace(settings, config=config), connect_ranks(config, device))
        self._engine = engine = self._session.engine
        self._state = ScriptState(engine, objects, nest, self._position)
        self._tracker = self._state.tracker
        self._finite_weights = self._state.finite_weights
        self._hang_watch = HangWatch(engine)
        self._epoch_ends = EpochEnds(time.monotonic())

        options = launch_context.plan.options.survive_arguments() or {}
        self._verifier = StepVerifier(engine, loaders, is_enabled=options.get("check", True) is not False)
        scalers = [each for each in objects.others if isinstance(each, GradScaler)]
        self.recorder = StepRecorder(objects)
        self._observer = StepObserver(scalers, self.recorder, is_manual, self._state.deepspeed.loss_scale)
        self.last_exit = LastExit(objects, self._state.trainer, lambda: self._observer.num_updates)
        self._reporter = StepReporter(engine.events, self._state.trainer)
        self._structure.log = engine.log
        program = self._tracker.program
        program.scope.packages = packages
        program.scope.relocates_paths = True
        # A library's loader of this kind has the same state as one of the script's, such as the number of its epoch.
        program.scope.inspected = {*map(id, reusable_iterators())}
        describe_trainer_objects(program.scope)
        track_accelerators(program.scope)
        program.untracked = options.get("untracked", ())
        program.roots["returned"] = self.returned
        program.roots["iterators"] = self._iterators.recipes
        program.is_saved_elsewhere = self._restores_iterator
        program.is_in_pass = loaders.is_in_pass

    @property
    def step(self) -> int:
        """The number of committed steps."""
        return self._engine.step

    @property
    def _extension(self) -> Extension | None:
        return self._resume.extension if self._resume else None

    @property
    def is_resumed(self) -> bool:
        """Whether the training has had a checkpoint before this process."""
        return self._state.loaded is not None

    # Start -----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Read the newest checkpoint, if there is one, and begin to observe the script.

        Raises:
            UserError: The script doesn't fit that checkpoint.
        """
        engine = self._engine
        program = self._tracker.program
        self._session.resume(self._state, program.scope.packages)
        if self._state.loaded:
            self._resume = ScriptResume(self._session, self._state, self._rngs_at_entry)
        else:
            check_code(engine)
        self._session.start(num_parameters=sum(p.numel() for p in self._objects.trained_parameters().values()))
        self._observe_script()
        self._first_start = present = describe_start(program)
        self._settings = InitialSettings.of(self._objects)
        place = self._resume.place if self._resume else None
        if self._resume:
            self._first_start, self._settings = self._resume.compare_start(present, self._settings)
            self._has_own_resume = self._first_start.weights != present.weights and not self._first_start.hides_files
        self._keep_output_names()
        self._iterators.load_state_dict(place.iterators if place else {})
        write_rngs(self._rngs_at_entry)  # a library that the run has imported may have drawn from them
        self._iterators.find(depth=0)
        rngs_at_moments = {**place.rngs_at_moments} if place else {}
        if isinstance(place, Position) and place.exit:
            self.last_exit.adopt(place.exit)
            rngs_at_moments = {**place.exit.rngs_at_moments, **rngs_at_moments}
        self._moments = Moments(self._tracker, rngs_at_moments)
        test = self._extension.exit.test if self._extension else None
        self.cursor = Cursor([*map(str, self._nest)], self, place.loops if place else (), test)
        program.frames.release_values()
        self._reporter.restart_clock()
        if self._resume:
            self._begin_way_back(self._resume)

    def _keep_output_names(self) -> None:
        """Link the directories and files that this start has named anew to those of the checkpoint."""
        program = self._tracker.program
        # A user who has changed the run may have chosen other names on purpose.
        loaded = self._resume.loaded if self._resume and not self._resume.is_changed else None
        self._planned_dirs = PlannedDirs(program, loaded.planned_dirs if loaded else {})
        self._planned_dirs.link_to_first()
        self._named_files = NamedFiles(program, loaded.named_files if loaded else {})
        self._named_files.link_to_first()

    def _begin_way_back(self, resume: ScriptResume) -> None:
        self._loaders.load_state_dict(resume.place.loaders)
        if resume.loaded.ending and not resume.extension:
            self.ending = resume.loaded.ending
            self.on_arrival()
            return
        if resume.is_changed:
            self._batch_changes = BatchChanges(
                self._engine,
                self.cursor,
                self._tracker,
                self._loaders,
                self._iterators,
                resume.stored_ranks,
                is_extension=bool(resume.extension),
            )
        if not self._has_other_batches:
            self._verifier.on_load(resume.loaded.checkpoint_id)
        self._muted_output.begin()

    @property
    def _has_other_batches(self) -> bool:
        return bool(self._batch_changes and self._batch_changes.reason)

    def _observe_script(self) -> None:
        """Select the kernels, install the hooks, and take the snapshot from which the tracker counts changes."""
        training = self._engine.config.training
        device = self._engine.ranks.device
        stack = self._session.until_closed
        stack.push(
            use_script_device(device, training.deterministic, training.require_deterministic, [self._objects.model])
        )
        stack.enter_context(self._observer.installed())
        stack.enter_context(assigned(self._loaders, "on_batch", self._on_batch))
        stack.callback(self._hang_watch.end)
        stack.callback(self._iterators.close)
        stack.callback(self.recorder.close)
        stack.enter_context(self._structure.watch())
        stack.callback(self._tracker.close)
        self._tracker.begin()
        # No other group needs the main process's values. Watching them would keep a resume's values alive for good.
        self._tracker.main.close()
        self._tracker.program.omits_dead_variables = True
        side_effects = SideEffects(self._tracker)
        side_effects.watch_signals()
        stack.push(side_effects.cleanup)
        follow_leader(self._engine, is_leader=True)

    # Loops -----------------------------------------------------------------------------------------

    def enter_loop(self, generator: FrameType | None) -> bool:
        """Call `Cursor.enter`. While the loop is open, its generator's variables are tracked even off the stack."""
        generators = self._tracker.program.frames.generators
        generators.append(generator)
        is_open = self.cursor.enter()
        if not is_open:
            generators.pop()
        return is_open

    def items_of(self, iterable: Any) -> Iterator[Any]:
        """Return the items that the innermost open loop has yet to get from the value of its header."""
        depth = len(self.cursor.positions) - 1
        if depth and self.cursor.is_resumable:  # the code between two loops may have made new ones
            self._iterators.find(depth)
            self._tracker.lost.after_repeated_code(depth, is_first_pass=not self._tracker.num_commits)
            self._tracker.program.frames.release_values()
        is_shared = depth > 0 and (id(iterable) in self._tracker.program.initial.entries or self._was_used(iterable))
        self._iterators.note_header(depth, iterable)
        length = estimate_length(iterable)
        self._reporter.note_length(depth, length)
        self._header_ids[depth] = 0 if is_shared else id(iterable)
        self._epoch_ends.on_entry(depth, length, self.cursor.positions[-1].num_passes)
        if self._batch_changes and self.cursor.is_returning:
            items = self._batch_changes.items_of(iterable)
        else:
            items = self._loaders.iterate(depth, iterable, lambda header: self.headers.update({depth: header}))
        self.cursor.positions[-1].length = length_of(iterable)
        if self._has_own_resume and self.cursor.is_returning:
            items = renumbered(items, self.cursor.positions[-1])
        return self.cursor.seek(items)

    def note_item(self, item: Any) -> None:
        """Note the item that the innermost open loop has got."""
        position = self.cursor.positions[-1]
        if not position.num_passes and self.cursor.is_resumable:
            position.batch_size = batch_size_of(item)
        self.cursor.note_item(item)
        if self.cursor.is_innermost:
            self.recorder.note_item(item)

    def leave_loop(self, is_exhausted: bool) -> None:
        """Close the innermost open loop."""
        self._epoch_ends.on_exit(len(self.cursor.positions) - 1, self.cursor.positions[-1].num_passes)
        self.cursor.leave(is_exhausted)
        self._tracker.program.frames.generators.pop()
        self.headers.pop(len(self.cursor.positions), None)
        self._iterators.leave(len(self.cursor.positions))

    def _on_batch(self, batch: Any) -> None:
        self._hang_watch.signs.note_batch()
        self.recorder.note_batch(batch)
        self._iterators.note_loader_read()

    def _was_used(self, iterable: Any) -> bool:
        """Return whether an earlier entry into a loop has had the same value in its header, as far as that shows."""
        if not type(iterable).__weakrefoffset__:
            return False
        self._used_headers[iterable] = was_used = iterable in self._used_headers
        return was_used

    def _restores_iterator(self, value: Any) -> bool:
        """Return whether a resume moves an iterator to its position, or all those that an object holds."""
        if not (self.cursor.positions and self.cursor.is_resumable):  # no loop will continue from here
            return True
        if self._has_position(value):
            return True

        def members_within(owner: Any) -> list[tuple[Any, Any]]:
            return [] if owner is value else members_of(owner)  # an iterator may refer back to its holder

        def wraps_position(iterator: Any) -> bool:
            found = reachable(iterator, children=members_within)
            parts = (each for _, each in found if isinstance(each, Iterator | Queue))
            return any(isinstance(each, Queue) or self._has_position(each) for each in parts)

        held = (each for _, each in reachable(value, children=members_of) if each is not value)
        iterators = [each for each in held if isinstance(each, Iterator | Queue)]
        return bool(iterators) and all(map(wraps_position, iterators))

    def _has_position(self, value: Any) -> bool:
        return (
            id(value) in self._header_ids.values() or self._loaders.restores(value) or self._iterators.restores(value)
        )

    def wants_moments(self, depth: int) -> bool:
        """Return whether a checkpoint may be needed in the pass that an outer loop begins now."""
        if self.steps_after_stop:
            return False
        checkpoints = self._engine.checkpoints
        step = self._engine.step
        is_overdue = self._is_stopping or checkpoints.schedule.is_owed(step)
        plan = self._state.trainer.read_plan()
        steps_left = plan.steps_left if plan else None
        is_wanted = self._moments.are_worthwhile(depth, step, checkpoints.interval, steps_left) or is_overdue
        is_wanted |= self.has_inner_exit_test and self._moments.are_affordable  # the run may end in this pass
        if is_wanted:
            self._iterators.begin_pass(depth)
            self._tracker.lost.before_repeated_code()
            self._tracker.program.frames.release_values()
        return is_wanted

    def on_pass(self) -> None:
        """Note that a loop begins a new pass."""
        self._checkpoint_between_passes(is_possible=False)
        self._moments.on_pass()
        self.cursor.positions[-1].steps_before = self.step

    def record_moment(self) -> int:
        """Record the script's values and RNGs, and return a number for them."""
        self._iterators.await_prefetching()
        with self._moments.timed():
            return self._moments.record(kept=[*self.cursor.moments, *self.last_exit.moments])

    def restore_moment(self, number: int, repeats_pass: bool) -> None:
        """Restore a moment. The start of a pass has run before, with other weights, so its files stay as they are."""
        self._until_next_loop.close()
        self._iterators.await_prefetching()
        if repeats_pass and len(self.cursor.positions) == 1:
            self._state.load_weights()
        if self._batch_changes and not repeats_pass and len(self.cursor.positions) > 1:
            # The header must see what the start of the pass has made of the new settings, now and at a later resume.
            self._batch_changes.on_entry(number)
            write_rngs(self._moments.rngs[number])
            self.cursor.positions[-1].at_entry = self.record_moment()
            return
        with self._restoring():
            self._moments.restore(number)
        if repeats_pass:
            if self._batch_changes:
                self._batch_changes.on_repeated_pass()
            self._until_next_loop.enter_context(diverting_writes(self._engine.run_dir))
            self._until_next_loop.enter_context(awaiting_background_work())  # the arrival undoes what that writes

    def _restoring(self) -> AbstractContextManager[None]:
        return self._batch_changes.restoring() if self._batch_changes else nullcontext()

    def on_arrival(self) -> None:
        """Restore the whole state.

        Raises:
            UserError: An object doesn't fit it.
        """
        resume = self._resume
        assert resume is not None
        with self._restoring():
            if resume.place.evaluation_loaders and not self.ending:
                resume.restore_values()  # which brings them back if they could be stored
                self._state.trainer.make_evaluation_loaders(resume.place.evaluation_loaders)
            self._iterators.finish_replay(self._loaders, resume.restore_values)
            self._muted_output.discard()
            if (files := self._engine.launcher.files) and not self.ending:
                files.arrive_again(self._engine.ranks)
            resume.load_objects()
            resume.restore_values()
            resume.withdraw_trainer_stop()
        self._iterators.assign_made()
        if not self.ending:
            self._structure.before_microbatches()
            self._begin_check(resume)
        self._loaders.end_comparison()
        self._tracker.program.frames.release_values()
        self._observer.clear()
        self._reporter.restart_clock()
        if self._hang_watch.has_hung:  # it may hang at the same place again, before this process has made a step
            self._hang_watch.begin()
        write_rngs(resume.place.rngs)
        self._begin_step()

    def _begin_check(self, resume: ScriptResume) -> None:
        verifier = self._verifier
        verifier.allows_lost = self._tracker.starts_afresh
        verifier.lacks_values = bool(self._tracker.loaded and self._tracker.loaded.lost)
        if changes := self._batch_changes:  # each rank may have a list of its own, and only some another length
            changes.reason = max(self._engine.ranks.all(changes.reason))
        if changes and changes.reason:
            verifier.on_other_batches(changes.reason)
        else:
            verifier.on_resume(self._advice, resume.restore_values)
        if not resume.extension:  # which may yet leave the run as it is
            verifier.report_start()

    # Exits -----------------------------------------------------------------------------------------

    def on_inner_loop_end(self) -> None:
        """Handle an inner loop that has run out. If a trainer's limit has cut it short, a longer run continues it."""
        is_epoch = len(self.cursor.positions) == 2  # a deeper loop is the user's, inside one batch
        if is_epoch and self._state.trainer.has_unfinished_epoch():
            self.on_exit(test=None)

    def on_exit(self, test: str | None) -> None:
        """Record the place at which the script leaves a loop, in case it makes no further update.

        Args:
            test: The key of the exit test that is true, or None if the loop has run out.
        """
        cursor = self.cursor
        if cursor.is_returning or self.steps_after_stop:
            return
        if self._extension and not self._observer.has_updated:
            self._extension.on_exit(is_inner=len(cursor.positions) > 1)
        elif cursor.is_resumable:
            with self._moments.timed():
                self.last_exit.check_weights()
                if not self.last_exit.exit:
                    place = self._place(records_moment=True)
                    if not self._tracker.lost.problems:  # a longer run would need those values
                        self.last_exit.record(place, test)

    # Steps -----------------------------------------------------------------------------------------

    def on_request(self) -> None:
        """End the step if the script has made an update, and start a checkpoint if one is due.

        Raises:
            Ended: The run was asked to stop, and its checkpoint is stored.
        """
        engine = self._engine
        if self.steps_after_stop:
            self.steps_after_stop.on_request(has_updated=self._observer.has_updated)
            self._observer.clear()
        if not self._observer.has_updated:
            if self._extension and len(self.cursor.positions) == 1:
                self._extension.on_pass_end()
            if self.cursor.positions[-1].num_passes:
                self._moments.on_pass_end(depth=len(self.cursor.positions) - 1)
            if self.cursor.is_resumable:
                self._checkpoint_between_passes(is_possible=True)
            return
        self._checkpoint_between_passes(is_possible=False)
        self._commit()
        self._hang_watch.on_step()
        flags = [
            engine.stop.requested,
            not self.cursor.is_resumable,
            bool(engine.reproducibility.own_nondeterminism()),
            self._moments.has_long_steps,
            self._epoch_ends.on_step([each.num_passes for each in self.cursor.positions], time.monotonic()),
            self._finite_weights.is_due,
        ]
        shared = map(any, zip(*engine.ranks.all(flags), strict=True))
        self._is_stopping, lacks_moments, is_nondeterministic, has_long_steps, ends_epoch, checks_weights = shared
        self._awaits_pass_end = lacks_moments and has_long_steps
        engine.reproducibility.share_nondeterminism(is_found=is_nondeterministic)
        if self._is_stopping and not lacks_moments:
            self._stop()
            return
        if checks_weights:
            self._finite_weights.check()
        if not lacks_moments:
            self._after_commit(ends_epoch)
        self._begin_step()
        self._moments.on_step()

    def _after_commit(self, ends_epoch: bool = False) -> None:
        """Start a checkpoint if one is due.

        Raises:
            UserError: The weights haven't been finite for too long.
        """
        engine = self._engine
        if self._finite_weights.has_lasted():
            self._hang_watch.end()
            self._session.fail_with(self._finite_weights.describe_failure)
        if ends_epoch:
            engine.checkpoints.request_now(engine.step)
        engine.after_commit()

    def _checkpoint_between_passes(self, is_possible: bool) -> None:
        """Stop or start a due checkpoint, if the last step awaits that and all ranks have ended their outer passes.

        Each rank calls this before its next pass, wherever that is, because the ranks' loops may differ in length.

        Raises:
            Ended: The run was asked to stop, and its checkpoint is stored.
        """
        if not self._awaits_pass_end:
            return
        self._awaits_pass_end = False
        engine = self._engine
        if engine.ranks.any(not is_possible):
            return
        self._tracker.discard_records()  # the rest of the pass has run since the step's examination
        # An open record has begun in the innermost loop, and so doesn't fit a resume from here.
        if self._is_stopping and not self._verifier.is_checking:
            self._stop()
        elif not self.recorder.is_recording:
            self._after_commit()
            self._begin_step()

    def _begin_step(self) -> None:
        self._iterators.begin_step()
        if self._verifier.needs_record or (self._has_other_batches and not self.ending):
            self.recorder.begin()

    def _stop(self) -> None:
        """Write a checkpoint, and let the script make the steps by which its resume is verified, if there is time.

        Raises:
            Ended: There isn't, and the checkpoint is stored.
        """
        engine = self._engine
        verifier = self._verifier
        self._hang_watch.end()
        self._session.store_last_step(uploads=False)
        files = engine.launcher.files
        has_lasting_effects = bool(files and files.has_unordered_files(engine.step))
        # While a check is under way, the earlier process's steps are the ones that count.
        wants_steps = verifier.needs_record and not verifier.is_checking
        if not wants_steps or engine.ranks.any(has_lasting_effects or engine.stop.must_abandon_step()):
            self._session.store_last_step()
            raise Ended(EXIT_STOPPED)
        trained = self._objects.trained_parameters().values()
        self.steps_after_stop = StepsAfterStop(self._session, self.recorder, verifier, trained)
        self.steps_after_stop.begin()

    def _commit(self) -> None:
        """Verify, count and report the step that has just ended."""
        engine = self._engine
        observer = self._observer
        if self._resume and self._resume.extension:
            self._resume.begin_extension()
            self._verifier.report_start()
        if self.recorder.is_recording:
            record = self.recorder.end()
            if self._batch_changes:
                self._batch_changes.check_first_step(record)
            self._verifier.on_step(record, self._advice)
        self._batch_changes = None
        engine.advance()
        if engine.ranks.rank == 0:
            self._reporter.add(engine.step, observer.loss, observer.learning_rate, self.cursor.positions)
        self._examine()
        observer.clear()
        watch_warnings()

    def report_evaluation(self, evaluation: Evaluation) -> None:
        """Emit the event of a trainer's evaluation, unless that is no part of the run."""
        is_discarded = self.cursor.is_returning or self.steps_after_stop
        if evaluation.metrics and self._engine.ranks.rank == 0 and not is_discarded:
            evaluation.emit(self._engine.events, self.step + self._observer.has_updated)

    def _examine(self) -> None:
        """Name what a checkpoint couldn't hold: after a process's first two steps, and at powers of two."""
        tracker = self._tracker
        step = self._engine.step
        if not tracker.num_commits:
            self._iterators.end_first_step()
        is_due = tracker.num_commits < 2 or step.bit_count() == 1
        if is_due:
            self._iterators.await_prefetching()
            self._state.refresh()
            self._structure.before_microbatches()
        tracker.begin_update()
        with self._engine.checkpoints.writer.examining():
            tracker.commit(step, is_checkpoint=False)
        tracker.program.frames.release_values()
        for optimizer in self._observer.optimizers:
            if not any(inner in self._objects.optimizers for inner in optimizers_in(optimizer, set())):
                tracker.check_optimizer(optimizer)

    def _advice(self) -> str:
        return (
            "Look for an edit, for state in native code, and for an order that comes from a set. "
            f"If a saved value belongs to the process, pass {remedies.option('untracked', ['NAME'])}"
        )

    def _position(self) -> Position:
        """Return the position for a checkpoint of the last step."""
        self._reporter.flush()
        self.last_exit.check_weights()
        return Position(
            **vars(self._place()),
            checkpoint_id=self._verifier.on_checkpoint(),
            first_start=self._first_start,
            ending=self.ending,
            settings=self._settings,
            exit=self.last_exit.exit,
            planned_dirs=self._planned_dirs.export(),
            named_files=self._named_files.export(),
        )

    def _place(self, records_moment: bool = False) -> Place:
        """Return the script's present place. With `records_moment`, its last moment has the present values."""
        self._iterators.await_prefetching()
        iterators = self._iterators.state_dict()
        if self._iterators.recipes:
            self._tracker.discard_records()
        loaders = self._loaders.state_dict()
        for name, problem in (self._iterators.lost_values() | self._loaders.lost_values()).items():
            self._tracker.lost.add(name, problem)
        numbers = [*self.cursor.moments, self.record_moment()] if records_moment else self.cursor.moments
        moments = {number: self._moments.rngs[number] for number in numbers}
        return Place(
            self.cursor.positions, read_rngs(), moments, loaders, iterators, self._state.trainer.evaluation_loaders()
        )

    # End -------------------------------------------------------------------------------------------

    def finish(self, ending: str) -> None:
        """End the run, because the script has left its outermost loop.

        The last step may have a checkpoint already, which lacks what the script has done since, such as the last
        epoch's validation. The final one replaces it as that step's next round.
        """
        engine = self._engine
        self._hang_watch.end()
        if self._resume and self._resume.extension and not self._observer.has_updated:
            self._stay_finished(self._resume, ending)
        rngs = read_rngs()
        self._checkpoint_between_passes(is_possible=False)
        engine.sync.round = 1
        if not self.ending:
            self.ending = ending
            if self._observer.has_updated or not engine.step:
                self._commit()
            self._tracker.commit(engine.step, is_checkpoint=False)
            self._reporter.flush()
            engine.end_run()
            engine.after_commit(last=True)
        self._finite_weights.check()
        if self._finite_weights.must_end:
            self._session.fail_with(self._finite_weights.describe_failure)
        self._session.store_last_step()
        self._tracker.check_missing()
        write_rngs(rngs)

    def _stay_finished(self, resume: ScriptResume, ending: str) -> None:
        """Return to the end of a finished run, which the script hasn't made longer."""
        self.recorder.close()
        resume.give_up_extension()
        self.ending = ending
        self._tracker.program.frames.release_values()
        write_rngs(resume.loaded.rngs)

    def end_with(self, error: BaseException) -> bool:
        """Return whether an exception that has left the outermost loop may end the run, and prepare `finish` if so."""
        if self.cursor.is_returning or not (may_end_training(error) and self._session.hold_back_end(error)):
            return False
        self.returned["exception"] = describe_exception(error)
        self._session.exception_name = type(error).__name__
        return True

    def earlier_exception(self) -> BaseException:
        """Return the exception with which an earlier process has ended the run. Raises `UserError` if it is unknown."""
        error = rebuild_exception(self.returned["exception"])
        self._session.exception_name = type(error).__name__
        return error

    def close(self, error: BaseException | None) -> None:
        """Remove the hooks, and log the outcome of a training that an error has ended, or that is finished."""
        stacks = [self._until_next_loop, self._muted_output]  # they are open only if the way back has failed
        for stack in [*stacks, self._extension.muted_output] if self._extension else stacks:
            stack.__exit__(type(error) if error else None, error, None)
        if error is None or isinstance(error, Ended):  # a GPU may be unusable after any other
            self._reporter.flush()
        self._session.close(error)
