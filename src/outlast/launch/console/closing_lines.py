"""The lines with which a launch ends: its result, where its time went, and what to do next."""

import shlex
from collections.abc import Iterator

from outlast.config.store_urls import training_location
from outlast.core.events.resume_checks import describe_resumes
from outlast.core.events.skipped_updates import are_most_skipped, describe_skipped
from outlast.core.lifecycle.ending import LaunchResult
from outlast.core.run_dir.checkpoint_files import done_marker
from outlast.core.store.stop_request import StopRequest, lift_command
from outlast.errors import EXIT_FAILED, EXIT_HALTED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED
from outlast.launch.console.lost_time import format_lost_time
from outlast.launch.event_loop import EventLoop
from outlast.launch.launch_ending import LaunchEnding
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.utils.messages.formatting import format_duration, pluralize


class ClosingLines:
    """Describes the end of a launch whose groups have exited.

    Args:
        loop: The launcher's event loop, which has read all events.
        pool: Its groups.
        ending: What has chosen the result.
        end: That result.
    """

    def __init__(self, loop: EventLoop, pool: ReplicaPool, ending: LaunchEnding, end: LaunchResult) -> None:
        self._loop = loop
        self._pool = pool
        self._ending = ending
        self._end = end
        self._options = pool.options
        is_store_behind = end.code == EXIT_UNSAVED and not pool.options.has_own_run_dir
        self._store = "" if is_store_behind else pool.store

    def lines(self, elapsed_s: float, stop_request: StopRequest | None) -> Iterator[str]:
        """Yield the lines, given how long the groups have run, and the record of `outlast stop` if there is one."""
        progress = self._loop.progress
        account = progress.time_account
        if account.spent:
            yield f"time spent: {account.spent}"
        if lost_time := format_lost_time(account.lost_s):
            yield f"time lost to failures during this launch: about {lost_time}"
        if skipped := self._describe_skipped_updates():
            yield skipped
        if resumes := describe_resumes(progress.summary.resume_checks):
            yield f"resumes: {resumes}"
        yield self._describe_result(elapsed_s)
        yield from self._next_steps(stop_request)
        for suspect in progress.summary.suspect_steps.suspects():
            yield f"warning: {suspect.describe(self._loop.training_dir)}"
        for loss in progress.summary.leader_losses.describe():
            yield f"warning: {loss}"

    def _describe_skipped_updates(self) -> str:
        """Return the total of this launch's skipped updates, or "" if there are none."""
        progress = self._loop.progress
        reasons = progress.summary.skipped_updates.reasons(progress.step)
        num_steps = progress.step - progress.first_step + 1
        if not (line := describe_skipped(reasons, num_steps)):
            return ""
        if progress.first_step > 1:
            run = shlex.quote(self._store or str(self._loop.run_dir))
            line = f"since step {progress.first_step}, {line}; for the run's total: outlast status {run}"
        return f"warning: {line}" if are_most_skipped(len(reasons), num_steps) else line

    def _describe_result(self, elapsed_s: float) -> str:
        groups = self._options.groups if self._options.nodes > 1 else len(self._pool.groups)
        return (
            f"{self._describe_reason()}: {self._describe_step()}after {format_duration(elapsed_s)}, "
            f"{pluralize(groups, 'group')}, {pluralize(self._pool.restarts, 'restart')}; {self._where_to_look()}"
        )

    def _describe_reason(self) -> str:
        exception = (done_marker(self._loop.training_dir) or {}).get("exception")
        if exception and self._end.code == EXIT_OK:
            return f"{self._end.reason} with {exception}, which the script has caught"
        return self._end.reason

    def _describe_step(self) -> str:
        """Return the step that the run has reached, followed by a space, or "" if this host can't tell."""
        progress = self._loop.progress
        if progress.is_left_out and self._end.code != EXIT_OK:
            return ""
        if self._options.nodes > 1 and self._options.uses_store and not progress.committed:  # only rank 0's host knows
            return ""
        steps = progress.steps or self._options.config.training.steps
        pool_end = self._ending.pool_end
        reached = (pool_end and pool_end.finished_step) or max(progress.step, progress.previous_launch_step)
        if self._is_last_step(reached):  # the plan is only a bound: a stream may run out, or the script stop early
            steps = reached
        return f"step {reached}/{steps} " if steps else f"step {reached} "

    def _is_last_step(self, step: int) -> bool:
        """Return whether the run is marked as finished at a step."""
        if self._end.code != EXIT_OK:
            return False
        pool_end = self._ending.pool_end
        marker = done_marker(self._loop.training_dir) or {}
        return step == ((pool_end and pool_end.finished_step) or marker.get("step"))

    def _where_to_look(self) -> str:
        """Return the result's advice. The audit compares the groups' steps, but only the logs explain an error."""
        if self._end.code in (EXIT_FAILED, EXIT_REFUSED) and not self._loop.progress.disagreement:
            return f"the logs are in {self._loop.run_dir / 'logs'}"
        audited = training_location(self._store or self._loop.run_dir, self._loop.training)
        return f"to verify: outlast audit {shlex.quote(audited)}"

    def _next_steps(self, stop_request: StopRequest | None) -> Iterator[str]:
        code = self._end.code
        resume_command = self._options.resume_command(self._loop.run_dir, self._store)
        if code == EXIT_FAILED and (self._ending.failed_in_script or self._ending.unfinished_leader()):
            yield f"to rerun that part: {resume_command}"
        if code == EXIT_OK and self._store:
            yield f"to fetch the results: outlast download {shlex.quote(self._store)} DIR"
        if code in (EXIT_HALTED, EXIT_UNSAVED) and stop_request:
            yield f"later launches exit at once; to let them train again: {lift_command(stop_request.location)}"
        if code == EXIT_STOPPED and self._loop.progress.is_left_out:
            yield f"this host was left out, so the run goes on without it; to rejoin: {resume_command}"
        elif code in (EXIT_STOPPED, EXIT_HALTED, EXIT_UNSAVED):
            if self._options.config.checkpoint.enable or self._options.with_others:  # other hosts have the state
                yield f"to resume: {resume_command}"
            else:
                yield "no checkpoint was written, because checkpoint.enable is false"
