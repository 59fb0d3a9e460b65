"""Runs a generated script, plainly or through `outlast launch`, and strikes it at the moments that it reports."""

import contextlib
import itertools
import os
import random
import select
import signal
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from forked import OUTLAST, Forked
from runs import alive, children, eventually, user_env

from file_scripts.contents import Contents, read_directory
from file_scripts.generator import FileScript
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_STOPPED
from outlast.launch.helpers.lighthouse import free_port

TIMEOUT_S = 180.0
"""The limit for a launch."""
UPLOAD_TIMEOUT_S = 10.0
RUN_DIR = "run"
MAX_INTERVAL = 4
"""The most steps between two checkpoints."""
PHASE_WEIGHTS = {"start": 0, "cached": 0, "step": 5, "backward": 2, "epoch_start": 3, "epoch_end": 4, "before": 2}
"""How often a fault strikes in a phase, relative to the others, which have the weight 1."""


class Moment(NamedTuple):
    """A call of the script's `moment`: its phase, its line, and the values of the loops' variables."""

    phase: str
    line: str
    position: str


class Strike(StrEnum):
    KILL_RANK = "SIGKILL of the rank"
    KILL_LAUNCHER = "SIGKILL of the launcher"
    STOP = "SIGTERM to the launcher"


@dataclass(frozen=True)
class Fault:
    """A fault, which strikes at its moment, or at the next one if a resume skips that.

    Attributes:
        moment: When it is due.
        strike: What happens.
        loses_disk: Whether the run continues on an empty disk. If the rank is killed, its launcher is then killed too.
        awaits_upload: Whether it waits until the store has the newest written checkpoint.
        spares_first_start: Whether it lets the run's first start pass, which may only find the loops.
    """

    moment: Moment
    strike: Strike
    loses_disk: bool
    awaits_upload: bool
    spares_first_start: bool

    def __str__(self) -> str:
        flags = [name for name, value in vars(self).items() if value is True]
        return f"{self.strike} in {self.moment.phase} {self.moment.position}, line {self.moment.line} {flags}"


@dataclass(frozen=True)
class Schedule:
    """The options of a seed's launches, and its faults in their order."""

    options: Sequence[str]
    has_store: bool
    faults: Sequence[Fault]


def draw_schedule(seed: int, moments: Sequence[Moment]) -> Schedule:
    """Return a seed's schedule, given the moments of the plain script."""
    rng = random.Random(f"faults {seed}")
    has_store = rng.random() < 0.8
    options = [f"--checkpoint.interval={rng.randint(1, MAX_INTERVAL)}"]
    options.append(f"--checkpoint.async_mode={rng.choice(['async', 'disabled', 'disabled'])}")

    # One fault always strikes after a checkpoint, from which the run must resume.
    backward_passes = [index for index, moment in enumerate(moments) if moment.phase == "backward"]
    late = _draw_moment(rng, moments[backward_passes[MAX_INTERVAL + 1] : backward_passes[-1]])
    due = [late, *(_draw_moment(rng, moments) for _ in range(rng.randint(1, 3)))]
    rng.shuffle(due)
    # Out of order, a fault strikes a restart on its way back to the checkpoint, or just after its arrival.
    if rng.random() < 0.6:
        due.sort(key=moments.index)

    faults = []
    for moment in due:
        loses_disk = has_store and rng.random() < 0.5
        awaits_upload = loses_disk and (moment == late or rng.random() < 0.6)
        spares_first_start = moments.index(moment) <= backward_passes[0] and rng.random() < 0.5
        faults.append(Fault(moment, rng.choice([*Strike]), loses_disk, awaits_upload, spares_first_start))
    return Schedule(options, has_store, faults)


def _draw_moment(rng: random.Random, moments: Sequence[Moment]) -> Moment:
    phases = [*dict.fromkeys(moment.phase for moment in moments)]
    [phase] = rng.choices(phases, [PHASE_WEIGHTS.get(phase, 1) for phase in phases])
    return rng.choice([moment for moment in moments if moment.phase == phase])


