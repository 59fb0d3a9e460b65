"""The engine: the part of a training run that is the same for every front end.

A front end iterates over the engine, computes the tasks of each step, and applies the update:

    for plan in engine:
        for task in plan:
            engine.record(task, forward_backward(task))
        update(plan.totals)
        engine.advance()
        engine.after_commit()

The engine accumulates, counts steps, emits events, and resumes and checkpoints. Its coordinator decides which tasks
this group gets, and its strategy decides what is exchanged with other groups and when.
"""

import math
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from outlast.config import Settings
from outlast.core.checkpoint.manager import CheckpointManager, StateSnapshot
from outlast.core.checkpoint.numerics_version import ARITHMETIC
from outlast.core.checkpoint.resume import ResumeRequest
from outlast.core.checkpoint.schedule import passes_multiple
from outlast.core.checkpoint.state_dict import SavedCheckpoint, StoredState
from outlast.core.engine.interfaces import Coordinator, SyncStrategy
from outlast.core.engine.leadership import leadership
from outlast.core.engine.microbatch_events import MicrobatchEvents
from outlast.core.engine.microbatch_schedule import MicrobatchSchedule
from outlast.core.engine.reproducibility import Reproducibility
from outlast.core.engine.share_setup import ShareSetup
from outlast.core.engine.step_plan import MicrobatchResult, StepAbandoned, StepPlan
from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.engine.workload import TrainState, Workload
from outlast.core.events import EventLog, seconds_since
from outlast.core.events.phase_clock import timed_steps
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.numerics.host_description import describe_gpu, describe_platform
from outlast.core.launcher import Launcher
from outlast.core.lifecycle.commit_id import CommitId
from outlast.core.lifecycle.effects import drive
from outlast.core.lifecycle.ending import LeavingGroup, store_last_step
from outlast.core.lifecycle.last_checkpoint import LastCheckpoint
from outlast.core.parallel import Ranks
from outlast.core.parallel.determinism import ALL_KERNELS_ALLOWED, watch_warnings
from outlast.core.parallel.devices import warn_if_gpu_is_unseen
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.job_description import JOB, Job
from outlast.errors import UserError
from outlast.utils.messages.log import logger, split_label
from outlast.utils.messages.replay_progress import announcing_replays
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.processes.stop_token import StopToken
from outlast.utils.tested_versions import warn_if_untested


