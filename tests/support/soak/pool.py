"""Runs a schedule: real launchers on hosts with their own disks and network namespaces, and a real S3 server."""

import os
import queue
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from forked import ForkServer
from hosts import Cluster
from paths import PROGRAMS_DIR
from runs import Shell, alive, eventually
from s3_hosts import MINIO, MOTO, SEAWEEDFS, STORE, S3Hosts

from outlast.core.events import read_events
from soak.schedule import STEPS, Fault, Point, Schedule, position
from soak.store_proxy import PORT, StoreProxy, Write

HOST_SERVER = ForkServer(["s3fs"])
COMMAND = f"outlast launch train.py --data-parallel 2 --checkpoint.store {STORE} --with-others"
"""What every host runs. A third host is a spare."""
ARGUMENTS = f"--steps {STEPS}"
OTHER_ARGUMENTS = f"--steps {4 * STEPS} --lr 0.03"
RESULTS = ("model.pt", "losses.txt")
"""The files that the script writes after its loop."""
END_MARKER = "outputs/_finished/"

MAX_STALL_S = 60.0
"""The longest time in which no host may advance or exit, while a healthy one reaches the bucket."""
MAX_RUN_S = 360.0
SLOW_STEP_S = 0.8
"""How long the leader is held in each step while a host joins or leaves or a fault lasts, or the run would end."""
MAX_REPLACEMENTS = 3
_MACHINES = 14
_NOBODY = "02:00:00:00:00:00"
"""A hardware address that no host has. Packets to it are lost without an error, unlike on a blackhole route."""


@dataclass(eq=False)
class Host:
    """One launcher, from its start to its exit. A host that returns is another one, with the same disk.

    Attributes:
        machine: Its number in the cluster.
        started_at: Like all times here, a monotonic one.
        fault: The kind of the fault that it has now, or "". A stale, stopped or killed host keeps that for good.
        group: Its group's number, once it has reported a point.
        is_joining: Whether it has yet to report a point since it started, or since its fault was lifted.
        points: The points that it has reached, with their times.
    """

    name: str
    machine: int
    disk: Path
    process: Shell
    started_at: float
    fault: str = ""
    group: int | None = None
    is_joining: bool = True
    points: list[tuple[float, Point]] = field(default_factory=list)
    exit_code: int | None = None
    exited_at: float | None = None

    @property
    def is_killed(self) -> bool:
        return self.fault in ("restart", "replace", "lose all")

    @property
    def reaches_bucket(self) -> bool:
        return not self.is_killed and self.fault not in ("cut bucket", "cut both")

    @property
    def is_healthy(self) -> bool:
        """Whether it runs and reaches the bucket, so that the run has to go on."""
        return self.exit_code is None and self.fault in ("", "cut peers")

    def reached_at(self, point: Point) -> float | None:
        """Return when it first reached a point, if it has."""
        return next((t for t, each in self.points if each == point), None)


@dataclass(eq=False)
class Injection:
    """A fault that has been injected.

    Attributes:
        victims: The hosts that it struck.
        interrupted: Those of them that were training, and had steps left.
        steps: The steps that hosts which reach the bucket have made while it lasted.
        idle_s: The time in which no step could be made while it lasted.
    """

    fault: Fault
    t: float
    victims: list[Host]
    interrupted: list[Host]
    lifted_at: float | None = None
    steps: set[int] = field(default_factory=set)
    idle_s: float = 0.0


