"""Fault injection for `--chaos` and `outlast kill`."""

import signal
import time
from collections.abc import Sequence

from outlast.errors import ConfigError
from outlast.launch import chaos_schedule
from outlast.launch.control import ControlServer
from outlast.launch.event_loop import EventLoop
from outlast.launch.helpers.lighthouse_monitor import LighthouseMonitor
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.launch.replicas.replica_process import ReplicaGroup

_SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP, "continue": signal.SIGCONT}


class FaultInjector:
    """Executes the `--chaos` schedule by killing, pausing, adding and removing the launcher's processes.

    Args:
        loop: The launcher's event loop.
        pool: The launcher's groups.
        monitor: The lighthouse monitor.
        control: Executes `join` and `leave` statements.
    """

    def __init__(self, loop: EventLoop, pool: ReplicaPool, monitor: LighthouseMonitor, control: ControlServer) -> None:
        self._loop = loop
        self._pool = pool
        self._monitor = monitor
        self._control = control
        self._options = pool.options
        self._state = chaos_schedule.initial_state(pool.options.schedule)
        self._started_s = time.monotonic()

    def start(self) -> None:
        """Log the `--chaos` schedule and its problems, and start the clock from which its times are measured."""
        options = self._options
        schedule = self._options.schedule
        if schedule.statements:
            self._loop.log(f"chaos (seed {schedule.seed}): {schedule}")
        size = (options.groups, options.ranks)
        has_lighthouse = self._monitor.lighthouse is not None
        for problem in chaos_schedule.find_problems(schedule, size, options.config.training.steps, has_lighthouse):
            self._loop.log(f"chaos: {problem}")
        self._started_s = time.monotonic()

    def poll(self, now_s: float) -> None:
        """Inject the faults that are due."""
        schedule = self._options.schedule
        config = self._options.config
        if not schedule.statements:
            return
        progress = self._loop.progress
        running = self._running_groups()
        ready = [g for g in running if progress.incarnations.get(g.number) == g.incarnation]
        job = chaos_schedule.JobState(
            now_s - self._started_s,
            progress.committed_step,
            self._processes(ready),
            self._processes(running),
            holders=frozenset(g.name for g in running if progress.holders.get(g.number) == g.incarnation),
            min_groups=max(1, config.fault_tolerance.min_replica_size),
            left=self._pool.departed(),
            total=self._pool.numbers.stop,
        )
        self._state, actions = chaos_schedule.advance(schedule, self._state, job)
        for action in actions:
            try:
                self._inject(action)
            except ConfigError as e:  # as for `outlast join`, the running groups continue
                self._loop.log(f"chaos: warning: can't {action.verb} {action.target}: {e}")
            else:
                self._loop.log(f"chaos: {action.verb} {action.target} ({action.reason})")

    def log_unfired(self) -> None:
        """Log each `--chaos` statement that fired less often than requested."""
        for text in chaos_schedule.describe_unfired(self._options.schedule, self._state):
            self._loop.log(f"chaos: {text}")

    def kill(self, targets: Sequence[str]) -> None:
        """Send SIGKILL to each target.

        Args:
            targets: Process names, such as `g1`, `g1.0` or `lighthouse`.

        Raises:
            ConfigError: There are no targets, or one has no process. Nothing is killed in that case.
        """
        processes = self._processes(self._running_groups())
        running = ", ".join(name for name in processes if "." not in name) or "nothing"
        if not targets:
            raise ConfigError(f"no target given: name a process to kill; running: {running}")
        if unknown := [t for t in targets if t not in processes]:
            raise ConfigError(f"{', '.join(unknown)}: no such process; running: {running}")
        for target in dict.fromkeys(targets):
            self._inject(chaos_schedule.Action("kill", target, processes[target], "outlast kill"))
        self._loop.log(f"killed on request: {', '.join(targets)}")

    def _running_groups(self) -> list[ReplicaGroup]:
        return [g for g in self._pool.groups if g.state == "running" and not g.killed and not g.leaving]

    def _processes(self, groups: Sequence[ReplicaGroup]) -> dict[str, int]:
        """Return process ids by name for everything that a fault can hit: the groups, their ranks, the lighthouse."""
        found: dict[str, int] = {}
        for group in groups:
            found[group.name] = group.pid
            found |= {f"{group.name}.{m.rank}": m.pid for m in group.members if m.state == "running"}
        return found | ({chaos_schedule.LIGHTHOUSE: self._monitor.pid} if self._monitor.pid else {})

    def _inject(self, action: chaos_schedule.Action) -> None:
        self._loop.emit("chaos", action=action.verb, target=action.target, pid=action.pid)
        if action.verb == "join":
            number = int(action.target[1:])
            self._control.join([number] if number in self._pool.numbers else 1)
        elif action.verb == "leave":
            self._control.leave([int(action.target[1:])])
        elif action.target == chaos_schedule.LIGHTHOUSE:
            self._monitor.signal(_SIGNALS[action.verb], on_purpose=action.verb == "kill")
        else:
            name, _, rank = action.target.partition(".")
            group = next(g for g in self._pool.groups if g.name == name)
            group.killed = action.verb == "kill"
            (group.member(int(rank)) if rank else group).signal(_SIGNALS[action.verb])
