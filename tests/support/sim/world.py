"""The simulated world of a run: clock, network, launcher and run directory, and the invariant checks."""

import heapq
import math
import random
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NoReturn

from outlast.core.events.suspect_steps import StepRange
from outlast.core.replication.protocol.effects import ApplyUpdate, Failed, Participant
from sim.checkpoints import SimCheckpoints
from sim.lighthouse import NumberedQuorum, SimLighthouse, Waiter
from sim.model import INITIAL, Snapshot, expected_sum, is_bad
from sim.process import TIMEOUT, ProcessExit, SimProcess
from sim.scenario import Scenario


class Violation(Exception):
    """A simulated run violated an invariant of the protocol, which indicates a bug.

    Attributes:
        kind: A short name for the invariant.
    """

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind


class World:
    """The environment of one simulated run: its clock, network, launcher, run directory and invariant checks.

    Args:
        scenario: The run's settings and fault rates.
        rng: The source of all randomness.
        spawn: Creates a process from the world, the group's number, a unique ID and a name.
        inject: Injects one fault into the given process, or into a random one.
        trace: A list to which trace lines are appended.
    """

    def __init__(
        self,
        scenario: Scenario,
        rng: random.Random,
        spawn: Callable[["World", int, int, str], SimProcess],
        inject: Callable[["World", SimProcess | None], None],
        trace: list[str] | None = None,
    ) -> None:
        self.scenario = scenario
        self.rng = rng
        self.trace = trace
        self._spawn = spawn
        self._inject = inject
        self.times = scenario.times
        self.now = 0.0
        self.events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.serial = 0
        self.processes: list[SimProcess] = []
        self.alive: list[SimProcess] = []
        self.launching = [0] * scenario.groups
        self.lighthouse = SimLighthouse(scenario.min_groups, self.times.join, is_outlast=scenario.outlast_lighthouse)
        self.ticking = False
        self.cuts: dict[frozenset[SimProcess | None], float] = {}
        """Pair of processes (None is the lighthouse) -> when their partition ends."""
        self.rendezvous_points: dict[tuple[str, str], Any] = {}
        """(Store address, key prefix) -> its `Rendezvous`."""
        self.faults_left = scenario.max_faults

        self.checkpoints = SimCheckpoints()
        self.committed = 0
        """The highest step of any commit event."""
        self.suspects: dict[str, StepRange | None] = {}
        """Faulty machine -> the suspect steps that were reported last."""
        self.corrupt_steps: dict[int, frozenset[int]] = {}
        """State -> the steps behind it that were committed with a corrupt gradient."""
        self._committing: dict[int, frozenset[int]] = {}
        """Process ID -> the same for the state that it is about to reach."""
        self.done = False
        self.last_step = scenario.steps
        """The step that must be checkpointed when the run is done."""
        self.history: dict[int, int] = {0: INITIAL}
        self.states: dict[str, int] = {}
        self.attempts: dict[int, tuple[int, int, str, object]] = {}
        self.finals: dict[int, int] = {}
        self.refused: list[str] = []
        self.last_commit_at = math.inf
        """The time of the most recent commit."""
        self.commits = self.faults = 0
        self.event_counts: Counter[str] = Counter()
        """Counts of rare events, with which tests check that a scenario is harsh enough."""

    @property
    def saved(self) -> Snapshot | None:
        """The newest valid checkpoint."""
        return self.checkpoints.newest

    # Clock and messages ----------------------------------------------------------------------------

    def after(self, seconds: float, callback: Callable[..., None], *args: Any) -> None:
        """Schedule a call after `seconds` of simulated time."""
        self.serial += 1
        heapq.heappush(self.events, (self.now + seconds, self.serial, callback, args))

    def between(self, low: float, high: float) -> float:
        """Return a uniformly distributed random number."""
        return low + (high - low) * self.rng.random()

    def delay(self) -> float:
        """Return the latency of one message, which is usually short."""
        r = self.rng.random()
        return 0.0005 + 0.002 * r if r < 0.97 or not self.faults_active else self.rng.random() * 0.5

    @property
    def faults_active(self) -> bool:
        """Whether faults are still being injected."""
        return self.now < self.scenario.faults_end_s

    def unlucky(self, p: float) -> bool:
        """Return true with probability `p`, or always false once the faults have ended."""
        return p > 0 and self.faults_active and self.rng.random() < p

    def send(self, process: SimProcess, ticket: int, value: Any, delay: float | None = None) -> None:
        """Send `value` to a process as the reply to its wait number `ticket`. It is dropped if that wait has ended."""
        self.after(self.delay() if delay is None else delay, self._deliver, process, ticket, value)

    def _deliver(self, process: SimProcess, ticket: int, value: Any) -> None:
        if ticket in process.background_replies and not process.dead:
            process.background_replies[ticket] = value
            return
        if process.dead or ticket != process.ticket:
            return
        if process.frozen_until > self.now:
            process.inbox.append(value)
            return
        self.resume(process, value)

    def resume(self, process: SimProcess, value: Any) -> None:
        """Run a simulated process until its next wait, passing it `value` as the result of the previous one."""
        process.ticket += 1
        process.inbox.clear()
        try:
            timeout_s = process.body.send(value)
        except StopIteration:
            return self._ended(process, "finished" if self.done else "stopped")
        except ProcessExit as e:
            return self._ended(process, "again" if e.restart else "refused", str(e))
        self.after(timeout_s, self._deliver, process, process.ticket, TIMEOUT)
        if self.faults_left and self.unlucky(self.scenario.fault_p):
            self.after(self.rng.choice((0.0, 0.0, 0.3)) * self.rng.random(), self.strike)
        return None

    def run(self) -> None:
        """Simulate the run to its end.

        Raises:
            Violation: An invariant was violated.
        """
        for group in range(self.scenario.groups):
            self.launch_after(self.between(0.0, 0.5), group)
        end = self.scenario.faults_end_s + self.scenario.patience_s
        while self.alive or any(self.launching):
            at, _, callback, args = heapq.heappop(self.events)
            if at > end:
                waiting = ", ".join(f"{process.name} at step {process.step}" for process in self.alive if process.ready)
                self.fail("liveness", f"no faults for {self.scenario.patience_s:g} s, but still running: {waiting}")
            self.now = at
            callback(*args)
        if not self.refused and not self.done:
            self.fail("liveness", "all groups have exited, but the run isn't done")
        if self.done and self.scenario.save_every and (not self.saved or self.saved.step < self.last_step):
            self.fail("durable", "the run is marked as done, but its last step isn't checkpointed")

    # Groups ----------------------------------------------------------------------------------------

    def launch_after(self, seconds: float, group: int) -> None:
        """Start a new process for a replica group after `seconds` of simulated time."""
        self.launching[group] += 1
        self.after(seconds, self._launch, group)

    def _launch(self, group: int) -> None:
        self.launching[group] -= 1
        uid = len(self.processes)
        process = self._spawn(self, group, uid, self.incarnation_name(group, uid))
        process.beat_from = self.now
        self.processes.append(process)
        self.alive.append(process)
        self.resume(process, None)

    def incarnation_name(self, group: int, uid: int) -> str:
        """Return a member name that was never used before."""
        return f"g{group}:{uid}"

    def _ended(self, process: SimProcess, outcome: str, reason: str = "") -> None:
        self.log(process, f"ends: {outcome} {reason}")
        self.terminate(process)
        if outcome != "finished" and not self.scenario.allow_exits:
            self.fail("needless", f"{process.name} exited although no fault hit it: {outcome} {reason}")
        if outcome == "again" or outcome == "stopped":
            self.launch_after(self.between(0.1, 2.0), process.group)
        elif outcome == "refused":
            if self.saved or any(o.step > 0 for o in self.alive):  # it gave up too early; an operator restarts it
                self.event_counts["hasty refusal"] += 1
                return self.launch_after(5.0, process.group)
            self.refused.append(reason)
            groups = {o.group for o in self.alive} | {g for g, n in enumerate(self.launching) if n}
            if len(groups) < self.scenario.min_groups:  # the launcher sees that the run can't continue
                for other in list(self.alive):
                    self.terminate(other)
        return None

    def terminate(self, process: SimProcess) -> None:
        """End a process. Its peers and the lighthouse may notice."""
        self.last_beat(process, self.now)
        process.dead = True
        process.body.close()
        self.alive.remove(process)
        if process.member_of is not None:
            process.member_of.leave(process)
        for w in self.lighthouse.waiters:
            if w.request.name == process.name and self.rng.random() < 0.7:
                w.until = 0.0  # its connection was closed; otherwise the lighthouse doesn't notice

    # Lighthouse ------------------------------------------------------------------------------------

    def beats(self, process: SimProcess) -> bool:
        """Return whether the lighthouse currently receives a process's heartbeats."""
        return (
            process.ready
            and not process.dead
            and process.frozen_until <= self.now
            and process.beat_from <= self.now
            and self.lighthouse.up
            and not self.is_cut(process, None)
        )

    def last_beat(self, process: SimProcess, at: float) -> None:
        """Record the time of a process's last heartbeat before it goes silent."""
        if self.beats(process) or self.lighthouse.last_seen.get(process.name, 0.0) > at:
            self.lighthouse.last_seen[process.name] = at

    def ask_lighthouse(self, process: SimProcess, ticket: int, request: Participant) -> None:
        """Send a process's quorum request to the simulated lighthouse. The request may be lost on the way."""
        if not self.lighthouse.up:
            return self.send(process, ticket, Failed("connection refused"))
        if self.is_cut(process, None) or self.unlucky(self.scenario.loss_p):
            return self._lose(process, ticket)
        waiter = Waiter(
            request,
            reply=partial(self._reply, process, ticket),
            fail=partial(self.send, process, ticket),
            until=self.now + self.times.ask,
        )
        self.after(self.delay(), self._on_request, self.lighthouse.incarnation, waiter)
        return None

    def _lose(self, process: SimProcess, ticket: int) -> None:
        """Simulate a lost lighthouse message: the caller sees a broken connection, at once or after a timeout."""
        silence_s = 0.0 if self.rng.random() < 0.5 else self.times.silence
        self.send(process, ticket, Failed("connection reset"), silence_s + self.delay())

    def _on_request(self, incarnation: int, waiter: Waiter) -> None:
        if self.done:
            waiter.fail(Failed("the run is done"))
        elif self.lighthouse.up and self.lighthouse.incarnation == incarnation:
            self.lighthouse.add_request(waiter, self.now)
            self._tick()
        else:
            waiter.fail(Failed("connection reset"))

    def _tick(self) -> None:
        lighthouse = self.lighthouse
        if not lighthouse.up or not lighthouse.joined:
            return
        self.rng.shuffle(lighthouse.waiters)
        names = [process.name for process in self.alive if self.beats(process)]
        healthy = {*names, *(n for n, at in lighthouse.last_seen.items() if self.now - at < self.times.heartbeat)}
        lighthouse.tick(self.now, healthy)
        if lighthouse.joined and not self.ticking:
            self.ticking = True
            self.after(self.times.tick, self._tick_again)

    def _tick_again(self) -> None:
        self.ticking = False
        self._tick()

    def _reply(self, process: SimProcess, ticket: int, answer: NumberedQuorum) -> None:
        if self.is_cut(process, None) or self.unlucky(self.scenario.loss_p):
            if self.rng.random() < self.scenario.late_p:
                process.late_quorum = answer
            return self._lose(process, ticket)
        return self.send(process, ticket, answer)

    # Network ---------------------------------------------------------------------------------------

    def is_cut(self, one: SimProcess, other: SimProcess | None) -> bool:
        """Return whether two processes are partitioned from each other. None stands for the lighthouse."""
        if other and (links := self.scenario.links) and links.is_blocked(one.group, other.group, self.now):
            return True
        return bool(self.cuts) and self.now < self.cuts.get(frozenset((one, other)), 0.0)

    def any_cut(self, processes: list[SimProcess]) -> bool:
        """Return whether any two of these processes are partitioned from each other."""
        may_be_cut = bool(self.cuts or self.scenario.links)
        return may_be_cut and any(self.is_cut(a, b) for i, a in enumerate(processes) for b in processes[:i])

    def silence(self, reader: SimProcess, donor: SimProcess) -> float:
        """Return the seconds until `reader` can reach `donor` again, which may be frozen or partitioned from it."""
        if (links := self.scenario.links) and links.is_blocked(reader.group, donor.group, self.now):
            return math.inf
        frozen = 0.0 if donor.stalled or donor.dead else donor.frozen_until - self.now
        return max(0.0, frozen, self.cuts.get(frozenset((reader, donor)), 0.0) - self.now)

    def by_address(self, address: str) -> SimProcess:
        """Return the process that listens on an address."""
        return self.processes[int(address)]

    # Checks ----------------------------------------------------------------------------------------

    def fail(self, kind: str, message: str) -> NoReturn:
        """Report a violated invariant."""
        raise Violation(kind, message)

    def training(self, process: SimProcess) -> None:
        """Check that a process that is about to compute has the same state as all others with its commit history."""
        p = process.protocol
        if (p.step, self.states.setdefault(p.window[p.step], process.state)) != (process.step, process.state):
            self.fail(
                "state", f"{process.name} computes step {process.step + 1} on a state that doesn't match its lineage"
            )

    def committing(self, process: SimProcess, action: ApplyUpdate, total: int, skipped: bool) -> None:
        """Check that a step being committed sums each microbatch's gradient once, computed on the current weights."""
        self.commits += 1
        key = process.inputs, process.step + 1
        if skipped != any(is_bad(*key, microbatch) for microbatch in range(self.scenario.num_microbatches)):
            self.fail("skip", f"{process.name} commits step {process.step + 1} with an incorrect non-finite flag")
        is_corrupt = not skipped and total != expected_sum(*key, self.scenario.num_microbatches)
        earlier = self.corrupt_steps.get(process.state, frozenset[int]())
        self._committing[process.uid] = earlier | {process.step + 1} if is_corrupt else earlier
        if is_corrupt and not self.scenario.may_commit_corruption:
            self.fail("sum", f"{process.name} commits step {process.step + 1} with an incorrect gradient sum")
        due = self.scenario.num_microbatches + process.protocol.rules.num_validation_microbatches_after(process.step)
        if sorted(index for own in action.assignment.values() for index in own) != list(range(due)):
            self.fail("plan", f"{process.name} commits step {process.step + 1}, planned as {action.assignment}")
        self.committed = max(self.committed, process.step + 1)

    def has_committed(self, process: SimProcess, action: ApplyUpdate) -> None:
        """Check that a process has the same state after a step as the peers that committed that step.

        With float accumulation and without the run's shares, only peers in the same attempt are compared.
        """
        self.log(process, f"has committed step {process.step} in {action.key}, lineage {action.lineage[:6]}")
        if self.now - self.last_commit_at > self.scenario.pause_s:
            self.fail("pause", f"no commit for {self.now - self.last_commit_at:.1f} s before that of {process.name}")
        self.last_commit_at = self.now
        commit = process.step, process.state, action.lineage, action.assignment
        if self.attempts.setdefault(process.quorum_number, commit) != commit:
            self.fail(
                "attempt", f"{process.name} commits step {process.step} differently from its peers in {action.key}"
            )
        if corrupt_steps := self._committing.pop(process.uid, None):
            self.corrupt_steps[process.state] = corrupt_steps
            self.event_counts["corrupt commit"] += 1
        elif self._has_one_history(process) and self.history.setdefault(process.step, process.state) != process.state:
            self.fail("digest", f"{process.name} commits step {process.step} with a different digest than its peers")
        if self.states.setdefault(action.lineage, process.state) != process.state:
            self.fail("lineage", f"{process.name} has a different state at step {process.step} under the same lineage")

    def _has_one_history(self, process: SimProcess) -> bool:
        return process.protocol.rules.reproducible and process.shares == self.scenario.initial_shares(1)

    def on_checkpoint(self, process: SimProcess, snapshot: Snapshot) -> None:
        """Record a completed checkpoint, and check that it isn't corrupt."""
        self.log(process, f"has checkpointed step {snapshot.step}")
        if snapshot.corrupt:
            self.fail("corrupt", f"{process.name} has written a checkpoint of step {snapshot.step} with a flipped bit")
        self.checkpoints.add(snapshot)

    def flips(self, process: SimProcess) -> bool:
        """Return whether the scenario's simulated bit flip hits this process's training state now. It occurs once."""
        now = (process.group, process.step) == self.scenario.flip and not self.event_counts["flip"]
        self.event_counts["flip"] += now
        return now

    def log_rollback(self, key: str, step: int) -> None:
        """Log a rollback in the run directory."""
        is_new = key not in self.checkpoints.rollbacks
        self.checkpoints.log_rollback(key, step)
        if is_new:
            self.committed = min(self.committed, self.saved.step if self.saved else 0)

    def finished(self, process: SimProcess) -> None:
        """Check that the groups that finish together have the same state."""
        if self.finals.setdefault(process.quorum_number, process.state) != process.state:
            self.fail("final", f"{process.name} finishes with a different digest than its peers")

    def mark_done(self, process: SimProcess) -> None:
        """Mark the simulated run as done, after checking the final state of the process that ends it."""
        self.log(process, "marks the run as done")
        self._check_suspects(process)
        committed = self.history.get(process.step), *self.corrupt_steps
        if self._has_one_history(process) and process.state not in committed:
            self.fail("final", f"{process.name} ends with a different digest than was committed")
        self.last_step = process.step
        self.done = True
        for waiter in self.lighthouse.waiters:  # waiting groups poll for the marker
            waiter.fail(Failed("the run is done"))

    def _check_suspects(self, process: SimProcess) -> None:
        """Check that a faulty machine that was found has left no corrupt step, or else that all are reported."""
        machine = f"machine {self.scenario.faulty_group}"
        if machine not in process.protocol.rollbacks:
            return
        first, last = self.suspects.get(machine) or (0, 0)
        if missed := sorted(s for s in self.corrupt_steps.get(process.state, ()) if not first <= s <= last):
            self.fail("suspect", f"the corrupt steps {missed} were neither rolled back nor reported")
        if last and self.scenario.max_rollback_s == math.inf:
            self.fail("budget", f"steps {first} to {last} are suspect, although any rollback fits the budget")
        self.event_counts["ends suspect" if last else "ends cleared"] += 1

    def on_event(self, process: SimProcess, kind: str, fields: Mapping[str, object]) -> None:
        """Count and trace an event of a process."""
        self.event_counts[kind] += 1
        self.event_counts["drop"] += bool(fields.get("drop"))
        self.event_counts["reuse"] += kind == "plan" and not fields["connect"]
        if self.trace is not None:
            self.log(process, f"{kind} at step {process.step}: {dict(fields)}")

    def log(self, process: SimProcess | None, text: str) -> None:
        """Append a line to the trace."""
        if self.trace is not None:
            self.trace.append(f"{self.now:9.4f} {process.name if process else '-':>6} {text}")

    def strike(self, victim: SimProcess | None = None) -> None:
        """Inject the next fault, if any are left, into `victim` or a random process."""
        if self.faults_left and self.faults_active:
            self.faults_left -= 1
            self.faults += 1
            self._inject(self, victim)