class Pool:
    """The hosts of one run, and the record of what happened to them. Only the thread in `run` changes either.

    Attributes:
        ended_at: When the store received its first end marker.
        problems: The stalls and timeouts. `checks` finds all other problems in the record.
    """

    def __init__(self, cluster: Cluster, directory: Path, socket_path: str) -> None:
        self.directory, self._cluster, self._socket_path = directory, cluster, socket_path
        self.hosts: list[Host] = []
        self.injections: list[Injection] = []
        self.timeline: list[str] = []
        self.problems: list[str] = []
        self.ended_at: float | None = None
        self.longest_stall_s, self.num_replacements = 0.0, 0
        self.started_at = self._progress_at = time.monotonic()
        self._pending: list[Fault] = []
        self._stale_disks: Mapping[str, Path] = {}
        self._cut: set[tuple[int, int]] = set()
        self._arguments, self._leader, self._is_paced, self._step = ARGUMENTS, None, False, 0
        self._calls = queue.SimpleQueue[tuple[Callable[[], float | bool], Future]]()
        (directory / "server").mkdir()
        server = MINIO if shutil.which("minio") else SEAWEEDFS if shutil.which("weed") else MOTO  # by CPU time
        self._s3 = S3Hosts(cluster, directory / "server", server)
        self.proxy = StoreProxy(cluster.names[self._s3.server], cluster.hosts[self._s3.server], self._admit)

    @classmethod
    @contextmanager
    def made(cls, directory: Path) -> Iterator["Pool"]:
        """Context manager for a pool with an empty store. It leaves no process, and `timeline.txt` in `directory`."""
        with Cluster(_MACHINES).made() as cluster, tempfile.TemporaryDirectory() as short:
            pool = cls(cluster, directory, f"{short}/socket")
            with closing(pool.proxy), socket.create_server(pool._socket_path, family=socket.AF_UNIX) as listener:
                threading.Thread(target=pool._accept_reports, args=(listener,), daemon=True).start()
                try:
                    yield pool
                finally:
                    for machine in {host.machine for host in pool.hosts}:
                        pool._signal_all(machine, signal.SIGKILL)
                    listener.shutdown(socket.SHUT_RDWR)
                    pool._write_record()

    def run(self, schedule: Schedule, stale_disks: Mapping[str, Path]) -> None:
        """Inject and lift a schedule's faults, until the run has ended and all hosts have exited."""
        self._pending, self._stale_disks, self._is_paced = [*schedule.faults], stale_disks, bool(schedule.faults)
        for _ in range(schedule.hosts):
            self._start()
        self._progress_at = previous = time.monotonic()
        while self._running() or self._lasting() or self.ended_at is None:
            self._observe()
            now = time.monotonic()
            self._lift_due_faults(now - previous)
            previous = now
            if problem := self._keep_alive():
                self.problems.append(f"{problem}; still running: {_names(self._running()) or 'none'}")
                return

    def run_and_stop(self, step: int, arguments: str) -> Host:
        """Train on one host, and stop it with SIGTERM at a step."""
        self._arguments, self._pending = arguments, [Fault("stop", step, "leader", None)]
        host = self._start()
        eventually(lambda: self._observe() or not self._running(), f"the host stops; see {self.directory}")
        assert host.exit_code == 143, host.process.output()
        return host

    def command(self, name: str, line: str) -> tuple[int, str]:
        """Run a command beside the server, and return its exit code and its output, which `NAME.out` keeps."""
        env = self._s3.env | {"OUTLAST_CACHE": str(self.directory / "cache")}
        process = Shell(self.directory / f"{name}.out", line, self.directory, env, self._cluster.names[self._s3.server])
        return process.end(), process.output()

    def sender(self, write: Write) -> Host:
        """Return the host that sent a request."""
        machine = self._cluster.hosts.index(write.client)
        return [host for host in self.hosts if host.machine == machine and host.started_at <= write.t][-1]

    def _running(self) -> list[Host]:
        return [host for host in self.hosts if host.exit_code is None]

    def _lasting(self) -> list[Injection]:
        return [injection for injection in self.injections if injection.lifted_at is None]

    def _note(self, text: str) -> None:
        elapsed_s = time.monotonic() - self.started_at
        self.timeline.append(f"{time.strftime('%T')} {elapsed_s:4.0f} s  step {self._step:2}  {text}")

    def _write_record(self) -> None:
        (self.directory / "timeline.txt").write_text("\n".join(self.timeline) + "\n")
        events = [(t, f"{host.name} reaches {point}") for host in self.hosts for t, point in host.points]
        for write in self.proxy.writes:
            events.append((write.t, f"{self.sender(write).name} {write.method} {write.key} {write.is_accepted}"))
        lines = (f"{t - self.started_at:7.2f} {text}\n" for t, text in sorted(events))
        (self.directory / "points-and-writes.txt").write_text("".join(lines))

    # Observing the hosts ---------------------------------------------------------------------------

    def _call(self, function: Callable[[], float | bool]) -> float | bool:
        """Have the thread in `run` call a function, and return its result, or False if the run was abandoned."""
        self._calls.put((function, result := Future()))
        with suppress(TimeoutError):
            return result.result(MAX_STALL_S)
        return False

    def _accept_reports(self, listener: socket.socket) -> None:
        def answer(connection: socket.socket) -> None:
            with connection, suppress(OSError):
                if report := connection.recv(1024).decode():
                    time.sleep(self._call(partial(self._on_report, *report.split(","))))

        with suppress(OSError):
            while True:
                threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()

    def _admit(self, write: Write) -> bool:
        points = {
            f"checkpoints/step-{STEPS:08}/manifest.json": "final upload",
            f"{END_MARKER}{STEPS}": "end marker",
        } | {f"outputs/{name}": "outputs upload" for name in RESULTS}

        def on_write() -> bool:
            self._on_point(host := self.sender(write), points[write.key])
            return host.reaches_bucket

        return write.key not in points or bool(self._call(on_write))

    def _on_report(self, name: str, group: str, is_leader: str, point: str) -> float:
        """Handle a report of the script, and return for how many seconds to hold it."""
        host = next(host for host in self.hosts if host.name == name)
        if point == "microbatch":
            if host.points and not host.is_joining and self._is_due(host, host.points[-1][1]):
                self._inject(self._pending.pop(0), host)
            return 0.0
        if host.is_healthy and self.ended_at is None:
            self._step = int(point) if point.isdecimal() else self._step
            self._leader = host if int(is_leader) else self._leader
        if host.is_joining and point.isdecimal():
            self._note(f"{host.name} (g{group}) trains step {point}")
        host.group, host.is_joining = int(group), False
        self._on_point(host, int(point) if point.isdecimal() else point)
        is_changing = any(x.fault in ("stop", "stale") or (x.is_joining and not x.fault) for x in self._running())
        is_slow = self._is_paced and (is_changing or any(each.fault.duration for each in self._lasting()))
        return SLOW_STEP_S * (is_slow and int(is_leader) and point.isdecimal())

    def _on_point(self, host: Host, point: Point) -> None:
        if point in (STEPS, "after the loop") and host.reached_at(point) is None:
            self._note(f"{host.name} reaches {'the last step' if point == STEPS else repr(point)}")
        host.points.append((time.monotonic(), point))
        if host.is_healthy:
            self._progress_at = time.monotonic()
            for injection in self._lasting() if isinstance(point, int) else ():
                injection.steps.add(point)
        if self._is_due(host, point) and not (self._pending[0].is_inside_step and isinstance(point, int)):
            self._inject(self._pending.pop(0), host)

    def _is_due(self, host: Host, point: Point) -> bool:
        return bool(self._pending) and not host.fault and position(self._pending[0].at) <= position(point)

    def _observe(self) -> None:
        """Wait briefly for a host to reach a point, and take note of exits and of the run's end."""
        with suppress(queue.Empty):
            function, result = self._calls.get(timeout=0.1)
            result.set_result(function())
        for host in self._running():
            if (code := host.process.popen.poll()) is not None:
                host.exit_code, host.exited_at = code, time.monotonic()
                if not host.is_killed:
                    self._note(f"{host.name} exits with {code}")
                if not host.fault:
                    self._progress_at = time.monotonic()
        ends = (write for write in self.proxy.writes if write.is_accepted and write.key.startswith(END_MARKER))
        if self.ended_at is None and (end := next(ends, None)):
            self.ended_at = end.t
            self._note(f"the run has ended: {self.sender(end).name} has stored {end.key}")

    def _keep_alive(self) -> str:
        """Measure the current stall, and start a host if the run needs one. Return why to give up, or ""."""
        now, lasting = time.monotonic(), self._lasting()
        is_expected = any(host.is_healthy for host in self.hosts) or (self.ended_at is not None and not lasting)
        if not is_expected:
            self._progress_at = now
        self.longest_stall_s = max(self.longest_stall_s, now - self._progress_at)
        if now - self._progress_at > MAX_STALL_S:
            stall = f"stall: no host has advanced or exited for {MAX_STALL_S:g} s"
            self._note(stall)
            if not lasting:
                return stall
            faults = ", ".join(f"{each.fault.kind} of {_names(each.victims)}" for each in lasting)
            self.problems.append(f"{stall}, after {faults}")
            self._progress_at = now
            for injection in lasting:  # the rest of the run may show more
                self._lift(injection)
        elif not is_expected and self.ended_at is None and all(each.fault.duration is None for each in lasting):
            if self.num_replacements == MAX_REPLACEMENTS:
                return f"no end: {MAX_REPLACEMENTS} replacements have not finished the run"
            self.num_replacements += 1
            self._note("no healthy host is left")
            self._start()
        return f"no end: the hosts are not done after {MAX_RUN_S:g} s" * (now - self.started_at > MAX_RUN_S)

    # Faults ----------------------------------------------------------------------------------------

    def _start(self, disk: Path | None = None, machine: int | None = None, stale: str = "") -> Host:
        """Start a launcher, by default on a new machine with an empty disk."""
        name = f"host{len(self.hosts)}"
        if machine is None:
            machine = len({host.machine for host in self.hosts})
            assert machine < self._s3.server, "the cluster has too few machines"
        origin = f"the disk of the {stale!r} run" if stale else disk.name if disk else "an empty disk"
        if disk is None:
            (disk := self.directory / f"disk{machine}").mkdir()
            shutil.copy(PROGRAMS_DIR / "soak_train.py", disk / "train.py")
        if stale:
            shutil.copytree(self._stale_disks[stale], disk, dirs_exist_ok=True)
        env = self._s3.env | {
            "AWS_ENDPOINT_URL": f"http://{self._cluster.hosts[self._s3.server]}:{PORT}",
            "OUTLAST_CACHE": str(disk / ".cache"),
            "SOAK_SOCKET": self._socket_path,
            "SOAK_HOST": name,
        }
        line = f"{COMMAND} -- {OTHER_ARGUMENTS if stale == 'other settings' else self._arguments}"
        started_at, anew = time.monotonic(), bool(os.environ.get("SOAK_NO_FORK"))
        process = Shell(
            self.directory / f"{name}.out", line, disk, env, self._cluster.names[machine], anew, HOST_SERVER
        )
        self.hosts.append(host := Host(name, machine, disk, process, started_at, "stale" * bool(stale)))
        if len(self.hosts) == 1:  # the first start also waits for the test's fork server
            self.started_at = time.monotonic()
        self._note(f"{name} starts at {self._cluster.hosts[machine]} with {origin}")
        return host

    def _choose_victim(self, role: str, reporter: Host) -> Host:
        """Return a host that has a role and no fault, or else the one that has reached the fault's point."""
        candidates = [host for host in self._running() if not host.fault and host.points]
        if role == "lighthouse":
            starts = [
                (event["t"], host)
                for host in candidates
                for log in host.disk.glob("runs/*/events")
                for event in read_events(log.parent)
                if event["kind"] == "lighthouse" and time.time() - event["t"] < time.monotonic() - host.started_at
            ]
            return max(starts, key=lambda start: start[0], default=(0, reporter))[1]
        return next((host for host in candidates if (host is self._leader) == (role == "leader")), reporter)

    def _inject(self, fault: Fault, reporter: Host) -> None:
        now = time.monotonic()
        if fault.kind == "stale":
            self._note(f"FAULT {fault}")
            self.injections.append(Injection(fault, now, [self._start(stale=fault.target)], [], lifted_at=now))
            return
        if fault.kind == "lose all":  # a host with another fault is left to that
            victims = [host for host in self._running() if not host.fault]
        else:
            victims = [self._choose_victim(fault.target, reporter)]
        has_steps_left = position(reporter.points[-1][1]) < STEPS
        interrupted = [host for host in victims if has_steps_left and not host.is_joining]
        self.injections.append(Injection(fault, now, victims, interrupted))
        self._note(f"FAULT {fault}: {_names(victims)}")
        for host in victims:
            host.fault = fault.kind
            if fault.kind in ("replace", "lose all"):  # its peers see no connection close
                self._cluster.plug(host.machine, "down")
        for host in victims:
            if host.is_killed:
                self._signal_all(host.machine, signal.SIGKILL)
            elif fault.kind == "stop":
                with suppress(ProcessLookupError):
                    os.kill(host.process.pid, signal.SIGTERM)
            elif fault.kind == "freeze":
                self._signal_all(host.machine, signal.SIGSTOP)
        self._update_links()

    def _lift_due_faults(self, elapsed_s: float) -> None:
        is_idle = all(host.reached_at(STEPS) for host in self.hosts if host.is_healthy)
        for injection in self._lasting():
            injection.idle_s += elapsed_s * is_idle
            fault, host = injection.fault, injection.victims[0]
            has_passed = fault.duration is not None and len(injection.steps) + injection.idle_s >= fault.duration
            if fault.kind == "stop" and host.exit_code is None:
                if time.monotonic() - injection.t > MAX_STALL_S:
                    self.problems.append(f"exit: {host.name} still runs {MAX_STALL_S:g} s after SIGTERM")
                    self._lift(injection)
            elif has_passed or self.ended_at is not None:
                self._lift(injection)

    def _lift(self, injection: Injection) -> None:
        injection.lifted_at = time.monotonic()
        kind, target = injection.fault.kind, injection.fault.target
        for host in injection.victims:
            if kind in ("restart", "stop") or target == "old":
                self._signal_all(host.machine, signal.SIGKILL)
                self._cluster.plug(host.machine, "up")
                self._start(host.disk, host.machine)
            elif host.is_killed:
                self._start()
            else:
                host.fault, host.is_joining = "", True
                self._note(f"{host.name} is {'woken' if kind == 'freeze' else 'reconnected'}")
                if kind == "freeze":
                    self._signal_all(host.machine, signal.SIGCONT)
        self._update_links()

    def _signal_all(self, machine: int, number: signal.Signals) -> None:
        """Send a signal to all processes of a machine, including any that they start meanwhile."""
        command, signaled = ["ip", "netns", "pids", self._cluster.names[machine]], set[int]()
        while pids := {*map(int, subprocess.run(command, capture_output=True, check=True).stdout.split())} - signaled:
            # A watchdog is younger than its rank. It must not find the rank stopped, as it couldn't on a frozen host.
            for pid in sorted(pids, reverse=number != signal.SIGCONT):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            signaled |= pids
        if number == signal.SIGKILL:
            eventually(lambda: not any(map(alive, signaled)), "the killed processes are gone")

    def _update_links(self) -> None:
        """Drop the packets between exactly those machines that the lasting faults separate."""
        server, cut = self._s3.server, set[tuple[int, int]]()
        others = {"cut peers": range(server), "cut bucket": [server], "cut both": range(server + 1)}
        for injection in self._lasting():
            machine = injection.victims[0].machine
            for other in {*others.get(injection.fault.kind, ())} - {machine}:
                cut |= {(machine, other), (other, machine)}
        changed, self._cut = cut ^ self._cut, cut
        for source in {source for source, _ in changed}:
            lines = [
                f"neigh replace {self._cluster.hosts[to]} dev eth1 lladdr {_NOBODY} nud permanent"
                if (source, to) in cut
                else f"neigh del {self._cluster.hosts[to]} dev eth1"
                for each, to in changed
                if each == source
            ]
            command = ["ip", "-n", self._cluster.names[source], "-batch", "-"]
            subprocess.run(command, input="\n".join(lines), text=True, check=True)


def _names(hosts: list[Host]) -> str:
    return ", ".join(host.name + f" (g{host.group})" * (host.group is not None) for host in hosts)
