"""A launcher's part in the end of a run: it gives `lifecycle.ending.end_launch` the facts, and performs its effects."""

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from outlast.config.context.placement import Local, RayCluster
from outlast.config.store_urls import training_location
from outlast.core.lifecycle import effects
from outlast.core.lifecycle.commit_id import NO_COMMIT
from outlast.core.lifecycle.effects import drive
from outlast.core.lifecycle.ending import EndedLaunch, EndMarker, LastTraining, LaunchResult, end_launch
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.errors import EXIT_FAILED_AFTER_TRAINING, EXIT_HALTED, EXIT_OK, EXIT_STOPPED, EXIT_UNSAVED
from outlast.launch.event_loop import EventLoop
from outlast.launch.replicas import restart_policy
from outlast.launch.replicas.exit_notifier import ExitNotifier
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.launch.replicas.replica_process import ReplicaGroup
from outlast.launch.run_directory import script_outcome
from outlast.launch.stop_handler import ANSWER_TIMEOUT_S, StopHandler
from outlast.launch.store.outputs import OutputCopier
from outlast.utils.background import run_briefly
from outlast.utils.messages.formatting import join_some
from outlast.utils.processes.signals import AFTER_GRACE_S

MIN_COPY_S = 2.0
"""Time that the last copy of the outputs gets even if a stop has used up its grace period."""


