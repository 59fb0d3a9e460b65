"""Simulation of the end of a run in virtual time, with a kill, a lost host, a stop or an outage at any effect.

The groups and launchers run the generators of `core/lifecycle/ending.py`. This module plays their disks and the
store, and checks the invariants that that module lists, except that the groups' digests always agree.
"""

import itertools
import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

from outlast.core.lifecycle import effects, ending, takeover
from outlast.core.lifecycle.commit_id import NO_COMMIT, CommitId
from outlast.core.lifecycle.effects import JobState, JobStatus, Stage
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_STOPPED, EXIT_UNSAVED, UnsavedError
from outlast.utils.processes.signals import AFTER_GRACE_S

LAST_COMMIT = CommitId(step=10, round=4)
"""The commit with which the groups leave."""
EARLIER_ROUND = CommitId(step=10, round=3)
GRACE_S = 25.0
WRITE_S, UPLOAD_S, SCRIPT_S, RESTART_S = 1.0, 2.0, 15.0, 2.0
"""The durations of writing a checkpoint, uploading it, running the rest of the script and restarting a group."""
RETRIES_S = 63.0
"""How long a failing upload is retried, except by the groups of a pool, which don't give up."""
TICK_S = 0.25
"""The shortest sleep."""
MAX_S = 5000.0
MAX_POLL_EFFECTS = 6
"""The number of effects that each process remembers. Repeating one of them counts as polling, and gets no fault."""

FaultKind = Literal["kill", "lost host", "stop", "short outage", "long outage"]
FAULT_KINDS: tuple[FaultKind, ...] = ("kill", "lost host", "stop", "short outage", "long outage")
_OUTAGES_S = {"short outage": 8.0, "long outage": 300.0}


class EndingViolation(AssertionError):
    """An invariant of the end of a run doesn't hold."""


@dataclass(frozen=True)
class EndingScenario:
    """A run at the moment when its groups leave their training loops.

    Attributes:
        hosts: The number of hosts. Several are a pool, which shares only the store.
        groups: The number of groups on each.
        has_store: Whether the run has a store.
        is_finished: Whether the last step is trained. Otherwise all hosts have received a stop signal.
        is_exclusive: Whether only one group may run the rest of the script.
        has_training_peer: Whether a further host keeps training a stopped run.
        has_earlier_round: Whether the disks and the store have a checkpoint of the last step from an earlier round.
    """

    hosts: int = 1
    groups: int = 1
    has_store: bool = True
    is_finished: bool = True
    is_exclusive: bool = True
    has_training_peer: bool = False
    has_earlier_round: bool = False


@dataclass(frozen=True)
class EndingFault:
    """A fault that strikes the process which is about to perform the run's Nth effect, not counting repeated polls.

    A kill strikes only groups. A launcher dies only with its host.
    """

    kind: FaultKind
    effect: int


@dataclass(eq=False)
class _Host:
    """A host's launcher and its run directory."""

    groups: list["_Process"] = field(default_factory=list)
    is_lost: bool = False
    stop_deadline: float = math.inf
    has_checkpoint: bool = False
    has_abandoned_write: bool = False
    is_done: bool = False
    final_leader: int | None = None
    lock_holder: "_Process | None" = None
    has_model: bool = False
    """Whether the rest of the script has run to its end here."""
    result: ending.LaunchResult | None = None


@dataclass(eq=False)
class _Process:
    """A group, or a launcher if it has no number."""

    host: _Host
    number: int | None
    stage: Stage[Any] = field(init=False)
    wake_at: float = 0.0
    reply: Any = None
    code: int | None = None
    """The exit code, or None while the process runs."""
    has_claimed_write: bool = False
    written_at: float | None = None
    uploaded_at: float | None = None
    sends_checkpoint: bool = False
    upload_began_at: float = 0.0
    is_in_script: bool = False
    recent: deque[effects.Effect] = field(default_factory=lambda: deque(maxlen=MAX_POLL_EFFECTS))