class Engine:
    """Runs the training of one rank. All ranks of a group call its methods in the same order.

    It is set up in two phases, because a front end consults the coordinator while it builds its model: construct it,
    then call `attach`.

    Args:
        config: The validated settings, with `training.steps` and `job.run_dir` set.
        events: This process's event log.
        ranks: The ranks of this group.
        make_coordinator: Creates the coordinator.
        launcher: Describes the launcher that has started this process.

    Attributes:
        step: The number of committed steps.
        previous_step: The same before the last commit. A semi-synchronous commit can advance by several steps.
        consecutive_skips: How many updates in a row were skipped.
        changes: `[step, setting, old value, new value]` for each deliberate change of a setting on resume.
        digests: The last digest that was computed, by its step.
        plan: The current step.
        is_replay: Whether this process only recomputes a recorded run, and so never writes a checkpoint.
        reproducibility: Knows why the run isn't reproducible, if it isn't.
        microbatch_events: The events of microbatches that are yet to be emitted.
    """

    state: TrainState
    workload: Workload
    sync: SyncStrategy
    schedule: MicrobatchSchedule
    checkpoints: CheckpointManager
    shares: ShareSetup

    def __init__(
        self,
        config: Settings,
        events: EventLog,
        ranks: Ranks,
        make_coordinator: Callable[["Engine"], Coordinator],
        launcher: Launcher,
    ) -> None:
        self.config = config
        self.events = events
        self.ranks = ranks
        self.launcher = launcher
        self.run_dir = Path(config.job.run_dir)
        self.stop = StopToken(config.checkpoint.stop_grace_s)
        self.step = self.previous_step = self.consecutive_skips = 0
        self.changes: list[list[Any]] = []
        self.digests: dict[int, str] = {}
        self.plan: StepPlan | None = None
        self._recorded_fingerprint: dict[str, Any] | None = None
        self._job_description: dict[str, Any] | None = None
        self.is_replay = self._must_heal = False
        self._led_since: int | None = None
        """`leadership.num_interruptions` when this group last fetched the program's files."""
        self._left_to_peers_at = 0
        """The step whose checkpoint `finish` has left to other groups."""
        self.reproducibility = Reproducibility(lambda: self.config, lambda: self.events, ranks, self.log)
        self.microbatch_events = MicrobatchEvents(lambda: self.events, ranks, lambda: self._ranks_share_microbatches)
        self._committed_at = time.perf_counter()
        self.coordinator = make_coordinator(self)

    def attach(self, state: TrainState, workload: Workload, make_strategy: Callable[["Engine"], SyncStrategy]) -> None:
        """Finish setting up the engine with the state and workload to train, once the model has its initial weights."""
        self.state = state
        self.workload = workload
        self.sync = make_strategy(self)
        self.schedule = MicrobatchSchedule(workload.spec, self.sync.is_synchronous)
        self.shares = ShareSetup(self.config, self.launcher, workload, self.ranks, self.events, self.log)
        self.checkpoints = CheckpointManager(
            lambda: self.config,
            self.launcher,
            workload.spec.checkpoint_interval,
            self.events,
            self.ranks,
            self.log,
            lambda: self.coordinator,
            workload.on_checkpoint_saved,
        )

    def override_settings(self, config: Settings) -> None:
        """Replace the settings that the program has chosen, as a replay and a rehearsal do before the first step."""
        self.config = config
        self.stop.grace_s = config.checkpoint.stop_grace_s

    def begin_replay(self, fingerprint: dict[str, Any]) -> None:
        """Make this process recompute a recorded run, under that run's fingerprint."""
        self._recorded_fingerprint = fingerprint
        self.is_replay = True

    def log(self, text: str) -> None:
        """Log a line, on rank 0 only."""
        if self.ranks.rank == 0:
            (logger.warning if split_label(text)[0] == "warning" else logger.info)(text)

    # Start -----------------------------------------------------------------------------------------

    def resume(self, job: Job | None = None) -> SavedCheckpoint | None:
        """Load the newest complete checkpoint and return it, if there is one. It must belong to the given job."""
        spec = self.workload.spec
        gpu = describe_gpu(self.ranks.device)
        request = ResumeRequest(
            self.config,
            self.launcher,
            self.fingerprint(),
            not spec.is_user_program,
            self.events,
            self.log,
            spec.keeps_position,
            gpu,
            job,
        )
        saved = self.checkpoints.resume(request, self._load, self.stop, self.coordinator.has_live_peers)
        self._job_description = saved.meta.get(JOB) if saved else None
        if job:
            self._job_description = job.to_json(self._job_description, self.config.checkpoint.allow_change)
        if saved and not self.is_replay:
            is_replicated = self.config.fault_tolerance.enable
            self.checkpoints.suspects.on_resume(saved.meta, self.checkpoints.loader.rollbacks, is_replicated)
        if saved:
            self.jump_to(saved.step, saved.step)
            self.load_metadata(saved.meta)
            self.reproducibility.compare_gpus("the checkpoint and this host", [saved.meta.get("gpu"), gpu])
        self.sync.on_resume()
        return saved

    @property
    def last_changed_step(self) -> int:
        """The last step after which a setting was deliberately changed, or 0."""
        return max((step for step, *_ in self.changes), default=0)

    def jump_to(self, step: int, previous_step: int | None = None) -> None:
        """Set the step counter to that of a state that has been loaded."""
        self.step = step
        if previous_step is not None:
            self.previous_step = previous_step

    def check_disk_space(self, state: Mapping[str, Tensor]) -> None:
        """Raise `UnsavedError` if this process will write checkpoints that the disk can't hold."""
        if not self.is_replay:
            self.checkpoints.check_disk_space(state)

    def _load(self, stored: StoredState) -> None:
        if stored.facts.get("rank_metadata"):
            from outlast.core.checkpoint import mesh_state

            stored = mesh_state.unpack(stored, self.ranks)
        self.state.load(stored)

    def emit_start(
        self, trainer_name: str, seq_len: int, num_parameters: int, total_steps: int, has_user_code: bool = True
    ) -> None:
        """Emit the `start` event, and start timing the first step. User code is recorded for `outlast replay`."""
        warn_if_untested("torch", torch.__version__)
        if self.ranks.rank == 0 and self.config.training.device != "cpu":
            warn_if_gpu_is_unseen()
        if self.ranks.device.type != "cpu" and not self.config.training.deterministic:
            self.reproducibility.note_nondeterminism(ALL_KERNELS_ALLOWED)
        if self.config.fault_tolerance.mixed_hardware:
            self.reproducibility.note_nondeterminism("its groups may have different hardware")
            message = (
                "notice: with mixed hardware, all groups hold identical weights, but not those of a run without "
                "faults, and rechecks are off; see `outlast docs gpus`"
            )
            self.log(StartupNotice("mixed_hardware", message))
        self.shares.on_start()
        self._restore_files()
        self._committed_at = time.perf_counter()
        (microbatches, microbatch_samples) = self.sync.step_shape
        ft = self.config.fault_tolerance
        self.events.emit(
            "start",
            steps=total_steps,
            step=self.step,
            units=microbatches,
            unit_samples=microbatch_samples,
            ranks=self.ranks.size,
            concurrent_units=1 if self._ranks_share_microbatches else self.ranks.size,
            seq_len=seq_len,
            pid=os.getpid(),
            parameters=num_parameters,
            trainer=trainer_name,
            arithmetic=ARITHMETIC,
            fast_outer_digests=self.workload.spec.is_user_program and not self.sync.is_synchronous,
            trajectory=self.fingerprint(),
            groups=ft.groups,
            host=socket.gethostname(),
            platform=describe_platform(self.ranks.device, self.config.training.deterministic),
            program=self.launcher.record_program(self.run_dir) if has_user_code and self.ranks.rank == 0 else None,
            **self.shares.event_fields(),
        )

    def _restore_files(self) -> None:
        """Give the program the files that it had at the step at which this process begins."""

        def is_cancelled() -> bool:
            return self.stop.requested

        has_files = False
        if files := self.launcher.files:
            has_files = files.on_start(self.config, self.ranks, self.step, self.step >= self.total_steps, is_cancelled)
        if outputs := self.launcher.outputs:
            outputs.note_start(self.config, self.ranks.rank, self.step)
            self.ranks.check_first(lambda: outputs.on_start(self.step, is_cancelled, has_files))

    # Steps -----------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[StepPlan]:
        """Yield steps until the run is finished or this process has to stop."""
        with announcing_replays(self.coordinator.busy):
            plans = chain(self.coordinator, self.sync.final_steps())
            for plan in timed_steps(plans, lambda phases: self.events.emit("times", step=self.step, phases=phases)):
                self.plan = plan
                watch_warnings()
                yield plan

    @property
    def total_steps(self) -> int:
        """The number of steps in the run."""
        return self.config.total_steps

    def has_next_step(self) -> bool:
        """Return whether training continues. It stops on all ranks if any rank received a stop request.

        Semi-synchronous training continues until all fragments are exchanged, or half of the grace period is over.
        """
        if self.step < self.total_steps and not self.ranks.any(self.stop.requested):
            return True
        work = self.sync.work
        must_exchange = work is not None and (work.draining or (self.sync.has_unsent_updates and not work.all_sent))
        return must_exchange and not self.ranks.any(self.stop.must_abandon_step())

    def microbatch_order(self) -> Sequence[int]:
        """Return the indices of the next step's microbatches, in the order in which a single group computes them."""
        return range(self.schedule.num_microbatches_after(self.step))

    def rank_tasks(self, indices: Sequence[int]) -> list[Task]:
        """Return this rank's tasks, given the microbatches that its group has to compute."""
        return [
            Task(task.index, TaskKind.VALIDATE) if self.schedule.is_validation(task.index) else task
            for task in self.workload.accumulator.rank_tasks(indices)
        ]

    def while_in_time(self, tasks: Sequence[Task]) -> Iterator[Task]:
        """Yield this rank's tasks, as long as the rest of them leave time to stop.

        Ranks that compute their microbatches independently can't agree in between, so they finish the step.

        Raises:
            StepAbandoned: A stop was requested, and the last commit can still be checkpointed.
        """
        accumulator = self.workload.accumulator
        ranks = self.ranks
        began_at = time.monotonic()
        can_agree = ranks.size == 1 or not accumulator.divides_microbatches or accumulator.scatters_in_backward
        for num_done, task in enumerate(tasks):
            if num_done and can_agree and self.sync.is_synchronous:
                remaining_s = (time.monotonic() - began_at) / num_done * (len(tasks) - num_done)
                is_late = self.stop.requested and self.stop.must_abandon_step(remaining_s, self.checkpoints.cost.save_s)
                if ranks.any(is_late) and not ranks.any(not self.workload.has_committed_state()):
                    self.log(f"abandoning step {self.step + 1}, which would leave too little time to stop")
                    raise StepAbandoned
            yield task

    def needs_gradient_hash(self, task: Task) -> bool:
        """Return whether the caller must store this task's gradient hash in `plan.gradient_hashes`.

        That is the case if two groups compute the microbatch, to detect silent data corruption.
        """
        is_rechecked = self.plan is not None and task.kind is TaskKind.TRAIN and task.index in self.plan.hashed_indices
        return is_rechecked or task.kind is TaskKind.RECHECK

    def record(self, task: Task, result: MicrobatchResult) -> None:
        """Move a microbatch's gradients from `p.grad` into the accumulator, and emit its event."""
        accumulator = self.workload.accumulator
        slot = self.sync.slot(task.index)
        num_targets = result.num_targets
        data_hash = result.data_hash
        if task.is_padding and accumulator.divides_microbatches:
            accumulator.add_padding()
        else:
            totals = accumulator.add(
                slot, result.loss_sum, num_targets, data_hash, result.gradient_factor, result.side_values
            )
            num_targets, data_hash = totals if self._ranks_share_microbatches else (num_targets, data_hash)
        if not task.is_padding and not (self.plan and self.plan.is_redo):
            self.microbatch_events.add(
                step=self.step + 1,
                unit=task.index % self.sync.step_shape[0],
                samples=[result.samples.start, result.samples.stop],
                tokens=num_targets,
                hash=f"{data_hash:012x}",
                seconds=seconds_since(result.started_at),
            )
        if not accumulator.divides_microbatches:
            self.microbatch_events.flush()

    def join_ranks(self) -> None:
        """Combine the microbatches that the ranks have recorded. All call this together, before the all-reduce."""
        if self.workload.accumulator.divides_microbatches:
            self.microbatch_events.flush()
        self.workload.accumulator.join()

    @property
    def _ranks_share_microbatches(self) -> bool:
        """Whether all ranks record the same microbatch. In an inner step, only those of a mesh do."""
        is_divided = self.workload.accumulator.divides_microbatches
        return bool(self.ranks.layout) or (self.sync.is_synchronous and not is_divided)

    def reduce_gradients(self, peers: Exchange | None = None, seal: int = 0) -> Totals:
        """All-reduce the accumulated microbatches of a synchronous step. See `Accumulator.settle`."""
        self.workload.before_reduce()
        with self.workload.timed("exchange"):
            return self.workload.accumulator.settle(peers, seal, self.schedule.num_microbatches_after(self.step))

    def clear_gradients(self) -> None:
        """Set each `p.grad` to None. The accumulated microbatches are kept."""
        self.workload.accumulator.drop()

    def discard(self) -> None:
        """Discard the accumulated gradients and any other progress since the last committed step."""
        self.workload.accumulator.clear()
        self.sync.discard()

    # Commits ---------------------------------------------------------------------------------------

    def skip_reason(self, totals: Totals, grad_norm: float) -> str | None:
        """Return why a step's optimizer update must be skipped, such as a non-finite gradient, or None to apply it."""
        if indices := list(totals.bad_microbatches):
            if not self.sync.is_synchronous:
                return "a microbatch has a non-finite gradient"
            if self.workload.spec.is_user_program:  # it knows them by `unit.number`
                indices = [self.sync.microbatch_number(self.step + 1, index) for index in indices]
            return f"microbatches {indices} have a non-finite gradient"
        return None if math.isfinite(grad_norm) else f"the gradient norm is {grad_norm}"

    def count_skip(self, reason: str | None) -> None:
        """Count and log a skipped optimizer update. If `reason` is None, reset the count of consecutive skips."""
        self.consecutive_skips = self.consecutive_skips + 1 if reason else 0
        if reason:
            step, kind = (self.plan.number, "inner ") if self.plan and self.plan.is_inner else (self.step + 1, "")
            self.log(f"step {step}: {kind}update skipped: {reason}")

    def emit_commit(
        self, totals: Totals, lr: float | None, grad_norm: float, skipped: str | None, fields: Mapping[str, Any]
    ) -> float:
        """Emit the `commit` event of a synchronous step, and return the seconds since the previous one."""
        now = time.perf_counter()
        spec = self.workload.spec
        seconds, self._committed_at = now - self._committed_at, now
        first_sample = self.sync.samples(self.step + 1, 0)[0].start
        self.events.emit(
            "commit",
            step=self.step + 1,
            loss=totals.loss,
            lr=lr,
            grad_norm=None if skipped or not math.isfinite(grad_norm) else grad_norm,
            tokens=totals.tokens,
            data=f"{totals.data:012x}",
            samples=[first_sample, first_sample + spec.microbatches * spec.microbatch_samples],
            units=spec.microbatches,
            loss_hashes=self.workload.accumulator.settled.loss_hashes(spec.microbatches),
            skipped=skipped,
            seconds=round(seconds, 6),
            **fields,
        )
        return seconds

    def advance(self, describe_values: Callable[[], str] = str) -> None:
        """Increment the step counter after a synchronous step's update has been applied.

        With mixed hardware, also adopt the leader's state. `describe_values` returns its part that isn't in tensors.
        """
        self.previous_step, self.step = self.step, self.step + 1
        if self.config.fault_tolerance.mixed_hardware:
            self._must_heal = not self.coordinator.copy_leader_state(describe_values())

    def commit_round(self, step: int, metrics: dict[str, float], totals: Totals, seconds: float) -> None:
        """Set the step counter after a semi-synchronous round, and pass the round's metrics to the workload."""
        self.previous_step, self.step = self.step, step
        if self.sync.has_ended_early:
            self.end_run()
        self.workload.on_round(metrics, totals, seconds)

    def reached_multiple(self, interval: int) -> bool:
        """Return whether the last commit took the step counter to or past a multiple of `interval` (never for 0)."""
        return passes_multiple(self.previous_step, self.step, interval)

    def after_commit(self, **digest_fields: Any) -> None:
        """Log a hash of the training state and start a checkpoint, if either is due after the step just committed.

        Raises:
            UserError: Too many consecutive updates were skipped, or no checkpoint of the run is complete.
        """
        # The ranks of a script's synchronous step have already shared this, along with the hash of its update.
        if not (self.workload.spec.is_user_program and self.sync.is_synchronous):
            self.reproducibility.share_nondeterminism()
        is_last = self.step == self.total_steps
        if (is_last or self.reached_multiple(self.workload.spec.digest_every)) and not self._must_heal:
            self.digests = {self.step: self.digest()}
            self.events.emit("digest", step=self.step, sha256=self.digests[self.step], **digest_fields)
        if files := self.launcher.files:
            files.on_commit()
        self._note_leader()
        with self.workload.around_checkpoint(is_last):
            # Groups that are stopping write their checkpoint once they have exchanged the remaining fragments.
            is_stopping = self.sync.work is not None and self.sync.work.stopping
            if self.config.checkpoint.enable and (is_last or not is_stopping):
                self.checkpoints.maybe_save(self.step, self.is_leader(), self.checkpoint_state)
        if self.checkpoints.completeness.is_fatal and not is_last:
            self.finish(mark_done=False)  # which stores this step, and raises the error
        if self.consecutive_skips >= self.config.training.max_skipped_steps:
            raise UserError(
                f"{self.consecutive_skips} updates in a row were skipped (training.max_skipped_steps), the last at "
                f"step {self.step}: lower the learning rate, or check the data"
            )

    def is_leader(self) -> bool:
        """Return whether this group writes the run's checkpoints and metrics."""
        return self.coordinator.is_leader

    def take_over_outputs(self) -> None:
        """Fetch the program's files, if this group leads and another may have led since. All ranks call this."""
        if not self.is_leader() or self._led_since == leadership.num_interruptions:
            return

        def is_cancelled() -> bool:
            with self.coordinator.busy():  # a download has its own limits, so the watchdog must not end a long one
                return self.stop.must_abandon_step()

        self._led_since = leadership.num_interruptions
        if files := self.launcher.files:
            files.on_becoming_leader(self.ranks, self.step, is_cancelled)
        if outputs := self.launcher.outputs:
            self.ranks.check_first(
                lambda: outputs.on_becoming_leader(self.step, is_cancelled), patience=self.coordinator.busy
            )

    def step_down(self) -> None:
        """Stop acting as the leader between two commits, because the other groups train on without this one."""
        self.checkpoints.set_leader(self.step, is_leader=False)
        leadership.update(is_leader=False)
        self._note_leader()

    def _note_leader(self) -> None:
        """Tell the launcher whether this host's outputs take precedence over those of other hosts."""
        if outputs := self.launcher.outputs:
            group = self.config.fault_tolerance.replica_id
            rank = self.ranks.rank
            outputs.on_commit(f"g{group}.{rank}", self.is_leader() and rank == 0, self.step)

    # End -------------------------------------------------------------------------------------------

    def end_run(self) -> None:
        """Make the current step the run's last."""
        training = replace(self.config.training, steps=self.step)
        self.config = replace(self.config, training=training)
        self.coordinator.end_run()
        self.workload.on_early_end()

    def is_done(self) -> bool:
        """Return whether this or another group has marked the run as finished."""
        return checkpoint_files.is_done(self.run_dir, self.total_steps)

    def finish(
        self, *, mark_done: bool = True, is_leader: bool = False, uploads: bool = True, **marker_fields: Any
    ) -> bool:
        """Make sure that the last step survives this group's exit; see `lifecycle.ending.store_last_step`.

        Args:
            mark_done: Whether to mark a finished run as such.
            is_leader: Whether to write the checkpoint even if the protocol hasn't chosen this group for that.
            uploads: Whether to wait for the checkpoint's upload too. Otherwise the caller must call this again.
            marker_fields: Further contents of the end marker.

        Returns:
            Whether this group has marked the run as finished.

        Raises:
            UserError: The run is unfinished, and its checkpoint lacks a value, so that a restart would be rejected.
        """
        if self.step and self.step == self._left_to_peers_at:  # a script's stop calls this twice
            return False
        if self.is_leader():  # it wasn't at its commit, if that was its first
            self._note_leader()
        is_finished = self.step >= self.total_steps
        group = LeavingGroup(
            CommitId(self.step, self.sync.round),
            is_finished,
            is_stopping=not is_finished and self.ranks.any(self.stop.deadline < math.inf),
            is_leader=is_leader or self.coordinator.writes_checkpoints,
            was_leader=self.checkpoints.schedule.is_leader,
            has_checkpoints=self.config.checkpoint.enable,
            is_incomplete=self.coordinator.lacks_main_values(),
            marks_done=mark_done,
            run_dir=str(self.run_dir),
            store=self.config.checkpoint.store if uploads else "",
        )
        last = LastCheckpoint(
            self.checkpoints,
            group.commit,
            group.is_leader,
            self.checkpoint_state,
            self.stop.is_expired,
            relies_on_peers=self.coordinator.relies_on_peers if group.is_stopping else lambda: not group.is_leader,
            mark_done=lambda: self._mark_done(marker_fields),
        )
        departure = drive(store_last_step(group), last.perform)
        self._left_to_peers_at = self.step if departure.relies_on_peers else 0
        if uploads and not is_finished and not self.checkpoints.completeness.can_resume:
            raise UserError(self.checkpoints.completeness.problem)
        return departure.has_marked_done

    def _mark_done(self, fields: Mapping[str, Any]) -> bool:
        digest = self.digests.get(self.step) or self.digest()
        marker = {"step": self.step, "digest": digest, "trajectory": self.fingerprint(), **fields}
        return self.ranks.first(self.ranks.rank == 0 and checkpoint_files.mark_done(self.run_dir, **marker))

    # State -----------------------------------------------------------------------------------------

    def with_outer_tensors(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return `tensors` with the outer weights and outer optimizer state of semi-synchronous training merged in."""
        outer = self.sync.outer_tensors()
        return dict(sorted({**tensors, **outer}.items())) if outer else dict(tensors)

    def tensors(self) -> dict[str, Tensor]:
        """Return all live tensors that training changes."""
        return self.with_outer_tensors(self.state.tensors())

    def replicated_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that are bitwise identical on all groups after a commit."""
        return self.state.replicated_tensors() if self.sync.is_synchronous else self.sync.outer_tensors()

    def export_state(self, *, for_checkpoint: bool = False) -> StateSnapshot:
        """Return the tensors and metadata from which another process can continue."""
        tensors, layout = self.state.export(for_checkpoint=for_checkpoint)
        return self.with_outer_tensors(tensors), {**layout, **self.metadata()}

    def checkpoint_state(self) -> StateSnapshot:
        """Return the tensors and metadata of a checkpoint."""
        tensors, metadata = self.export_state(for_checkpoint=True)
        if self.ranks.layout:
            from outlast.core.checkpoint import mesh_state

            tensors, metadata = mesh_state.pack(tensors, metadata, self.ranks)
        if gpu := describe_gpu(self.ranks.device):
            metadata = {**metadata, "gpu": gpu}
        if self._job_description:
            metadata = {**metadata, JOB: self._job_description}
        return tensors, {"step": self.step, "trajectory": self.fingerprint(), **metadata}

    def metadata(self) -> dict[str, Any]:
        """Return the non-tensor training state as JSON. It is saved in checkpoints and sent to recovering peers."""
        return {
            "skipped_in_a_row": self.consecutive_skips,
            "changes": self.changes,
            "ranks": self.ranks.size,
            **({"nondeterminism": self.reproducibility.nondeterminism} if self.reproducibility.nondeterminism else {}),
            **({"worst_resume": self.reproducibility.worst_resume} if self.reproducibility.worst_resume else {}),
            **self.shares.metadata(),
            **self.state.metadata(),
            **self.coordinator.metadata(),
            **self.sync.metadata(),
        }

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Restore the non-tensor training state, after the tensors were loaded or a peer's update was replayed."""
        self.consecutive_skips = metadata["skipped_in_a_row"]
        self.changes = metadata["changes"]
        self.reproducibility.note_nondeterminism(metadata.get("nondeterminism", ""))
        self.reproducibility.load_worst_resume(metadata.get("worst_resume"))
        self.shares.load_metadata(metadata)
        self.coordinator.load_metadata(metadata)
        self.sync.load_metadata(metadata)
        self.state.load_metadata(metadata)

    def fingerprint(self) -> dict[str, Any]:
        """Return the settings, data hashes and versions that determine the weights. Peers and resumes must match."""
        return self._recorded_fingerprint or self.state.fingerprint()

    def digest(self) -> str:
        """Return a hash of this replica group's weights and optimizer state."""
        return self.state.digest()
