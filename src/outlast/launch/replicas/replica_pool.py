"""Starts, monitors and restarts the launcher's replica groups and the fork server that creates them.

`restart_policy` decides what happens after each exit.
"""

import contextlib
import math
import os
import secrets
import signal
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial

from outlast.config.context.loop_plan import LoopPlan
from outlast.config.context.placement import Local
from outlast.config.context.rank_plan import RankPlan
from outlast.core.events import kinds
from outlast.core.replication.lighthouse.hang_limits import KILLED_BY_WATCHDOG, longest_killed_s
from outlast.errors import DIVERGED, EXIT_FAILED, EXIT_FAILED_AFTER_TRAINING, EXIT_REFUSED
from outlast.launch.command_line.options import LaunchOptions, group_config, threads_per_rank
from outlast.launch.console.terminal import terminal_variables
from outlast.launch.console.traceback_dedup import ExceptionInfo
from outlast.launch.event_loop import EventLoop
from outlast.launch.replicas import restart_policy
from outlast.launch.replicas.exit_notifier import ExitNotifier
from outlast.launch.replicas.forkserver_client import ForkServerClient
from outlast.launch.replicas.replica_process import ProcessOutput, RankProcess, ReplicaGroup
from outlast.launch.replicas.restart_count import RestartCount
from outlast.launch.replicas.restart_policy import LaunchResult, Outcome, RestartDecision
from outlast.launch.replicas.start_requests import Variables
from outlast.launch.run_directory import RunDirectory
from outlast.launch.start_files import StartFiles
from outlast.utils.background import DaemonThreadPool
from outlast.utils.host.sockets import LOOPBACK, listen
from outlast.utils.messages.startup_notices import NoticeDeduplicator
from outlast.utils.processes.process_handle import ProcessHandle
from outlast.utils.processes.rank_env import torchrun_variables
from outlast.utils.processes.signals import EXTEND_SIGNAL
from outlast.utils.processes.stack_dump import request_stacks

MAX_PENDING_FORKS = 32
"""Limit on pending fork requests. With hundreds, the launcher and the fork server would deadlock on full sockets."""
PEER_QUERY_TIMEOUT_S = 3.0
"""Maximum wait for the lighthouse to say whether another host holds the weights."""


@dataclass(frozen=True)
class JobSpec:
    """What all groups of a launch share.

    Attributes:
        options: The launch options.
        run_dir: The run directory.
        plan: What the ranks run, without the settings and the incarnation of their group.
        lighthouse: The lighthouse's URL.
        first: Number of this launcher's first group.
        fork_server: The fork server, which may have been started.
        exit_notifier: Reports each group's exit to the lighthouse.
        files: Puts a script's files aside for its starts, if this launcher runs all groups.
    """

    options: LaunchOptions
    run_dir: RunDirectory
    plan: RankPlan
    lighthouse: str
    first: int
    fork_server: ForkServerClient
    exit_notifier: ExitNotifier
    files: StartFiles | None = None


@dataclass(frozen=True)
class _HeldExit:
    """A group's exit that takes effect once it has been counted as a restart of the whole run, or found to be none.

    Attributes:
        group: The group.
        decision: What follows, unless the run has restarted too often.
        count: Becomes the result of `RestartCount.add`, or None if another host has survived.
    """

    group: ReplicaGroup
    decision: RestartDecision
    count: Future[tuple[int, int] | None]