class EndingWorld:
    """Runs one scenario.

    Args:
        scenario: The run.
        faults: The faults to inject.

    Attributes:
        num_effects: The number of points at which a fault could have struck.
    """

    def __init__(self, scenario: EndingScenario, faults: tuple[EndingFault, ...] = ()) -> None:
        self.scenario = scenario
        self._faults = faults
        self.now = 0.0
        self.num_effects = 0
        self._outage_until = 0.0
        self._has_checkpoint = self._has_model = self._is_published = False
        """What the store has."""
        self._claim: _Process | None = None
        self._is_pool = scenario.hosts > 1
        self.hosts = [_Host(stop_deadline=math.inf if scenario.is_finished else GRACE_S) for _ in range(scenario.hosts)]
        self._processes = list[_Process]()
        for index, host in enumerate(self.hosts):
            host.groups = [self._start(host, index * scenario.groups + each) for each in range(scenario.groups)]
            self._start(host, None)

    def run(self) -> list[int | None]:
        """Run all processes to their ends, and return each launcher's exit code, or None if its host was lost.

        Raises:
            EndingViolation: An invariant doesn't hold.
        """
        while running := [each for each in self._processes if each.code is None]:
            process = min(running, key=lambda each: each.wake_at)
            self.now = max(self.now, process.wake_at)
            self._require(self.now < MAX_S, "the run never ends")
            self._complete_transfers()
            self._advance(process)
        codes = [host.result and host.result.code for host in self.hosts]
        must_finish = all(fault.kind in ("kill", "short outage") for fault in self._faults)
        if self.scenario.is_finished and must_finish:
            self._require(set(codes) == {EXIT_OK}, f"the exit codes are {codes}, although the run could finish")
        if self.scenario.groups > 1 and not self.scenario.is_finished and [f.kind for f in self._faults] == ["kill"]:
            self._require(self.hosts[0].has_checkpoint, "the stop has no checkpoint, although a group has survived")
        return codes

    # The processes ---------------------------------------------------------------------------------

    def _start(self, host: _Host, number: int | None, delay_s: float = 0.0) -> _Process:
        process = _Process(host, number, wake_at=self.now + delay_s)
        process.stage = self._launcher(host) if number is None else self._group(process, number)
        self._processes.append(process)
        return process

    def _group(self, process: _Process, number: int) -> Stage[int]:
        """Do what a rank does after its loop. The first live group of a host writes, and the first of all leads."""
        scenario = self.scenario
        host = process.host
        while scenario.is_finished and not host.is_done and self._first_live([host]) is not process:
            if host.stop_deadline < math.inf:
                break
            yield effects.Sleep(TICK_S)
        if scenario.is_finished:
            is_leader = self._first_live(self.hosts) is process
            writes = not host.is_done
        else:  # the groups leave at once, so a leader that is lost now isn't replaced
            is_leader = writes = number == 0 and not scenario.has_training_peer
        store = "store" if scenario.has_store else ""
        group = ending.LeavingGroup(
            LAST_COMMIT, scenario.is_finished, is_stopping=not scenario.is_finished, is_leader=writes, store=store
        )
        if (yield from ending.store_last_step(group)).has_marked_done:
            host.final_leader = number if is_leader else None
        if not scenario.is_finished:
            return EXIT_STOPPED
        finished = ending.FinishedGroup(
            number,
            is_leader=host.final_leader == number,
            has_weights=True,
            is_exclusive=scenario.is_exclusive,
            is_in_pool=self._is_pool,
        )
        if (yield from ending.claim_rest_of_script(finished)).role is ending.Role.LEAD:
            others = [each for each in self._processes if each.is_in_script and each.code is None]
            self._require(not others, "two groups lead the rest of the script at once")
            process.is_in_script = True
            yield effects.Sleep(SCRIPT_S)
            host.has_model = True
        return EXIT_OK

    def _launcher(self, host: _Host) -> Stage[int]:
        """Restart the groups that are killed, and end the launch once all have exited."""
        while any(group.code is None or self._must_restart(group) for group in host.groups):
            for index, group in enumerate(host.groups):
                if self._must_restart(group):
                    host.groups[index] = self._start(host, group.number, RESTART_S)
                elif group.code is None and self.now > host.stop_deadline + AFTER_GRACE_S:
                    self._kill(group)
            yield effects.Sleep(TICK_S)
        codes = {group.code for group in host.groups}
        is_stopping = host.stop_deadline < math.inf
        code = next((each for each in (EXIT_OK, EXIT_UNSAVED) if each in codes), EXIT_STOPPED)
        exits = ending.LaunchResult(code, "the groups have exited")
        has_leader = any(group.number == host.final_leader or group is self._claim for group in host.groups)
        launch = ending.EndedLaunch(
            ending.LaunchResult(EXIT_STOPPED, "stopped") if is_stopping else exits,
            exits,
            was_cut_short=has_leader and not (host.has_model or self._is_published),
            reached=LAST_COMMIT,
            saved=self._newest(host.has_checkpoint and not self.scenario.has_store),
            died=[f"g{group.number}" for group in host.groups if group.code not in (EXIT_OK, EXIT_STOPPED)],
            has_store=self.scenario.has_store,
            is_only_launcher=not self._is_pool,
            copies_outputs=self.scenario.has_store,
        )
        host.result = yield from ending.end_launch(launch)
        self._check_result(host, host.result.code)
        return host.result.code

    def _must_restart(self, group: _Process) -> bool:
        return group.code == EXIT_FAILED and group.host.stop_deadline == math.inf

    def _first_live(self, hosts: list[_Host]) -> _Process | None:
        return next((group for host in hosts for group in host.groups if group.code is None), None)

    def _advance(self, process: _Process) -> None:
        try:
            effect = process.stage.send(process.reply)
        except StopIteration as end:
            process.code = end.value
            return
        except UnsavedError:
            process.code = EXIT_UNSAVED
            return
        if effect not in process.recent:
            self.num_effects += 1
            for fault in (each for each in self._faults if each.effect == self.num_effects):
                self._inject(fault.kind, process)
        process.recent.append(effect)
        if process.code is None:
            process.reply = self._perform(process, effect)

    # Faults ----------------------------------------------------------------------------------------

    def _inject(self, kind: FaultKind, process: _Process) -> None:
        host = process.host
        if kind == "kill" and process.number is not None:
            self._kill(process)
        elif kind == "lost host":
            host.is_lost = True
            for each in self._processes:
                if each.host is host:
                    self._kill(each)
        elif kind == "stop":
            host.stop_deadline = min(host.stop_deadline, self.now + GRACE_S)
            for group in host.groups:  # a signal interrupts the script's own code
                if group.code is None and group.is_in_script and not host.has_model:
                    group.code = EXIT_STOPPED
        elif kind in _OUTAGES_S:
            self._outage_until = self.now + _OUTAGES_S[kind]

    def _kill(self, process: _Process) -> None:
        if process.code is None:
            process.code = EXIT_FAILED
            process.host.has_abandoned_write |= process.written_at is not None

    # The disks and the store -----------------------------------------------------------------------

    @property
    def _is_store_up(self) -> bool:
        return self.now >= self._outage_until

    def _newest(self, has_last_commit: bool) -> CommitId:
        """Return the newest checkpoint of a disk or of the store."""
        if has_last_commit:
            return LAST_COMMIT
        return EARLIER_ROUND if self.scenario.has_earlier_round else NO_COMMIT

    def _complete_transfers(self) -> None:
        for process in (each for each in self._processes if each.code is None):
            if process.written_at is not None and self.now >= process.written_at:
                process.written_at = None
                process.host.has_checkpoint = True
            if process.uploaded_at is not None and not self._is_store_up:
                process.uploaded_at = self._outage_until + UPLOAD_S
            elif process.uploaded_at is not None and self.now >= process.uploaded_at:
                process.uploaded_at = None
                self._has_checkpoint |= process.sends_checkpoint and process.host.has_checkpoint

    def _perform(self, process: _Process, effect: effects.Effect) -> Any:
        host = process.host
        match effect:
            case effects.ReadClock():
                return effects.Clock(self.now, not host.is_done and self.now > host.stop_deadline)
            case effects.Sleep(seconds):
                process.wake_at = self.now + max(seconds, TICK_S)
            case effects.Inspect(job):
                return self._inspect(process, job)
            case effects.Claim(job):
                self._make_claim(process, job)
            case effects.AskPeers():
                is_follower = self.scenario.is_finished and process.number is not None and host.is_done
                return self.scenario.has_training_peer or is_follower
            case effects.AwaitWrite():
                return self._await_write(process)
            case effects.StartWrite():
                process.has_claimed_write = False
                process.written_at = self.now + WRITE_S
            case effects.StartUpload(has_checkpoint):
                process.upload_began_at = self.now
                process.uploaded_at = self.now + UPLOAD_S
                process.sends_checkpoint = has_checkpoint
            case effects.PollUpload():
                return self._upload_status(process)
            case effects.MarkDone():
                was_done, host.is_done = host.is_done, True
                return not was_done
            case effects.ListStore():
                return self._newest(self._has_checkpoint) if self._is_store_up else NO_COMMIT
            case effects.CopyOutputs() | effects.Publish():
                return self._store_outputs(process, effect)
            case effects.Log() | effects.ReportOutage():
                pass
            case _:
                raise NotImplementedError(f"{effect} isn't simulated")
        return None

    def _await_write(self, process: _Process) -> CommitId | None:
        if process.written_at is None:
            return self._newest(has_last_commit=False)
        if process.written_at > process.host.stop_deadline:
            return None
        process.wake_at = process.written_at
        return LAST_COMMIT

    def _upload_status(self, process: _Process) -> effects.UploadStatus:
        is_pending = process.uploaded_at is not None
        error = "" if self._is_store_up else "the store is down"
        has_given_up = bool(error) and not self._is_pool and self.now > process.upload_began_at + RETRIES_S
        stored = (self._newest(self._has_checkpoint),)
        return effects.UploadStatus(is_pending, is_pending and not error, error, has_given_up, False, stored)

    def _inspect(self, process: _Process, job: effects.Job) -> JobStatus:
        host = process.host
        if job == takeover.LAST_CHECKPOINT:
            if host.has_checkpoint or self.scenario.has_training_peer:
                return JobStatus(JobState.DONE)
            if process.has_claimed_write:
                return JobStatus(JobState.CLAIMED)
            if any(group.written_at is not None and group.code is None for group in host.groups):
                return JobStatus(JobState.HELD)
            return JobStatus(JobState.ABANDONED if host.has_abandoned_write else JobState.OPEN)
        if job == takeover.SCRIPT_IN_STORE:
            return self._inspect_store(process)
        if host.has_model:
            return JobStatus(JobState.DONE)
        if host.lock_holder and host.lock_holder.code is None:
            return JobStatus(JobState.CLAIMED if host.lock_holder is process else JobState.HELD)
        return JobStatus(JobState.OPEN)

    def _inspect_store(self, process: _Process) -> JobStatus:
        if not self._is_store_up:
            return JobStatus(JobState.HELD)
        if self._is_published:
            return JobStatus(JobState.DONE)
        if self._claim and self._is_running(self._claim.host):
            return JobStatus(
                JobState.CLAIMED if self._claim.host is process.host else JobState.HELD, self._claim.number
            )
        is_leader_alive = process.host is not self.hosts[0] and self._is_running(self.hosts[0])
        return JobStatus(JobState.OPEN if is_leader_alive else JobState.ABANDONED)

    def _is_running(self, host: _Host) -> bool:
        return not host.is_lost and host.result is None

    def _make_claim(self, process: _Process, job: effects.Job) -> None:
        host = process.host
        if job == takeover.LAST_CHECKPOINT:
            process.has_claimed_write = True
        elif job == takeover.SCRIPT_IN_STORE:
            if self._is_store_up and not (self._claim and self._is_running(self._claim.host)):
                self._claim = process
        elif not (host.lock_holder and host.lock_holder.code is None):
            host.lock_holder = process

    def _store_outputs(self, process: _Process, effect: effects.Effect) -> str:
        """Copy or publish. The retries outlast a short outage, and a long one ends just after the last of them."""
        process.wake_at = max(self.now + TICK_S, self._outage_until)
        if self._outage_until > self.now + RETRIES_S:
            return "the store is down"
        if isinstance(effect, effects.CopyOutputs):
            self._has_model |= process.host.has_model
        elif not self._is_pool or (self._claim and self._claim.host is process.host):
            self._require(self._has_checkpoint and self._has_model, "the run is published before it is stored")
            self._is_published = True
        return ""

    # Invariants ------------------------------------------------------------------------------------

    def _check_result(self, host: _Host, code: int) -> None:
        scenario = self.scenario
        has_step = self._has_checkpoint if scenario.has_store else host.has_checkpoint
        if code == EXIT_OK:
            self._require(has_step, "exit code 0, but the last step isn't stored")
            has_model = self._has_model and self._is_published if scenario.has_store else host.has_model
            self._require(has_model, "exit code 0, but the model isn't stored")
        if code == EXIT_STOPPED:
            self._require(has_step or scenario.has_training_peer, "exit code 143, but the last step is lost")

    def _require(self, condition: bool, problem: str) -> None:
        if not condition:
            raise EndingViolation(f"{problem} after {self.now:g} s, in {self.scenario} with {self._faults}")