@dataclass
class PlainRun:
    """What a script does without a launcher.

    Attributes:
        moments: Its moments, in their order.
        prepared: Its directory in the first step.
        final: Its directory at the end.
    """

    moments: list[Moment] = field(default_factory=list)
    prepared: Contents = field(default_factory=dict)
    final: Contents = field(default_factory=dict)


def run_plainly(script: FileScript, directory: Path) -> PlainRun:
    """Run a script with `python` or `torchrun` in a new directory."""
    _prepare_disk(script, directory)
    words = ["train.py"]
    if script.num_ranks > 1:
        torchrun = ["-m", "torch.distributed.run", f"--nproc-per-node={script.num_ranks}"]
        words = [*torchrun, "--master-addr=127.0.0.1", f"--master-port={free_port()}", *words]
    plain = PlainRun()
    with _Command(words, directory, directory.with_suffix(".out")) as command:
        for _, moment in command.moments():
            if moment.phase == "backward" and not plain.prepared:
                plain.prepared = read_directory(directory, without=RUN_DIR)
            plain.moments.append(moment)
    assert command.process.poll() == 0, f"the plain script fails:\n{script.text}\n{command.output()}"
    plain.final = read_directory(directory, without=RUN_DIR)
    return plain


class FaultyRun:
    """Launches a script again and again, as a scheduler would, and injects the faults of a schedule.

    Attributes:
        disk: The newest working directory.
        store: The store's directory, which exists only if the schedule has a store.
        transcript: The launches' output, and the faults that have struck.
        problems: What has gone wrong, other than the files.
    """

    def __init__(self, script: FileScript, schedule: Schedule, moments: Sequence[Moment], directory: Path) -> None:
        self._script = script
        self._directory = directory
        self._faults = [*schedule.faults]
        self._order = {moment: moments.index(moment) for moment in moments}
        self._start_times = list[float]()
        self._num_disks = 0
        self._has_trained_here = False
        self.store = directory / "store"
        self.transcript = list[str]()
        self.problems = list[str]()
        self._words = [*OUTLAST, "launch", "train.py", f"--run-dir={RUN_DIR}", "--page=off", *schedule.options]
        if schedule.has_store:
            self._words.append(f"--checkpoint.store={self.store}")
        if script.num_ranks > 1:
            self._words.append(f"--ranks-per-group={script.num_ranks}")
        self._take_empty_disk()

    def finish(self) -> bool:
        """Launch until a launch ends otherwise than by a fault, and return whether it has finished the run."""
        for number in itertools.count():
            self.transcript.append(f"--- launch {number} in {self.disk}: outlast {' '.join(self._words[3:])}")
            with _Command(self._words, self.disk, self._directory / f"launch{number}.out") as launch:
                try:
                    fault = self._follow(launch)
                except AssertionError as timeout:
                    self.problems.append(f"launch {number}: {timeout}")
                    return False
                finally:
                    self.transcript.append(launch.output())
            self.problems += [line for line in launch.output().splitlines() if "warning" in line.lower()]

            code = launch.process.poll()
            if code == EXIT_OK:  # a late stop may let the run finish
                return True
            if not fault or code != (EXIT_STOPPED if fault.strike is Strike.STOP else -signal.SIGKILL):
                self.problems.append(f"launch {number} has exited with {code}")
                break
            if fault.loses_disk:
                self._take_empty_disk()
        return False

    def _take_empty_disk(self) -> None:
        self.disk = self._directory / f"disk{self._num_disks}"
        self._num_disks += 1
        self._has_trained_here = False
        _prepare_disk(self._script, self.disk)

    def _follow(self, launch: "_Command") -> Fault | None:
        """Follow a launch to its end, and return the fault that has ended it, if any."""
        ending = None
        for pid, moment in launch.moments():
            if moment.phase == "start":
                self._start_times.append(time.time())
            self._has_trained_here |= moment.phase == "step"
            if moment.phase == "cached" and self._has_trained_here:
                self.problems.append(f"a restart has built the cache again in {self.disk}")
            if not ending and self._is_due(moment):
                fault = self._faults.pop(0)
                self.transcript.append(f"--- {fault}: struck at {' '.join(moment)}")
                self._strike(fault, launch, pid)
                if fault.strike is not Strike.KILL_RANK or fault.loses_disk:
                    ending = fault
        return ending

    def _is_due(self, moment: Moment) -> bool:
        if not self._faults:
            return False
        fault = self._faults[0]
        if fault.spares_first_start and len(self._start_times) == 1 and not self._script.is_ported:
            return False
        return self._order.get(moment, -1) >= self._order[fault.moment]

    def _strike(self, fault: Fault, launch: "_Command", rank_pid: int) -> None:
        if fault.awaits_upload:
            with contextlib.suppress(AssertionError):  # the fault is just as valid without the upload
                eventually(self._is_uploaded, "the upload", UPLOAD_TIMEOUT_S)
        if fault.strike is Strike.STOP:
            os.kill(launch.process.pid, signal.SIGTERM)
            eventually(lambda: "SIGTERM" in launch.output() or launch.process.poll() is not None, "the stop")
            return
        victims = [rank_pid]
        if fault.strike is Strike.KILL_RANK:
            os.kill(rank_pid, signal.SIGKILL)
        if fault.strike is Strike.KILL_LAUNCHER or fault.loses_disk:
            victims += descendants(launch.process.pid)
            launch.process.kill()
        eventually(lambda: not any(map(alive, victims)), "the end of the killed processes")

    def _is_uploaded(self) -> bool:
        """Return whether the store has the newest checkpoint that the running script has written in each training."""
        run_dir = self.disk / RUN_DIR
        for training in (run_dir, *run_dir.glob("trainings/*")):
            events = [event for event in read_events(training) if event["t"] > self._start_times[-1]]
            events = [event for event in events if event["kind"] == "checkpoint"]
            saved, stored = (
                max((event["step"] for event in events if event["action"] == action), default=0)
                for action in ("save", "store")
            )
            if stored < saved:
                return False
        return True