class ReplicaPool:
    """Starts, restarts and stops this launcher's replica groups, which are numbered consecutively.

    Args:
        loop: The launcher's event loop.
        job: What all groups share.
    """

    def __init__(self, loop: EventLoop, job: JobSpec) -> None:
        self.options = job.options
        self.groups: list[ReplicaGroup] = []
        self.fatal_error: LaunchResult | None = None
        """The launch's result if the fork server or the whole run keeps failing. Otherwise None."""
        self.last_error = ""
        """The error with which a group has failed last."""
        self.ending = False
        """Whether the launcher is shutting down, so that nothing is started or restarted."""
        self._loop = loop
        self._run_dir = job.run_dir
        self._job = job
        self._fork_server = job.fork_server
        self._exit_notifier = job.exit_notifier
        self._shown_errors: list[ExceptionInfo] = []
        self._shown_notices = NoticeDeduplicator()
        self._fork_server_output = ProcessOutput(
            "forkserver",
            job.run_dir.log_path("template"),
            loop.screen.print_line,
            self._shown_errors,
            launch_log=loop.launch_log,
        )
        self._fork_server_due_s: float | None = 0.0
        self._fork_server_failures = restart_policy.ServiceFailures()
        self._exits: list[Outcome] = []
        self._restart_count = RestartCount(job.run_dir.path)
        self._counter = DaemonThreadPool("restart count", max_workers=1)
        """Does the counting, which may wait for the store and the lighthouse, in order."""
        self._earlier_restarts: dict[int, Future[list[str]]] = {}
        """The restarts that there were when each group was last started."""
        self._held_exits: list[_HeldExit] = []
        self._is_dismissing = False
        self._incarnations = set[str]()
        """Those of this launcher's groups. The progress also has those of other hosts."""
        self._replaced_restarts = 0
        """Restarts of the groups whose numbers have since been reused."""

    @property
    def numbers(self) -> range:
        """The numbers of all groups that this launcher runs or has run."""
        return range(self._job.first, self._job.first + len(self.groups))

    @property
    def restarts(self) -> int:
        """The number of times that a group was restarted after a failure. Rejoining doesn't count."""
        return self._replaced_restarts + sum(g.restarts for g in self.groups)

    @property
    def store(self) -> str:
        """The run's checkpoint store, or ""."""
        return self._loop.progress.store or self.options.config.checkpoint.store

    @property
    def is_in_charge(self) -> bool:
        """Whether this launcher sees the ranks that lead its groups, and so knows how far the script has come."""
        return True

    @property
    def files(self) -> StartFiles | None:
        """Puts a script's files aside for its starts, if this launcher does that."""
        return self._job.files

    def group(self, number: int) -> ReplicaGroup:
        """Return the group with this number."""
        return self.groups[number - self._job.first]

    def present(self) -> list[ReplicaGroup]:
        """Return the groups that are running or will restart, and haven't been asked to leave."""
        return [g for g in self.groups if g.outcome == "restart" and not g.leaving]

    def departed(self) -> frozenset[int]:
        """Return the numbers of the groups that have left."""
        return frozenset(g.number for g in self.groups if g.state == "out" and g.outcome == "stopped")

    @property
    def bar(self) -> str:
        """The first progress bar that any rank is drawing, or ""."""
        return next((bar for group in self.groups for member in group.members if (bar := member.output.bar)), "")

    @property
    def is_at_prompt(self) -> bool:
        """Whether a rank's debugger has the terminal."""
        return any(member.output.prompts.is_at_prompt for group in self.groups for member in group.members)

    def start(self) -> None:
        """Add the groups that the launch starts with."""
        self.add(range(self._job.first, self._job.first + self.options.groups))

    def dismiss(self) -> None:
        """Kill all groups without reporting their exits, because `start_over` is going to replace them."""
        self._is_dismissing = True
        self._held_exits.clear()
        self._exits.clear()
        for group in self.groups:
            group.terminate = True  # for a rank that is being forked
            group.state = "out" if group.state == "waiting" else group.state
            group.signal(signal.SIGKILL)

    def start_over(self, options: LaunchOptions, loops: LoopPlan | None) -> None:
        """Replace the dismissed groups with those of other options, once none of them is active."""
        self.options = options
        plan = replace(self._job.plan, options=options.script_options, origins=options.origins, loops=loops)
        self._job = replace(self._job, options=options, plan=plan)
        self._is_dismissing = False
        self.groups = []
        self.start()

    def leave_pool(self, files: StartFiles | None) -> None:
        """Have the next groups act as the run's only ones, although this launcher has begun in a pool."""
        plan = replace(self._job.plan, placement=Local(), has_unknown_groups=False)
        self._job = replace(self._job, plan=plan, files=files)

    def undo_start(self) -> None:
        """Have the next start see none of the files of the dismissed one, which hasn't trained."""
        if self.files:
            self.files.undo_start()

    def restart_fork_server(self, variables: Variables) -> None:
        """Replace the fork server with one that imports torch with a script's variables. No group may be active."""
        if self._fork_server.sock:
            self._loop.unwatch(self._fork_server.sock.fileno())
        self._fork_server.close()
        self._close_output(self._fork_server_output)
        self._fork_server.set_script_variables(variables)
        self._fork_server_due_s = 0.0

    @property
    def loops(self) -> LoopPlan | None:
        """What the groups know about the script's own loops."""
        return self._job.plan.loops

    def add(self, numbers: Sequence[int]) -> None:
        """Add groups with these numbers, replacing any earlier groups that had them."""
        for number in numbers:
            index = number - self._job.first
            self._replaced_restarts += sum(g.restarts for g in self.groups[index : index + 1])
            self.groups[index : index + 1] = [self._new_group(number, range(self.options.ranks))]

    def leave(self, groups: Sequence[ReplicaGroup]) -> None:
        """Ask groups to exit after the current step, and kill those that haven't after `options.stop_s`."""
        for group in groups:
            group.leaving = True
            if group.state == "waiting":
                group.state = "out"
                group.outcome = "stopped"
                group.reason = "it was waiting to be restarted"
                self._exits.append("stopped")
            else:
                self._terminate(group)
                group.kill_at_s = time.monotonic() + self.options.stop_s

    def poll(self, now_s: float) -> None:
        """Kill the groups that didn't exit within their grace period, and start those whose (re)start is due."""
        for group in self.groups:
            if group.kill_at_s is not None and now_s >= group.kill_at_s:
                if _may_hang(group):
                    group.log_stacks()
                group.survivors_killed = bool(group.exits)
                group.kill_at_s = None
                group.signal(signal.SIGKILL)
        if self.ending:
            return
        if self._fork_server_due_s is not None and now_s >= self._fork_server_due_s:
            self._start_fork_server()
        self._start_due_groups(now_s)
        while self._held_exits and self._held_exits[0].count.done():  # last, so that the caller can prevent a restart
            self._release_exit(self._held_exits.pop(0))

    def _start_due_groups(self, now_s: float) -> None:
        forking = sum(len(g.members) for g in self.groups if g.state == "forking")
        for group in self.groups:
            if forking >= MAX_PENDING_FORKS:
                break
            if group.state == "waiting" and self._fork_server.ready and now_s >= group.due_s:
                if self._job.files and not self.is_active():
                    self._job.files.before_start()
                self._fork(group)
                forking += len(group.members)

    def take_exits(self) -> list[Outcome]:
        """Return the outcomes of the groups that have exited since the last call."""
        exits, self._exits = self._exits, []
        return exits

    def check_common_error(self) -> LaunchResult | None:
        """Return a failed result if all groups have raised the same exception before the first step."""
        if self._loop.progress.committed.total() or self.options.script_options.own_resume:  # which reports no steps
            return None
        return restart_policy.check_common_error([g.raised for g in self.present()])

    def check_divergence(self) -> LaunchResult | None:
        """Return a failed result if the only group has ended because its weights aren't finite."""
        if self.error_of_exit(EXIT_REFUSED).startswith(DIVERGED):
            return LaunchResult(EXIT_REFUSED, "the weights aren't finite")
        return None

    def error_of_exit(self, code: int) -> str:
        """Return what a rank has printed before it ended its group with an exit code, or "" if none has."""
        for group in self.groups:
            failed = {rank for rank, exit_code, _ in group.exits if exit_code == code}
            if member := next((member for member in group.members if member.rank in failed), None):
                return member.output.error
        return ""

    def log_stacks(self) -> None:
        """Have all ranks that are still running print their Python stacks."""
        request_stacks(lambda number: [group.signal(number) for group in self.groups])

    def is_active(self) -> bool:
        """Return whether any group is running or being forked."""
        return any(g.state in ("forking", "running") for g in self.groups)

    def end(self, *, terminate: bool) -> None:
        """Stop restarting groups. Send running ones SIGTERM if `terminate` is true, otherwise let them finish."""
        self.ending = True
        while self._held_exits:
            held = self._held_exits.pop(0)
            self._announce_exit(held.group, held.decision)
        for group in self.groups:
            if group.state == "waiting":
                group.state = "out"
                group.outcome = "stopped"
            if terminate and not group.terminate:
                self._terminate(group)
            else:
                group.signal(signal.SIGCONT)

    def extend_grace(self) -> None:
        """Give the groups `EXTRA_GRACE_S` more for the stop that they are about to be asked for, or just have been."""
        for group in self.groups:
            group.signal(EXTEND_SIGNAL)
            if group.terminate and not group.exits:  # another of its hosts has noticed the stop first
                group.kill_at_s = None

    def withdraw_extension(self) -> None:
        """Leave the groups only their usual grace period from now on."""
        for group in self.groups:
            self._terminate(group)

    def kill_unneeded(self) -> None:
        """Kill the groups that are still in their first microbatch although the run has finished.

        Their watchdogs allow many minutes for that microbatch, because it may include compilation.
        """
        self._loop.read_events()
        for group in self.groups:
            if group.state == "running" and self._loop.progress.is_in_first_microbatch(group.incarnation):
                self._kill_on_purpose(group, "the run has finished, and it is still in its first microbatch")

    def kill_unfinished(self) -> list[str]:
        """Kill the groups that haven't reached the end of a finished run. Return the other running groups' names."""
        self._loop.read_events()
        running = [g for g in self.groups if g.state == "running"]
        past_loop = [g for g in running if self._loop.progress.is_past_loop(g.incarnation)]
        for group in (g for g in running if past_loop and g not in past_loop):
            self._kill_on_purpose(group, "the run has finished without it")
        return [g.name for g in past_loop]

    def kill(self, reason: str) -> None:
        """Kill all groups immediately."""
        running = [g.name for g in self.groups if g.state in ("forking", "running")]
        if running:
            self._loop.log(f"killing {', '.join(running)}: {reason}")
        for group in self.groups:
            group.signal(signal.SIGKILL)
            if group.state == "forking":  # its ranks die with the fork server, which is stopped next
                self._release(group)

    def close(self) -> None:
        """Kill all groups and the fork server."""
        for group in self.groups:
            group.signal(signal.SIGKILL)
        self._fork_server.close()
        for group in self.groups:
            self._release(group)
        self._close_output(self._fork_server_output)

    def leave_run(self, end: LaunchResult) -> None:
        """Tell the other hosts of this launcher's group how its launch has ended, once it has put the files back."""

    # Groups ----------------------------------------------------------------------------------------

    def _new_group(self, number: int, ranks: range) -> ReplicaGroup:
        """Return the record of a group, with the ranks that run on this host."""
        members = list[RankProcess]()
        for rank in ranks:
            name = f"g{number}.{rank}" if rank else f"g{number}"
            printer = None if rank else self._loop.screen.print_line  # only rank 0 prints to the console
            output = ProcessOutput(
                name,
                self._run_dir.log_path(name),
                printer,
                self._shown_errors,
                self._shown_notices,
                self._loop.launch_log,
            )
            members.append(RankProcess(rank, output))
        threads = self.options.config.training.threads
        if not self.options.is_script:  # a script's rank finds its default in the run directory
            threads = threads_per_rank(self.options.config, self.options.local_ranks)
        config = group_config(
            self.options.config,
            number,
            run_dir=self._run_dir.path,
            lighthouse=self._job.lighthouse,
            threads=threads,
        )
        return ReplicaGroup(number, config, members)

    def _terminate(self, group: ReplicaGroup) -> None:
        group.terminate = True
        group.signal(signal.SIGTERM)
        group.signal(signal.SIGCONT)  # fault injection may have paused it

    def _kill_on_purpose(self, group: ReplicaGroup, reason: str) -> None:
        self._loop.log(f"killing {group.name}: {reason}")
        group.killed = True
        group.log_stacks()
        group.signal(signal.SIGKILL)

    def _fork(self, group: ReplicaGroup) -> None:
        group.begin_incarnation(secrets.token_hex(4))
        size = len(group.members)
        first_gpu = (group.number - self._job.first) * size
        terminal = terminal_variables() if size == len(self.groups) == 1 else {}
        with listen(LOOPBACK) as store:
            host, port = store.getsockname()[:2]
            self._fork_ranks(
                group, store, lambda rank: torchrun_variables(rank, size, first_gpu + rank, host, port) | terminal
            )

    def _fork_ranks(self, group: ReplicaGroup, store: socket.socket, env: Callable[[int], dict[str, str]]) -> None:
        """Request a group's processes. Rank 0 inherits `store`, and each rank gets the variables `env(rank)`."""
        with contextlib.ExitStack() as fds:
            try:
                pipes = [self._open_pipe(member.output, fds) for member in group.members]
            except OSError as e:
                for member in group.members:
                    self._on_exit(group, member, EXIT_FAILED, f"cannot create a pipe: {e.strerror}")
                return
            for member, pipe in zip(group.members, pipes, strict=True):
                inherited = () if member.rank else (store.fileno(),)
                # the fork server has exited, which `_on_fork_server_message` handles
                with contextlib.suppress(OSError):
                    self._fork_server.fork(member.rank, self._plan_of(group), env(member.rank), pipe, *inherited)

    def _plan_of(self, group: ReplicaGroup) -> RankPlan:
        plan = replace(self._job.plan, config=group.config, incarnation=group.incarnation)
        self._incarnations.add(group.incarnation)
        if not self._incarnations.isdisjoint(self._loop.progress.reached):  # starting them again could lose steps
            plan = replace(plan, may_request_start=False)
        return plan

    def _open_pipe(self, output: ProcessOutput, fds: contextlib.ExitStack) -> int:
        """Create a pipe for a child process's output, and return its write end.

        `output` reads from the pipe, and the exit stack `fds` closes the write end.
        """
        read_end, write_end = os.pipe()
        fds.callback(os.close, write_end)
        self._watch_output(output, read_end)
        return write_end

    def _watch_output(self, output: ProcessOutput, fd: int) -> None:
        def read() -> None:
            if not output.read():
                self._loop.unwatch(output.fd)

        output.attach(fd)
        self._loop.watch(fd, read)

    def _close_output(self, output: ProcessOutput) -> None:
        self._loop.unwatch(output.fd)
        output.finish()

    def _release(self, group: ReplicaGroup) -> None:
        for member in group.members:
            self._release_rank(member)
        group.state = "out"

    def _release_rank(self, member: RankProcess) -> None:
        self._loop.unwatch(member.exit_fd)
        self._close_output(member.output)
        if member.handle:
            member.handle.close()
        member.state = "out"
        member.handle = None
        member.exit_fd = -1

    def _on_forked(self, group: ReplicaGroup, member: RankProcess, handle: ProcessHandle) -> None:
        if member.state != "forking":  # abandoned while the fork was pending
            handle.send_signal(signal.SIGKILL)
            handle.close()
            return
        member.pid = handle.pid
        member.state = "running"
        member.handle = handle
        if member is group.members[0]:
            self._earlier_restarts[group.number] = self._counter.submit(self._restart_count.read, self.store)
        if group.mark_running_if_forked() and group.members[0].rank == 0:
            fields = kinds.Spawn(group=group.number, pid=group.pid)
            if len(group.members) > 1:
                fields["pids"] = [m.pid for m in group.members]
            self._loop.emit("spawn", **fields)
        if group.terminate:
            member.signal(signal.SIGTERM)

    def _on_exit(self, group: ReplicaGroup, member: RankProcess, code: int, detail: str = "") -> None:
        """Handle a rank's exit or failed fork: stop its group's other ranks, then decide on the group's restart."""
        if member.state == "out":
            return
        grace_s = restart_policy.peer_grace_s(code)
        is_last = all(m is member or m.state == "out" for m in group.members)
        if is_last or grace_s is not None:
            # Do this first, because the other groups are waiting for this one.
            self._exit_notifier.notify(
                self._loop.member(group.name, group.incarnation), restart_policy.describe_exit(code)
            )
        self._release_rank(member)
        group.mark_running_if_forked()
        if not (group.survivors_killed and code == -signal.SIGKILL):
            group.exits.append((member.rank, code, detail or (member.output.last if code == EXIT_FAILED else "")))
        if is_last:
            self._on_group_exit(group)
        elif grace_s is not None:
            group.kill_by(time.monotonic() + grace_s)

    def _on_group_exit(self, group: ReplicaGroup) -> None:
        """Decide on the restart of a group whose ranks have all exited."""
        self._finish_events(group)
        if self._is_dismissing:
            self._release(group)
            group.outcome = "stopped"
            return
        is_reloading = group.incarnation in self._loop.progress.reloading
        group.killed |= is_reloading  # which is no failure either
        rank, code, detail = restart_policy.first_failure(group.exits)
        group.raised = group.member(rank).output.raised if code == EXIT_FAILED else None
        self._note_error(group, rank, code, detail)
        if (
            code == EXIT_FAILED
            and not (group.killed or self.ending)
            and self._job.files
            and self._job.files.on_failure()
        ):
            group.raised = None  # the next start may not raise it
        if not group.killed:
            self._count_failure(group, code)
        decision = self._decide(group, code)
        reason = f"{decision.reason}; {detail}" if detail else decision.reason
        if is_reloading and code == EXIT_FAILED:
            reason = "must load a checkpoint, because the leader has changed"
        if code == -signal.SIGKILL and KILLED_BY_WATCHDOG in group.member(rank).output.last:
            reason += "; it was hung"
        if code == -signal.SIGKILL and not (detail or self._has_sent_kill(group, rank)):
            self._loop.log(f"{group.name}: {restart_policy.UNEXPLAINED_KILL}")
        if len(group.members) > 1:
            reason = f"rank {rank}: {reason}" if code else reason
        if (self.ending or group.leaving) and decision.outcome == "restart":
            decision = RestartDecision("stopped", reason)
        died = kinds.Died(group=group.number, pid=group.pid, code=code, restart_in=decision.restart_in_s, reason=reason)
        if len(group.members) > 1:
            died["rank"] = rank
        self._loop.emit("died", **died)
        self._apply_decision(group, decision, reason)

    def _note_error(self, group: ReplicaGroup, rank: int, code: int, detail: str) -> None:
        """Set `last_error` if the exit that has ended a group is a failure. Its rank may have run on another host."""
        output = next((member.output for member in group.members if member.rank == rank), None)
        last_line = output.last if output else ""
        if code in (EXIT_FAILED, EXIT_FAILED_AFTER_TRAINING) and not group.killed:
            self.last_error = detail or (output.raised.text if output and output.raised else last_line)
        elif code < 0 and not (group.killed or group.leaving or self.ending):
            self.last_error = detail or _describe_signal(code, last_line)

    def _has_sent_kill(self, group: ReplicaGroup, rank: int) -> bool:
        """Return whether the launcher or a rank's watchdog has killed a rank, or may have."""
        return group.killed or group.leaving or self.ending or KILLED_BY_WATCHDOG in group.member(rank).output.last

    def _decide(self, group: ReplicaGroup, code: int) -> RestartDecision:
        if code == EXIT_REFUSED and self.check_divergence():
            return RestartDecision("refused", f"{DIVERGED}, and a restart would repeat that")
        return restart_policy.after_exit(code, group.failures, chaos=group.killed)

    def _finish_events(self, group: ReplicaGroup) -> None:
        self._loop.read_events()  # everything that the group logged before it exited
        self._loop.tail.mark_finished(self._loop.member(group.name, group.incarnation).replace(":", "."))

    def _count_failure(self, group: ReplicaGroup, code: int) -> None:
        progress = self._loop.progress
        timed_out = longest_killed_s(self._loop.training_dir, self._loop.member(group.name, group.incarnation)) > 0
        step = progress.reached.get(group.incarnation, 0) + 1
        commits = progress.committed[group.incarnation]
        # Other programs may have peers, with which the cause may lie.
        has_own_loops = bool(self.loops and self.loops.nests)
        raised = group.raised if has_own_loops else None
        program = progress.programs.get(group.incarnation)
        group.failures = group.failures.add(restart_policy.Failure(code, step, commits, timed_out, raised, program))
        group.counts_as_restart = not (timed_out or group.was_preempted or code == -signal.SIGTERM)

    def _apply_decision(self, group: ReplicaGroup, decision: RestartDecision, reason: str) -> None:
        self._release(group)
        group.outcome = decision.outcome
        group.reason = reason
        if decision.restart_in_s is not None:
            group.state = "waiting"
            group.due_s = math.inf
        is_failure = group.counts_as_restart and decision.outcome in ("restart", "given up")
        if is_failure and not (self.ending or self.check_common_error()) and self._has_no_local_survivor(group):
            self._held_exits.append(_HeldExit(group, decision, self._count_restart(group)))
        else:
            self._announce_exit(group, decision)

    def _has_no_local_survivor(self, failed: ReplicaGroup) -> bool:
        """Note a group's failure. Return whether all of this launcher's have failed, and none holds trained weights."""
        if not self._restart_count.have_all_failed(failed.number, [group.number for group in self.present()]):
            return False
        holders = self._loop.progress.holders
        return not any(g.state == "running" and holders.get(g.number) == g.incarnation for g in self.groups)

    def _count_restart(self, failed: ReplicaGroup) -> Future[tuple[int, int] | None]:
        """Begin to count a restart of the whole run, unless a group on another host still holds the trained weights."""
        progress = self._loop.progress
        member = self._loop.member(failed.name, failed.incarnation)
        may_have_peers = self.options.with_others or self.options.lighthouse or progress.members - {*self.numbers}
        earlier = self._earlier_restarts.get(failed.number)
        add = partial(self._restart_count.add, self.store, self._loop.training, has_joined=bool(progress.reached))

        def count() -> tuple[int, int] | None:
            if may_have_peers and self._exit_notifier.has_peer([member], PEER_QUERY_TIMEOUT_S):
                return None
            return add(earlier.result() if earlier else ())

        return self._counter.submit(count)

    def _release_exit(self, held: _HeldExit) -> None:
        """Let a counted exit take effect, and fail the launch if there were too many restarts since a checkpoint."""
        if counted := held.count.result():
            self._restart_count.forget_failures()
            if held.decision.outcome == "restart":
                self.fatal_error = self.fatal_error or restart_policy.check_restarts(*counted, self.last_error)
        self._announce_exit(held.group, held.decision)

    def _announce_exit(self, group: ReplicaGroup, decision: RestartDecision) -> None:
        """Log a group's exit, schedule its restart if it has one, and pass the outcome to `take_exits`."""
        reason = group.reason
        if (wait_s := decision.restart_in_s) is not None:
            group.due_s = time.monotonic() + wait_s
            if not (self.ending or self.fatal_error or self.check_common_error()):  # which end the launch instead
                reason += f"; restarting in {wait_s:g} s" if wait_s else "; restarting"
        self._loop.log(f"{group.name}: {reason}")
        self._exits.append(decision.outcome)

    # Fork server -----------------------------------------------------------------------------------

    def _start_fork_server(self) -> None:
        self._fork_server_due_s = None
        self._watch_output(self._fork_server_output, self._fork_server.start())
        assert self._fork_server.sock
        self._loop.watch(self._fork_server.sock.fileno(), self._on_fork_server_message)

    def _on_fork_server_message(self) -> None:
        assert self._fork_server.sock
        fd = self._fork_server.sock.fileno()
        message = self._fork_server.receive()
        if message is None:
            self._loop.unwatch(fd)
            self._on_fork_server_exit(self._fork_server.reap(1.0))
        elif message["is"] != "ready":
            group = self.group(message["group"])
            assert group.incarnation == message["life"], (group, message)
            member = group.member(message["rank"])
            if message["is"] == "forked":
                self._on_forked(group, member, ProcessHandle(message["pid"], message["started"]))
            else:
                self._on_exit(group, member, message.get("code", EXIT_FAILED), message.get("why", ""))

    def _on_fork_abandoned(self, group: ReplicaGroup) -> None:
        group.state = "out" if self.ending else "waiting"

    def _on_fork_server_exit(self, code: int) -> None:
        self._close_output(self._fork_server_output)
        for group in self.groups:
            if group.state == "forking":  # any ranks that were already forked died with the fork server
                self._release(group)
                self._on_fork_abandoned(group)
                continue
            for member in group.members:
                # The kernel kills the rank, but the fork server can no longer report its exit.
                if member.handle and member.exit_fd < 0:
                    on_exit = partial(self._on_exit, group, member, -signal.SIGKILL, "the fork server died")
                    member.exit_fd = member.handle.fileno()
                    self._loop.watch(member.exit_fd, on_exit)
        self._fork_server_failures = self._fork_server_failures.add(self._loop.progress.committed.total())
        decision = restart_policy.after_service_exit(code or EXIT_FAILED, self._fork_server_failures.count)
        self._loop.log(f"fork server: {decision.reason}")
        if decision.restart_in_s is None:
            exit_code = EXIT_REFUSED if decision.outcome == "refused" else EXIT_FAILED
            output = self._fork_server_output
            cause = output.last or restart_policy.describe_exit(code)
            self.fatal_error = LaunchResult(exit_code, f"cannot start any group: {cause}; see {output.log}")
        else:
            self._fork_server_due_s = time.monotonic() + decision.restart_in_s


def _describe_signal(code: int, last_line: str) -> str:
    """Return what is known about the signal that has ended a rank, given the last line of its output."""
    if KILLED_BY_WATCHDOG in last_line:
        return last_line
    hint = ", perhaps because the host ran out of memory" if code == -signal.SIGKILL else ""
    return restart_policy.describe_exit(code) + hint


def _may_hang(group: ReplicaGroup) -> bool:
    """Return whether a group's remaining ranks are killed for taking too long, and not because a signal ended one."""
    has_signal = any(code < 0 for _, code, _ in group.exits)
    return not has_signal or any(KILLED_BY_WATCHDOG in member.output.last for member in group.members)