class LaunchEnding:
    """Stores the last outputs and chooses the launch's result, once its groups have exited.

    Args:
        loop: The launcher's event loop.
        pool: Its groups.
        stop: Knows how long a stop leaves for the store.
        exit_notifier: Asks the lighthouse for other groups that have the state.
        outputs: Copies this host's outputs to the store, if there is one.

    Attributes:
        pool_end: In a pool, knows whether another host has finished the run.
    """

    def __init__(
        self,
        loop: EventLoop,
        pool: ReplicaPool,
        stop: StopHandler,
        exit_notifier: ExitNotifier,
        outputs: OutputCopier | None,
    ) -> None:
        self._loop = loop
        self._pool = pool
        self._stop = stop
        self._exit_notifier = exit_notifier
        self._outputs = outputs
        self.pool_end = outputs.end if outputs else None
        self._launched_s = time.time()
        self._unsent_results = list[str]()

    @property
    def failed_in_script(self) -> list[str]:
        """Names of the groups whose script failed after its training loop."""
        return [g.name for g in self._pool.groups if any(code == EXIT_FAILED_AFTER_TRAINING for _, code, _ in g.exits)]

    @property
    def pool_result(self) -> LaunchResult | None:
        """How this launch must end because of what another host has done, once that is known."""
        return self.pool_end.result if self.pool_end else None

    def discard_outputs(self) -> None:
        """Copy no last outputs, because the store has passed to another run."""
        self._outputs = None

    def conclude(self, cause: LaunchResult, is_standing_by: bool) -> LaunchResult:
        """Store what is left, and return the launch's result.

        Args:
            cause: Why the launcher has shut down.
            is_standing_by: Whether its groups were stopped because another launch trains the run.
        """
        result = drive(end_launch(self._describe_end(cause, is_standing_by)), self._perform)
        if result.code == EXIT_STOPPED and self._unsent_results:
            return LaunchResult(EXIT_UNSAVED, f"stopped, but the store lacks {join_some(self._unsent_results)}")
        if result.code == EXIT_STOPPED and self._stop.request:
            return LaunchResult(EXIT_HALTED, result.reason)
        return result

    def unfinished_leader(self) -> ReplicaGroup | None:
        """Return this launcher's group that leads the code after a finished run's loop, unless that code has ended."""
        run_dir = self._loop.training_dir
        marker = checkpoint_files.done_marker(self._loop.training_dir)
        if not (marker and self._pool.options.is_script and self._pool.is_in_charge) or self.pool_result:
            return None
        if script_outcome(run_dir, self._launched_s):  # perhaps in a group that has taken over
            return None
        number = marker.get("leader") if self._is_from_this_launch(marker) else 0
        return next((g for g in self._pool.groups if g.number == number and g.outcome != "finished"), None)

    def _is_from_this_launch(self, marker: Mapping[str, Any]) -> bool:
        """Return whether a run's `done.json` was written after this launcher started."""
        return marker.get("time_s", 0) > self._launched_s

    @property
    def _holders(self) -> list[ReplicaGroup]:
        """The groups whose last process has held trained weights."""
        return [g for g in self._pool.groups if g.exits and self._loop.progress.reached.get(g.incarnation)]

    def _describe_end(self, cause: LaunchResult, is_standing_by: bool) -> EndedLaunch:
        """Return what this launcher knows, once its groups have exited."""
        self._loop.read_events()
        options = self._pool.options
        progress = self._loop.progress
        groups = self._pool.groups
        exits = restart_policy.end_of_run(group.outcome for group in groups)
        own_resume = options.script_options.own_resume
        if own_resume and cause.code == EXIT_STOPPED:  # such a script may answer a stop by exiting with 0
            exits = None
        is_trained = cause.code == EXIT_OK or (
            cause.code == EXIT_STOPPED and exits is not None and exits.code == EXIT_OK
        )
        if is_standing_by and not is_trained:  # the other launch has the steps and the outputs
            return EndedLaunch(cause)
        has_local_script = options.is_script and self._pool.is_in_charge and not own_resume
        has_pool_ended = self.pool_result is not None
        has_events = has_pool_ended or any(self._loop.run_dir.glob("events/g*"))
        marker = checkpoint_files.done_marker(self._loop.training_dir)
        training = LastTraining(
            number=self._loop.training,
            last_step=max(progress.step, progress.steps),
            marker=EndMarker(marker.get("step", 0), self._is_from_this_launch(marker)) if marker else None,
            has_reported_end=progress.has_finished or has_pool_ended,
            may_exit_silently=has_local_script,
        )
        codes = {group.name: restart_policy.first_failure(group.exits)[1] for group in self._holders}
        died = [name for name, code in codes.items() if code not in (EXIT_OK, EXIT_STOPPED)]
        reached = max((progress.last_commits[group.incarnation] for group in self._holders), default=NO_COMMIT)
        on_disk = checkpoint_files.newest_unverified_commit(self._loop.training_dir)
        if self.pool_end and not progress.committed:
            self.pool_end.note_untrained_launch()
        return EndedLaunch(
            cause,
            exits,
            has_run=has_events or not has_local_script,
            unfinished_training=training.number if training.is_unfinished else 0,
            disagreement=progress.disagreement,
            failed_in_script=self.failed_in_script,
            last_error=self._pool.last_error,
            was_cut_short=self.unfinished_leader() is not None,
            reached=max(reached, on_disk) if options.config.checkpoint.enable else NO_COMMIT,
            saved=progress.stored if self._pool.store else on_disk,
            died=died,
            has_store=bool(self._pool.store),
            is_only_launcher=isinstance(options.placement, Local | RayCluster),
            copies_outputs=self._outputs is not None and self._outputs.has_outputs(is_trained),
        )

    def _perform(self, effect: effects.Effect) -> object:
        """Perform an effect of `end_launch`, and return its result."""
        match effect:
            case effects.AskPeers():
                members = [self._loop.member(group.name, group.incarnation) for group in self._holders]
                return self._exit_notifier.has_peer(members, ANSWER_TIMEOUT_S)
            case effects.ListStore():
                store = CheckpointStore(training_location(self._pool.store, self._loop.training))
                return run_briefly(store.newest_commit, ANSWER_TIMEOUT_S) or NO_COMMIT
            case effects.CopyOutputs() | effects.Publish():
                return self._store_outputs(effect)
            case _:
                raise AssertionError(effect)

    def _store_outputs(self, effect: effects.Effect) -> str:
        """Copy the last outputs or publish the run, within the grace period of a stop. Return an error, or ""."""
        assert self._outputs
        is_late = partial(self._stop.is_late, time.monotonic() + MIN_COPY_S, AFTER_GRACE_S)
        if error := self._outputs.perform(effect, is_late):
            warning = f"warning: {error}; to copy the rest, repeat the command on this disk"
            self._loop.log(error if error == self._outputs.results_error else warning)
            with suppress(OSError):
                self._unsent_results = self._outputs.unsent_results()
            if self._pool.options.script_options.own_resume:
                self._unsent_results = ["the script's newest files"]
        elif isinstance(effect, effects.CopyOutputs):
            self._loop.log(self._outputs.summary)
        return error