class _Command:
    """Context manager for `python WORDS…`, whose script reports its moments to this object."""

    def __init__(self, words: Sequence[str], cwd: Path, out: Path) -> None:
        self._out = out
        self._socket_dir = tempfile.TemporaryDirectory()  # a test's own path may be too long for a socket
        address = f"{self._socket_dir.name}/moments"
        self._listener = socket.create_server(address, family=socket.AF_UNIX)
        self.process = Forked(words, out, None, {**user_env(), "MOMENTS": address, "OMP_NUM_THREADS": "1"}, cwd)

    def __enter__(self) -> "_Command":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait(TIMEOUT_S)
        self._listener.close()
        self._socket_dir.cleanup()

    def output(self) -> str:
        return self._out.read_text(errors="replace")

    def moments(self) -> Iterator[tuple[int, Moment]]:
        """Yield the script's pid and moment until the command exits. The script waits until the next one is taken."""
        deadline = time.monotonic() + TIMEOUT_S
        while self.process.poll() is None:
            assert time.monotonic() < deadline, f"no exit within {TIMEOUT_S:g} s"
            if select.select([self._listener], [], [], 0.02)[0]:
                with self._listener.accept()[0] as connection, connection.makefile() as lines:
                    connection.settimeout(TIMEOUT_S)
                    message = lines.readline().strip()
                    if message:  # otherwise the script has died meanwhile
                        pid, *fields = message.split(" ", 3)
                        yield int(pid), Moment(*fields)


def _prepare_disk(script: FileScript, directory: Path) -> None:
    for name, text in {"train.py": script.text, **script.inputs}.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def descendants(pid: int) -> list[int]:
    return [each for child in children(pid) for each in (child, *descendants(child))]