def ending_scenarios() -> Iterator[EndingScenario]:
    """Yield each kind of run that ends differently."""
    for (hosts, groups), has_store in itertools.product([(1, 1), (1, 2), (2, 1)], (True, False)):
        if has_store or hosts == 1:
            yield EndingScenario(hosts, groups, has_store, is_exclusive=True)
            yield EndingScenario(hosts, groups, has_store, is_exclusive=False)
            yield EndingScenario(hosts, groups, has_store, is_finished=False)
            yield EndingScenario(hosts, groups, has_store, is_finished=False, has_earlier_round=True)
    yield EndingScenario(is_finished=False, has_training_peer=True)


def simulate_endings(scenario: EndingScenario, num_faults: int = 1, earlier: tuple[EndingFault, ...] = ()) -> int:
    """Run a scenario with every sequence of up to `num_faults` faults after `earlier`. Return the number of runs.

    Raises:
        EndingViolation: An invariant doesn't hold in one of them.
    """
    world = EndingWorld(scenario, earlier)
    world.run()
    points = range(earlier[-1].effect + 1 if earlier else 1, world.num_effects + 1) if num_faults else ()
    faults = itertools.starmap(EndingFault, itertools.product(FAULT_KINDS, points))
    return 1 + sum(simulate_endings(scenario, num_faults - 1, (*earlier, fault)) for fault in faults)
