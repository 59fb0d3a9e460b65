"""Runs this host's share of a replica group that spans several hosts. `roster` makes the decisions."""

import contextlib
import json
import secrets
import signal
import socket
import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from outlast.config.context.loop_plan import LoopPlan
from outlast.core.network.keys import JobKey
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_FAILED, EXIT_FAILED_AFTER_TRAINING, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, StorageError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.event_loop import EventLoop
from outlast.launch.multinode import roster as transitions
from outlast.launch.multinode.liveness import MIN_LOST_S, LivenessMonitor
from outlast.launch.multinode.node_role import NodeRole
from outlast.launch.multinode.roster import Ending, Group, Host, HostExit, Layout, Roster
from outlast.launch.multinode.roster_file import RosterFile
from outlast.launch.multinode.shared_files import SharedFiles
from outlast.launch.outputs.finished import is_finished
from outlast.launch.outputs.restarts import node_files
from outlast.launch.replicas import restart_policy
from outlast.launch.replicas.replica_pool import JobSpec, ReplicaPool
from outlast.launch.replicas.replica_process import ReplicaGroup
from outlast.launch.replicas.restart_policy import LaunchResult
from outlast.launch.replicas.start_requests import RequestReader
from outlast.launch.run_directory import script_outcome
from outlast.launch.start_files import StartFiles
from outlast.programs.records.loop_files import read_loop_plan, write_loop_plan
from outlast.utils.background import run_briefly
from outlast.utils.host.sockets import address_of, listen
from outlast.utils.processes.rank_env import RENDEZVOUS_ID, torchrun_variables

SYNC_INTERVAL_S = 0.1
"""Interval between reads of the roster."""
PATIENCE_S = 2.0
"""Time after which a waiting host logs the reason."""
FINISHED_WAIT_S = 30.0
"""How long a host waits for a group to repeat the end of a script whose run has already finished."""


class HostPool(ReplicaPool):
    """A pool of at most one group, of which only some ranks run here.

    The group stays "running" until all its hosts have reported, and is "waiting" until this host is placed again.
    Every action is derived from the newest roster, so one that fails is repeated later.

    Args:
        loop: The launcher's event loop.
        job: What all groups share.
        files: The files that all launchers share.
        token: The job's token.
        role: This host's part in a script's only group. None for any other launch.
    """

    def __init__(self, loop: EventLoop, job: JobSpec, files: SharedFiles, token: str, role: NodeRole | None) -> None:
        super().__init__(loop, job)
        self._role = role
        self._token = token
        ft = self.options.config.fault_tolerance
        self._id = loop.events.path.stem
        layout = Layout(self.options.nodes, self.options.ranks, self.options.groups)
        self._lost_s = max(MIN_LOST_S, 2 * ft.detection_s)
        address = address_of(ft.interface) if ft.interface else ft.host
        try:
            self._liveness = LivenessMonitor(files, JobKey.from_token(token), self._id, address, ft.ports)
        except OSError as e:
            raise StorageError(f"cannot write {files.location}: {e.strerror or e}") from None
        self._files = files
        self._file = RosterFile(files)
        self._me = Host(self._id, f"{socket.gethostname()} ({address})", address, self._liveness.port, layout)
        if role:
            self._me = replace(self._me, disk=role.disk, step=checkpoint_files.newest_unverified_step(job.run_dir.path))
            self._liveness.listener.services[node_files.SERVICE] = self._serve_files
        self._has_joined = self._is_dismissed = False
        self._prepared = ""
        """The incarnation for which `role` has prepared this host."""
        self._new_loops: LoopPlan | None = None
        """The plan that a rank of this host has asked for, until rank 0's host knows of it."""
        self._awaits_result = False
        """Whether the script has succeeded on all hosts, which learn of that only once this one has stored it."""
        self._store: socket.socket | None = None
        """While this host is ready, the socket for the rendezvous store, in case it gets rank 0."""
        self._sync_at_s = 0.0
        self._idle_since_s = time.monotonic()
        self._placed_at_s = self._looked_for_end_at_s = 0.0
        self._status = self._storage_error = ""
        self._handled: set[str] = set()
        """Incarnations whose ending this host has acted on."""

    def start(self) -> None:
        """Begin to take part in the roster."""
        roster = self._file.read()
        if self._files.is_remote:
            self._file.read_in_background()
        for source in (*(h.id for h in roster.hosts), *(f"g{g.number}.{g.incarnation}" for g in roster.groups)):
            self._loop.tail.follow(source)  # a spare that starts late shows the run's progress too
        self._has_joined = True

    def group(self, number: int) -> ReplicaGroup:
        """Return this host's group."""
        return self.groups[0]

    @property
    def bar(self) -> str:
        """What this host is waiting for, or else the progress bar that a rank is drawing, or ""."""
        return self._status or super().bar

    @property
    def is_in_charge(self) -> bool:
        """Whether this host has rank 0 of a script's only group."""
        return bool(self._role and self._role.is_in_charge)

    @property
    def files(self) -> StartFiles | None:
        """Puts the script's files aside, while this host looks after those of its disk."""
        return self._role.files if self._role else None

    def dismiss(self) -> None:
        """End the group on all its hosts, and stay out of the next one until `start_over`."""
        self._is_dismissing = True

    def start_over(self, options: LaunchOptions, loops: LoopPlan | None) -> None:
        """Let this host be placed again. All hosts must keep their options, so only the plan may change."""
        if self.is_in_charge:
            self._job = replace(self._job, plan=replace(self._job.plan, loops=loops))
        self._is_dismissing = False
        for member in (member for group in self.groups for member in group.members):
            member.output.requests = RequestReader()

    def poll(self, now_s: float) -> None:
        """Exchange this host's state with the roster, and start or kill ranks accordingly."""
        if self._has_joined and now_s >= self._sync_at_s:
            self._sync_at_s = now_s + SYNC_INTERVAL_S
            try:
                self._sync(now_s)
                self._storage_error = ""
            except OSError as e:
                if self._storage_error != (error := str(e.strerror or e)):
                    self._loop.log(f"cannot coordinate with the other hosts through {self._files.location}: {error}")
                self._storage_error = error
        super().poll(now_s)

    def leave_run(self, end: LaunchResult) -> None:
        """Leave the roster. If the other hosts wait for this one to store the results, tell them whether it has."""
        result = restart_policy.end_of_run(g.outcome for g in self.groups) if self.groups else None
        if self._role and end.code == EXIT_STOPPED and any(group.terminate for group in self.groups):
            result = None  # this host may have been preempted, so the others wait for its replacement
        with contextlib.suppress(OSError, StorageError):  # the others then find this host lost
            if self._awaits_result and end.code in (EXIT_OK, EXIT_FAILED):
                code = EXIT_FAILED_AFTER_TRAINING if end.code else EXIT_OK
                report = HostExit(self._id, 0, code, end.reason if code else "")
                self._file.update(partial(transitions.report_exit, report=report))
            elif self._awaits_result or (self.is_in_charge and end.code == EXIT_REFUSED):
                result = end
            self._file.update(partial(transitions.remove, host=self._id, detail=f"{self._me.name} left", result=result))
        self._release_store()
        self._liveness.close()

    def _start_due_groups(self, now_s: float) -> None:
        """Start nothing: a group starts when the roster places this host."""

    def _on_group_exit(self, group: ReplicaGroup) -> None:
        """Report to the other hosts at once. The decision needs their reports too."""
        self._sync_at_s = 0.0

    def _sync(self, now_s: float) -> None:
        self._remove_lost_hosts()
        if self.is_active():
            self._follow_group(self.groups[0], now_s)
            return  # so that the supervisor can act on the group's end before this host is placed again
        if self._awaits_result:
            return
        if not self.ending and self._file.update(partial(transitions.join, host=self._me)):
            self._release_store()  # a host that was taken for lost starts afresh
            if self._role:
                self._role.give_up()
        if not (me := self._file.read().host(self._id)):
            return
        for ending in me.endings:
            self._report_death(ending, 0.0)  # of a group that has no host left
            self._file.update(partial(transitions.acknowledge, host=self._id, ending=ending))
        if me.result:
            self._dismiss(me.result)
        elif not (self.ending or self._is_dismissing) and all(g.state == "waiting" for g in self.groups):
            self._seek_group(me, now_s)

    def _dismiss(self, result: LaunchResult) -> None:
        if result.code != EXIT_OK:
            self.fatal_error = self.fatal_error or result
        elif not self._is_dismissed:
            self._exits.append("finished")
        self._is_dismissed = True

    # Other hosts -----------------------------------------------------------------------------------

    def _remove_lost_hosts(self) -> None:
        observed = self._liveness.observed
        for host in self._file.read().hosts:
            if host.id in observed and observed[host.id].is_lost(self._lost_s):
                detail = f"{host.name} has not responded for {self._lost_s:g} s"
                if self._file.update(partial(transitions.remove, host=host.id, detail=detail, witness=self._id)):
                    self._loop.emit("lost", launch=host.id, host=host.name)
                    self._loop.log(f"lost a host: {detail}")
        self._liveness.watched = transitions.watched_hosts(self._file.read(), self._id, self._unreachable(0.0))

    def _unreachable(self, for_s: float) -> set[str]:
        return {host for host, seen in self._liveness.observed.items() if seen.unreachable_s > for_s}

    # Between groups --------------------------------------------------------------------------------

    def _seek_group(self, me: Host, now_s: float) -> None:
        """Declare this host ready, form a group if possible, and start the ranks once it is placed in one."""
        if not self._fork_server.ready or any(now_s < g.due_s for g in self.groups):
            return
        if not self._file.read().group_of(self._id):
            if not (self._store and me.store_port):
                self._store = self._store or listen(me.address, self.options.config.fault_tolerance.ports)
                port = self._store.getsockname()[1]
                self._file.update(partial(transitions.update_host, host=self._id, store_port=port))
            reachable = {host for host, seen in self._liveness.observed.items() if not seen.unreachable_s}
            incarnation = secrets.token_hex(4)
            cut_off = self._unreachable(0.0)
            self._file.update(lambda roster: transitions.form_group(roster, self._id, reachable, incarnation, cut_off))
        roster = self._file.read()
        if group := roster.group_of(self._id):
            if not self._role or self._prepare(self._role, roster, group):
                self._start_ranks(roster, group)
            return
        if self._role and roster.groups:
            self._role.give_up()
        if now_s > self._idle_since_s + PATIENCE_S:
            self._wait(roster, me, now_s)

    def _prepare(self, role: NodeRole, roster: Roster, placed: Group) -> bool:
        """Give this host its role in a script's group, and return whether its ranks may start."""
        index = placed.hosts.index(self._id)
        if placed.exits:  # the group has ended before this host has started its ranks
            rank = self._me.layout.ranks_of(index)[0]
            report = HostExit(self._id, rank, -signal.SIGKILL, cause="peer")
            self._file.update(partial(transitions.report_exit, report=report))
            return False
        hosts = [host for host in map(roster.host, placed.hosts) if host]
        first_here = next(host for host in hosts if host.disk == role.disk)
        if not {placed.hosts[0], first_here.id} <= {*placed.prepared, self._id}:
            return False
        if self._prepared != placed.incarnation:
            loops = LoopPlan.from_dict(placed.loops) if placed.loops else None
            self._job = replace(self._job, plan=role.take_place(hosts, index, self._job.plan, loops))
            self._prepared = placed.incarnation
            if loops and role.files and self._has_own_run_dir(hosts[0]):  # where this host's ranks ask for another
                write_loop_plan(self._run_dir.path, loops)
        if first_here.id == self._id:
            self._file.update(partial(transitions.mark_prepared, host=self._id, loops=_as_json(self._job.plan.loops)))
        return True

    def _has_own_run_dir(self, first: Host) -> bool:
        return first.disk.rpartition("-")[0] != self._me.disk.rpartition("-")[0]

    def _serve_files(self, sock: socket.socket, arguments: Mapping[str, Any]) -> None:
        if self._role and (server := self._role.server):
            server.serve(sock, arguments)
        sock.close()

    def _wait(self, roster: Roster, me: Host, now_s: float) -> None:
        reason = transitions.waiting_reason(roster, me, self._unreachable(PATIENCE_S))
        if reason != self._status:
            hint = f"; hosts find each other through {self._run_dir.path}, which must be on a file system they share"
            needs_hint = len(roster.hosts) == 1 and not self.groups and not self._files.is_remote
            self._loop.log(reason + hint if needs_hint else reason)
        self._status = reason
        if not roster.groups and now_s > max(self._idle_since_s, self._looked_for_end_at_s) + FINISHED_WAIT_S:
            self._looked_for_end_at_s = now_s
            if self._has_run_finished():
                self._loop.log(f"the run has finished, and no group has formed within {FINISHED_WAIT_S:g} s")
                self._dismiss(LaunchResult(EXIT_OK, "finished"))

    def _has_run_finished(self) -> bool:
        """Return whether the run needs no further group. A script's only group must also have stored its results."""
        if self._role and self.store:
            return bool(run_briefly(lambda: is_finished(self.store)))
        done = checkpoint_files.done_marker(self._loop.training_dir)
        if not done or self.options.config.training.steps not in (done.get("step"), None):  # a script sets its own
            return False
        return not self._role or script_outcome(self._loop.training_dir, done.get("time_s", 0)) == "done"

    def _start_ranks(self, roster: Roster, placed: Group) -> None:
        layout = self._me.layout
        index = placed.hosts.index(self._id)
        ranks = layout.ranks_of(index)
        group = self._new_group(placed.number, ranks)
        for previous in self.groups:
            group.failures = previous.failures
            group.spawns = previous.spawns
        self.groups = [group]
        self._placed_at_s = time.monotonic()
        self._status = ""
        first = roster.host(placed.hosts[0])
        where = f"; rank 0 is on {first.name}" if first and index else ""
        which = f"ranks {ranks[0]}-{ranks[-1]}" if len(ranks) > 1 else f"rank {ranks[0]}"
        self._loop.log(f"{group.name}: this host runs {which} of {layout.ranks}{where}")

        def variables(rank: int) -> dict[str, str]:
            env = torchrun_variables(rank, layout.ranks, rank - ranks[0], placed.address, placed.port, layout.nodes)
            return env | {RENDEZVOUS_ID: placed.incarnation}

        group.begin_incarnation(placed.incarnation)
        assert self._store
        self._fork_ranks(group, self._store, variables)
        self._release_store()

    def _release_store(self) -> None:
        if self._store:
            self._store.close()
        self._store = None

    # In a group ------------------------------------------------------------------------------------

    def _follow_group(self, group: ReplicaGroup, now_s: float) -> None:
        """Tell the group's other hosts about this one's ranks, and act on what they have reported."""
        has_exited = all(member.state == "out" for member in group.members)
        if placed := self._file.read().group_of(self._id):
            self._look_for_new_loops(placed)
            if self._is_dismissing or self._new_loops:
                group.signal(signal.SIGKILL)
            elif has_exited and self.is_in_charge and not _has_failure(group, placed):
                self._finish(group, placed)
                return
            self._publish(group, placed, has_exited=has_exited)
        roster = self._file.read()
        if placed := roster.group_of(self._id):
            self._follow_peers(group, placed, now_s)
        elif not has_exited:
            group.kill_at_s = now_s
        else:
            endings = me.endings if (me := roster.host(self._id)) else ()
            self._conclude(group, next((e for e in endings if e.group.incarnation == group.incarnation), None))

    def _look_for_new_loops(self, placed: Group) -> None:
        """Notice a rank's request for another plan, if rank 0's host can't see it."""
        first = self._file.read().host(placed.hosts[0])
        if self._job.plan.loops and self.files and first and self._has_own_run_dir(first):
            loops = read_loop_plan(self._run_dir.path)
            self._new_loops = None if loops == self._job.plan.loops else loops

    def _finish(self, group: ReplicaGroup, placed: Group) -> None:
        """End the launch of rank 0's host, once the script has succeeded on the others too."""
        assert self._role
        if len(placed.exits) < len(placed.hosts) - 1:
            self._status = f"waiting for the other hosts of {group.name} to finish"
            return
        report = HostExit(self._id, 0, EXIT_OK)
        try:
            self._role.collect_results(self._token)
        except OSError as e:
            report = HostExit(self._id, 0, EXIT_FAILED, f"cannot copy the other hosts' results: {e}")
            group.exits = [(report.rank, report.code, report.detail)]
            self._file.update(partial(transitions.report_exit, report=report))
            return
        self._awaits_result = True
        ended = replace(placed, exits=(*placed.exits, report))
        self._conclude(group, Ending(ended, is_reporter=True, lacks_hosts=False))

    def _publish(self, group: ReplicaGroup, placed: Group, *, has_exited: bool) -> None:
        if group.terminate:
            self._file.update(partial(transitions.update_group, host=self._id, is_draining=True))
        if placed.hosts[0] == self._id and group.pid:
            self._file.update(partial(transitions.update_group, host=self._id, pid=group.pid))
        roster = self._file.read()
        report = None
        limit_s = 2 * self._lost_s  # so that a dead host is found lost first
        cut_off = [h.name for h in roster.hosts if h.id in placed.hosts and h.id in self._unreachable(limit_s)]
        if cut_off and time.monotonic() > self._placed_at_s + limit_s:  # an outage may have ended since the last probe
            report = transitions.lost_exit(placed, self._me, f"{self._me.name} cannot reach {', '.join(cut_off)}")
        elif has_exited and (self._is_dismissing or self._new_loops):
            report = HostExit(self._id, group.members[0].rank, -signal.SIGKILL, "", "again", _as_json(self._new_loops))
        elif has_exited:
            local = [e for e in group.exits if any(e[0] == member.rank for member in group.members)]
            if local:
                cause = "requested" if group.killed else "exit"
                report = HostExit(self._id, *restart_policy.first_failure(local), cause)
            else:
                report = HostExit(self._id, group.members[0].rank, -signal.SIGKILL, "", "peer")
        if report:
            self._file.update(partial(transitions.report_exit, report=report))

    def _follow_peers(self, group: ReplicaGroup, placed: Group, now_s: float) -> None:
        if placed.is_draining and not group.terminate:
            self._terminate(group)
            group.kill_by(now_s + self.options.stop_s)
        for report in placed.exits:
            if (grace_s := restart_policy.peer_grace_s(report.code)) is not None:
                group.kill_by(now_s + grace_s)
                if report.host != self._id and not group.exits:  # so that the kill isn't taken for the cause
                    group.exits.append((report.rank, report.code, report.detail))
        if placed.has_exited(self._id) and all(e.code == EXIT_OK for e in placed.exits):
            self._status = f"waiting for the other hosts of {group.name} to finish"

    def _on_fork_abandoned(self, group: ReplicaGroup) -> None:
        """Report the ranks as failed, because the group's other hosts have started theirs."""
        group.state = "running"
        group.exits.append((group.members[0].rank, EXIT_FAILED, "the fork server died"))

    def _conclude(self, group: ReplicaGroup, ending: Ending | None) -> None:
        """Act on the end of this host's group. Without a notice, the others took this host for lost."""
        self._finish_events(group)
        self._new_loops = None
        if ending and transitions.root_cause(ending.group).cause == "again" and not self.ending:
            self._start_again(group, ending.group)
            return
        decision = restart_policy.RestartDecision("restart", "the other hosts took this one for lost", 0.0)
        reason = decision.reason
        if ending:
            cause = transitions.root_cause(ending.group)
            if transitions.counts_as_failure(ending.group):
                self._note_error(group, cause.rank, cause.code, cause.detail)
                self._count_failure(group, cause.code)
                if cause.code == EXIT_FAILED and self.files and not self.ending:
                    self.files.on_failure()
            decision = transitions.after_ending(ending.group, self._id, group.failures)
            reason = self._describe(ending.group, decision.reason)
            group.exits = [(e.rank, e.code, e.detail) for e in ending.group.exits]
        if self.ending and decision.outcome == "restart":
            decision = restart_policy.RestartDecision("stopped", reason)
        if ending:
            self._report_death(ending, decision.restart_in_s, reason)
        self._apply_decision(group, decision, reason)
        if group.state == "waiting":
            group.exits = []  # a later stop of this host loses none of that group's steps
        self._idle_since_s = time.monotonic()
        self._status = ""

    def _start_again(self, group: ReplicaGroup, ended: Group) -> None:
        """Make this host ready after a start that a rank has asked to repeat, which is no incident."""
        self._handled.add(ended.incarnation)
        self._release(group)
        group.state = "waiting"
        group.exits = []
        group.spawns = max(0, group.spawns - 1)
        self._idle_since_s = time.monotonic()
        loops = next((report.loops for report in ended.exits if report.loops), None)
        if loops and self.is_in_charge and not self._is_dismissing:  # `LoopWatcher` finds it there
            write_loop_plan(self._run_dir.path, LoopPlan.from_dict(loops))

    def _describe(self, group: Group, reason: str) -> str:
        cause = transitions.root_cause(group)
        if cause.cause == "lost":
            return f"lost a host: {cause.detail}"
        if cause.code in (EXIT_OK, EXIT_STOPPED):
            return "stopped because one of its hosts was asked to" if cause.code and group.is_draining else reason
        where = f" on {host.name}" if (host := self._file.read().host(cause.host)) else ""
        detail = f"; {cause.detail}" if cause.detail else ""
        return f"rank {cause.rank}{where}: {reason}{detail}"

    def _report_death(self, ending: Ending, wait_s: float | None, reason: str = "") -> None:
        """Write a dissolved group's `died` event, if that falls to this host and it hasn't yet."""
        group = ending.group
        cause = transitions.root_cause(ending.group)
        # The leftovers of an earlier launch that was killed are no incident of this one.
        is_recent = self._id in group.hosts or group.incarnation in self._loop.progress.reached
        if ending.is_reporter and is_recent and group.incarnation not in self._handled:
            reason = reason or self._describe(group, restart_policy.describe_exit(cause.code))
            if ending.lacks_hosts and wait_s is not None:
                wait_s = None
                reason = f"{reason}; it needs another host"
            self._loop.emit(
                "died",
                group=group.number,
                pid=group.pid,
                code=cause.code,
                rank=cause.rank,
                restart_in=wait_s,
                reason=reason,
            )
        self._handled.add(group.incarnation)


def _has_failure(group: ReplicaGroup, placed: Group) -> bool:
    """Return whether any rank of a group has exited with a code other than 0, here or on another host."""
    return any(code for _, code, _ in group.exits) or any(report.code for report in placed.exits)


def _as_json(loops: LoopPlan | None) -> dict[str, Any] | None:
    return json.loads(json.dumps(asdict(loops))) if loops else None
