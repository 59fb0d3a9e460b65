"""Helpers that start real runs, and compare them with an uninterrupted reference run.

Every process exits when the one that started it does, even if that one is killed.
"""

import abc
import atexit
import contextlib
import functools
import itertools
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from forked import TORCH, Forked, ForkServer
from holds import Hold, StepLimit, hold_env
from paths import PROGRAMS_DIR, ROOT
from shared_session import shared_directory

from outlast.audit import Audit, audit, compare
from outlast.config.sources.script_settings import IGNORED_SETTINGS
from outlast.core.events import EventTail, from_ranges, read_events
from outlast.core.run_dir import checkpoint_files
from outlast.trainer.corpus import prepare
from outlast.utils.processes.parent_death import die_with_parent

STEPS = 50
SHORT: dict[str, Any] = {"training__steps": 12}
"""The length of a run that is held, and so needs no spare steps for its faults to land in."""
UNITS = 6
"""The number of microbatches per step. In the built-in trainer, each has one sequence."""
TARGETS = UNITS * 16
"""The number of target tokens per step of the built-in trainer."""
TIMEOUT_S = 240.0
"""The timeout for anything that a test waits for. It is long because the machine may be busy."""
SCRIPT = PROGRAMS_DIR / "readme_loop.py"
"""The script that `Launch` starts."""
_SCRIPT_FLAGS = {"training__steps": "steps", "training__min_unit_ms": "min-microbatch-ms"}
"""The script's flags for the settings that it shares with the built-in trainer."""

Event = dict[str, Any]


@functools.cache
def scratch() -> Path:
    """Return a temporary directory of this worker, which is removed at the end of the session."""
    directory = Path(tempfile.mkdtemp(prefix="outlast-faults-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory


@functools.cache
def corpus() -> Path:
    """Return a corpus of a few thousand bytes."""

    def write(directory: Path) -> None:
        (directory / "text.txt").write_text(" ".join(f"{i * i % 97} squared {i % 13}" for i in range(500)))
        prepare([directory / "text.txt"], directory / "corpus")

    return shared_directory("corpus", None, write) / "corpus"


def settings(**overrides: Any) -> list[str]:
    """Return the flags for a tiny model, with a digest after every step.

    The model has one block, because at this size a microbatch's cost depends on the number of operators.

    Args:
        overrides: Additional settings, e.g. `training__steps=20` for `--training.steps=20`.
    """
    defaults: dict[str, Any] = {
        "data__path": corpus(),
        "model__flavor": "demo",
        "model__dim": 32,
        "model__n_layers": 1,
        "model__n_heads": 2,
        "model__n_kv_heads": 1,
        "model__ffn_dim": 64,
        "training__seq_len": 16,
        "training__steps": STEPS,
        "training__local_batch_size": 1,
        "training__global_batch_size": UNITS,
        "training__threads": 1,
        "lr_scheduler__decay_type": "cosine",
        "lr_scheduler__warmup_steps": 5,
        "metrics__digest_every": 1,
        "metrics__enable_tensorboard": "false",
    }
    return _flags(defaults | overrides)


def script_command(data_parallel: int, **overrides: Any) -> list[str]:
    """Return the arguments with which `outlast launch` starts `SCRIPT`. Further options can go after the first.

    Args:
        data_parallel: The value of `--data-parallel`, or 0 for the script's own batch with exact accumulation.
        overrides: Additional settings, as for `settings`. Of the built-in trainer's, the script has `training__steps`
            and `training__min_unit_ms`. Its other arguments have a prefix, e.g. `script__width=64` for `--width=64`.
            By default, a step has `UNITS` microbatches, rounded up to a multiple of `data_parallel`.
    """
    defaults = {"training__steps": STEPS, "script__microbatches": math.ceil(UNITS / (data_parallel or 1))}
    options: dict[str, Any] = {"data-parallel": data_parallel or 1}
    if not data_parallel:
        options["training__accumulation"] = "exact"
    arguments: dict[str, Any] = {}
    for name, value in (defaults | overrides).items():
        if name in _SCRIPT_FLAGS:
            arguments[_SCRIPT_FLAGS[name]] = value
        elif name.startswith("script__"):
            arguments[name.removeprefix("script__").replace("_", "-")] = value
        else:
            assert name.replace("__", ".") not in IGNORED_SETTINGS, f"{name} needs TrainerLaunch"
            options[name] = value
    return [str(SCRIPT), *_flags(options), "--", *_flags(arguments)]


def _flags(values: dict[str, Any]) -> list[str]:
    return [f"--{name.replace('__', '.')}={value}" for name, value in values.items()]


@functools.cache
def reference(ranks: int = 1, **trajectory: Any) -> Audit:
    """Return the audit of an uninterrupted run of the built-in trainer, by one process or a group of `ranks` ranks."""

    def train(directory: Path) -> None:
        plain = Train(directory / "run", ranks, **trajectory)
        assert plain.end() == 0, plain.output()

    return _shared_audit(("plain", ranks), trajectory, train)


@functools.cache
def float_reference(groups: int, ranks: int = 1, **trajectory: Any) -> Audit:
    """Return the audit of an uninterrupted run with float accumulation, which has a term for each of its groups."""

    def train(directory: Path) -> None:
        TrainerLaunch(
            directory / "run", groups, ranks=ranks, training__accumulation="float", **trajectory
        ).end_in_order()

    return _shared_audit(("float", groups, ranks), trajectory, train)


@functools.cache
def script_reference(data_parallel: int, ranks: int = 1, **trajectory: Any) -> Audit:
    """Return the audit of an uninterrupted run of `SCRIPT` on one group. The arguments are those of `Launch`."""

    def train(directory: Path) -> None:
        Launch(directory / "run", 1, ranks=ranks, data_parallel=data_parallel, **trajectory).end_in_order()

    return _shared_audit(("script", data_parallel, ranks), trajectory, train)


def _shared_audit(layout: object, trajectory: dict[str, Any], train: Callable[[Path], None]) -> Audit:
    """Return the audit of a reference run, which the first worker that needs it trains."""
    directory = shared_directory("reference", (layout, sorted(trajectory.items())), train)
    report = audit(read_events(directory / "run"))
    assert report.finished and not report.broken
    return report


# --- Processes -------------------------------------------------------------------------------------


def alive(pid: int) -> bool:
    """Return whether a process is running. A zombie is not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


def command_line(pid: int) -> list[str]:
    """Return a process's command line, or an empty list if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return []


def children(pid: int) -> list[int]:
    """Return the pids of a process's children."""
    return [int(p) for p in subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout.split()]


def eventually[T](what: Callable[[], T | None], why: str, timeout_s: float = TIMEOUT_S) -> T:
    """Poll `what` and return its first true value. On timeout, fail with the description `why`."""
    time.sleep(0)  # so that a unit test, which must not sleep, fails even if the value is true at once
    deadline = time.monotonic() + timeout_s
    while not (value := what()):
        assert time.monotonic() < deadline, f"timed out after {timeout_s:g} s waiting for: {why}"
        time.sleep(0.02)
    return value


class Process:
    """Runs `outlast ARGS…` in a separate process.

    Args:
        out: The file for its output.
        args: The command's arguments.
        env: Additional environment variables.
        module: The module to run instead of the CLI.

    Attributes:
        cwd: The working directory. A subclass may set this and `server` before it calls the constructor.
        server: The server that forks the process.
    """

    cwd, server = ROOT, TORCH

    def __init__(
        self, out: Path, *args: str | Path, env: dict[str, str] | None = None, module: str = "outlast.cli"
    ) -> None:
        self.out = out
        out.parent.mkdir(parents=True, exist_ok=True)
        words = ["-m", module, *map(str, args)]
        env = {**user_env(), **self.server.env, **(env or {})}
        self.popen: Forked | subprocess.Popen[bytes] = Forked(words, out, None, env, self.cwd, server=self.server)
        _started.append(self)

    @property
    def pid(self) -> int:
        return self.popen.pid

    def output(self) -> str:
        """Return the output so far."""
        return self.out.read_text(errors="replace")

    def end(self, timeout_s: float = TIMEOUT_S) -> int:
        """Wait for the process to exit, and return its exit code."""
        try:
            return self.popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"no exit within {timeout_s:g} s:\n{self.output()[-4000:]}") from None

    def refusal(self, expected: int = 2) -> str:
        """Wait for the process to exit with that code and a one-line error, and return that line."""
        code = self.end()
        notices = ("run directory ", f"{STEPS} steps are ", "outlast: Triton can't run here")
        lines = [line for line in self.output().splitlines() if not line.startswith(notices)]
        assert (code, len(lines)) == (expected, 1), self.output()
        assert lines[0].startswith("outlast: "), lines
        return lines[0]


_started: list[Process] = []


def user_env() -> dict[str, str]:
    """Return the environment without the variables that in-process trainers set, or that users don't usually have."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.endswith("_SOCKET_IFNAME") and name != "PYTHONUNBUFFERED"
    }


def end_all(kept: Collection[Process] = ()) -> None:
    """Kill the processes that this module started and that are still running, except for `kept`."""
    for process in [p for p in reversed(_started) if p not in kept]:
        _started.remove(process)
        if process.popen.poll() is None:
            process.popen.kill()
            process.popen.wait()


@contextlib.contextmanager
def ending_processes() -> Iterator[None]:
    """Context manager that kills the processes started in it. Those of a module's fixtures are older."""
    kept = [*_started]
    yield
    end_all(kept)


class Train(Process):
    """Runs `outlast train`, under torchrun if there are several ranks.

    Args:
        run_dir: The run directory.
        ranks: The number of ranks.
        env: Additional environment variables.
        overrides: Additional settings; see `settings`.
    """

    def __init__(self, run_dir: Path, ranks: int = 1, env: dict[str, str] | None = None, **overrides: Any) -> None:
        args = [*settings(**overrides), f"--job.run_dir={run_dir}"]
        out = run_dir.with_suffix(".out")
        if ranks == 1:
            super().__init__(out, "train", *args, env=env)
        else:
            torchrun = [f"--nproc-per-node={ranks}", "--rdzv-backend=c10d", "--rdzv-endpoint=localhost:0"]
            torchrun += ["--local-addr=127.0.0.1", "-m", "outlast.train"]
            super().__init__(out, *torchrun, *args, env=env, module="torch.distributed.run")


class Shell(Process):
    """Runs a shell command as a user would type it, with outlast's environment active.

    If the command starts Python, the interpreter is forked instead; see `forked`.

    Args:
        out: The file for its output.
        line: A bash command, which replaces the shell through `exec`.
        cwd: The working directory.
        env: Additional environment variables.
        machine: The network namespace to run in.
        anew: Whether to start a real interpreter instead of forking.
        server: The server that forks the interpreter otherwise.
    """

    def __init__(
        self,
        out: Path,
        line: str,
        cwd: Path,
        env: dict[str, str] | None = None,
        machine: str = "",
        anew: bool = False,
        server: ForkServer = TORCH,
    ) -> None:
        self.out, parent_pid = out, os.getpid()
        assignments, command = _ASSIGNMENTS.match(line).groups()  # pyright: ignore
        words = ["bash", "-c", f"{assignments}exec {command}"]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        env = user_env() | {"PATH": path, "XDG_STATE_HOME": str(cwd)} | (env or {})
        invocation = out.with_suffix(".invocation")
        stub_env = {} if anew else {"PATH": f"{_stub_dir()}:{path}", "INVOCATION_FILE": str(invocation)}
        with out.open("wb") as f:
            self.popen = subprocess.Popen(
                ["ip", "netns", "exec", machine, *words] if machine else words,
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=f,
                stderr=subprocess.STDOUT,
                env=env | stub_env,
                start_new_session=True,
                preexec_fn=lambda: die_with_parent(parent_pid),
            )
        _started.append(self)
        if not anew and self.end() == 0 and invocation.exists():
            (pid, *args), variables = (part.split("\0")[:-1] for part in invocation.read_text().split("\n\0", 1))
            assert int(pid) == self.popen.pid, "the shell didn't exec the command, so signals wouldn't reach it"
            env = dict(v.split("=", 1) for v in variables) | {"PATH": path}
            self.popen = Forked(args, out, None, env, cwd, machine, server=server)


_ASSIGNMENTS = re.compile(r"((?:[A-Z_]+=\S+ )*)(.*)", re.DOTALL)


@functools.cache
def _stub_dir() -> Path:
    """Return a directory of `python` and `outlast` stubs that record their arguments and environment."""
    directory = scratch() / "bin"
    directory.mkdir()
    for name, first in (("python", ""), ("outlast", "-m outlast.cli")):
        (directory / name).write_text(f"""#!/bin/bash
{{ printf '%s\\0' $$ {first} "$@"; printf '\\n\\0'; env -0; }} > "$INVOCATION_FILE"
""")
        (directory / name).chmod(0o755)
    return directory


class BaseLaunch(Process, abc.ABC):
    """Runs `outlast launch`, and follows the run through its events. A subclass chooses what it trains.

    Args:
        run_dir: The run directory, which may hold a run to resume.
        groups: The number of groups.
        chaos: The fault schedule.
        chaos_seed: The random seed for the fault schedule.
        out: The directory for the output file. Defaults to the parent of `run_dir`.
        ranks: The number of ranks per group.
        held: Whether the run advances only as far as the test waits for, until `release` or `same_bits`.
        holds: The steps at which the run waits for the faults of `chaos`, or for its groups to be back.
        overrides: Additional settings; see `settings`.
    """

    def __init__(
        self,
        run_dir: Path,
        groups: int,
        chaos: str = "",
        chaos_seed: int = 0,
        out: Path | None = None,
        ranks: int = 1,
        held: bool = False,
        holds: Sequence[Hold] = (),
        **overrides: Any,
    ) -> None:
        self.run_dir = run_dir
        self.ranks = ranks
        self._tail = EventTail(run_dir)
        self._seen: list[Event] = []
        self._family: set[int] = set()
        args: list[str] = [
            f"--run-dir={run_dir}",
            f"--groups={groups}",
            f"--ranks-per-group={ranks}",
            f"--chaos={chaos}",
            f"--chaos-seed={chaos_seed}",
        ]
        names = (f"{run_dir.name}-{number}.out" for number in itertools.count())
        file = next(f for name in names if not (f := (out or run_dir.parent) / name).exists())
        self._limit = StepLimit(file.with_suffix(".limit"), 0) if held else None
        env = hold_env(*holds) | (self._limit.env if self._limit else {})
        super().__init__(file, "launch", *self._arguments(args, overrides), env=env)

    @abc.abstractmethod
    def _arguments(self, options: list[str], overrides: dict[str, Any]) -> list[str]:
        """Return the arguments of `outlast launch`, given the launcher's own options and the additional settings."""

    @abc.abstractmethod
    def reference(self, **trajectory: Any) -> Audit:
        """Return the audit of an uninterrupted run of the same program, with the settings that affect its results."""

    def events(self, *kinds: str) -> list[Event]:
        """Return the events so far in chronological order, optionally only those of some kinds."""
        if (self.run_dir / "events").exists():
            self._seen += self._tail.read()
        return sorted((e for e in self._seen if not kinds or e["kind"] in kinds), key=lambda e: e["t"])

    def step(self) -> int:
        """Return the highest committed step."""
        return max((e["step"] for e in self.events("commit")), default=0)

    def allow(self, step: int) -> None:
        """Let a held run continue up to a step."""
        if self._limit:
            self._limit.allow(step)

    def release(self) -> None:
        """Let a held run continue to its end."""
        if self._limit:
            self._limit.release()

    def wait_ready(self, *groups: int) -> None:
        """Wait for a quorum in which the newest processes of these groups have the newest state."""
        since = time.time()
        eventually(lambda: self._ready_step(groups, since) or self._has_exited(), f"groups {groups} are up to date")
        assert not self._has_exited(), self.output()

    def _ready_step(self, groups: Collection[int], since: float) -> int | None:
        """Return the step that the last quorum is for, if that is such a quorum and was requested after `since`."""
        names = {e["group"]: name_of(e) for e in self.events("start") if alive(e["pid"])}
        for quorum in self.events("quorum")[-1:]:
            steps = {name: step for name, (step, _) in quorum["members"].items()}
            needed = [name_of(quorum), *map(names.get, groups)]
            if quorum["t"] - quorum["seconds"] > since and all(steps.get(n) == max(steps.values()) for n in needed):
                return quorum["step"]
        return None

    def advance_with(self, group: int, condition: Callable[[], object], why: str) -> None:
        """Wait for a condition. Until then, a held run makes those steps in which the group takes part."""
        since = time.time()

        def poll() -> bool:
            has_exited = self._has_exited()
            step = self._limit and self._ready_step([group], since)  # first, so that `condition` sees its commits
            if condition():
                return True
            assert not has_exited, f"exited while waiting for: {why}\n{self.output()}"
            if step:
                self.allow(step)
            return False

        eventually(poll, why)

    def wait_step(self, step: int) -> None:
        """Wait until a step is committed. A held run may also make the next, so that a fault can strike in it."""
        self.allow(step + 1)
        eventually(lambda: self.step() >= step or self._has_exited(), f"step {step}, at {self.step()}")
        assert self.step() >= step, self.output()

    def wait_commits(self, group: int, count: int = 1, after: float = 0.0) -> None:
        """Wait until a group has made `count` commits since the time `after`."""

        def made() -> bool:
            return sum(e["group"] == group and e["t"] > after for e in self.events("commit")) >= count

        self.advance_with(group, made, f"{count} commits of g{group}")

    def wait_back(self, group: int, killed: int) -> None:
        """Wait until a group commits in a later incarnation than the process `killed`."""
        spawned_at = eventually(
            lambda: [e["t"] for e in self.events("spawn") if e["pid"] == killed], f"{killed}'s spawn"
        )[0]

        def back() -> bool:
            starts = [e for e in self.events("start") if e["group"] == group and e["t"] > spawned_at]
            incarnations = {name_of(e) for e in starts if e["pid"] != killed}
            return any(name_of(e) in incarnations for e in self.events("commit"))

        self.advance_with(group, back, f"g{group} commits again")

    def _has_exited(self) -> bool:
        return self.popen.poll() is not None

    def job(self) -> Event:
        """Wait for `job.json`, and return the token and the lighthouse address in it."""
        return json.loads(eventually(lambda: _read(self.run_dir / "job.json"), "job.json"))

    def pid_of(self, group: int) -> int:
        """Return the pid of a group's newest process."""
        return eventually(lambda: [e["pid"] for e in self.events("spawn") if e["group"] == group], f"g{group}")[-1]

    def lighthouse_pid(self) -> int:
        """Return the pid of the newest lighthouse."""
        return [e["pid"] for e in self.events("lighthouse") if e["action"] == "start"][-1]

    def kill(self, group: int, number: signal.Signals = signal.SIGKILL) -> int:
        """Send a signal to a group's newest process, and return its pid."""
        pid = self.pid_of(group)
        os.kill(pid, number)
        return pid

    def join(self, groups: int = 1) -> str:
        """Run `outlast join`, and return its output."""
        return self._run_command("join", f"--groups={groups}")

    def leave(self, *groups: str) -> str:
        """Run `outlast leave`, which waits until the groups have left, and return its output."""
        return self._run_command("leave", *groups)

    def _run_command(self, verb: str, *args: str) -> str:
        command = Process(self.out.with_suffix(f".{verb}-{time.monotonic_ns()}"), verb, self.run_dir, *args)
        assert command.end() == 0, command.output()
        return command.output()

    def left(self) -> list[int]:
        """Return the pids of this launch that are still running.

        They are found in its events, or by the launcher's pid on their command line.
        """
        pids = {e["pid"] for e in self.events("spawn", "lighthouse", "launch", "start") if e.get("pid")}
        pids |= {pid for e in self.events("spawn") for pid in e.get("pids", ())}
        remaining = [pid for pid in pids if alive(pid) and any("outlast" in word for word in command_line(pid))]
        for directory in Path("/proc").glob("[0-9]*"):
            words = command_line(int(directory.name))
            if any(w.startswith("outlast.launch.") for w in words) and str(self.pid) in words:
                remaining.append(int(directory.name))
        return sorted({*remaining})

    def end_in_order(self, code: int = 0, timeout_s: float = TIMEOUT_S) -> str:
        """Wait for the launcher to exit with `code` and leave no process behind, and return its output."""
        assert self.end(timeout_s) == code, self.output()[-6000:]
        eventually(lambda: not self.left(), "no process of the run is left")
        return self.output()

    def same_bits(self, timeout_s: float = TIMEOUT_S, **trajectory: Any) -> Audit:
        """Let the run finish cleanly, then check it against the reference run; see the function `same_bits`."""
        self.release()
        output = self.end_in_order(0, timeout_s)
        assert "Traceback" not in output, output
        return same_bits(self.run_dir, self.reference(**trajectory))


class Launch(BaseLaunch):
    """Launches `SCRIPT` with `--data-parallel`, as the README does.

    Args:
        data_parallel: The value of `--data-parallel`, or 0 for the script's own batch with exact accumulation.
            Defaults to the number of ranks in all groups. It is fixed for a run, so a resume on another number of
            groups must give it.
        overrides: Additional settings; see `script_command`. The other arguments are those of `BaseLaunch`.
    """

    def __init__(
        self,
        run_dir: Path,
        groups: int,
        chaos: str = "",
        chaos_seed: int = 0,
        out: Path | None = None,
        ranks: int = 1,
        data_parallel: int | None = None,
        **overrides: Any,
    ) -> None:
        self.data_parallel = groups * ranks if data_parallel is None else data_parallel
        super().__init__(run_dir, groups, chaos, chaos_seed, out, ranks, **overrides)

    def _arguments(self, options: list[str], overrides: dict[str, Any]) -> list[str]:
        script, *others = script_command(self.data_parallel, **overrides)
        return [script, *options, *others]

    def reference(self, **trajectory: Any) -> Audit:
        return script_reference(self.data_parallel, self.ranks, **trajectory)


class TrainerLaunch(BaseLaunch):
    """Launches the built-in trainer, which uses exact accumulation by default."""

    def _arguments(self, options: list[str], overrides: dict[str, Any]) -> list[str]:
        return [*options, *settings(**overrides)]

    def reference(self, **trajectory: Any) -> Audit:
        return reference(self.ranks, **trajectory)

    def stranger(self, name: str, token: str, **overrides: Any) -> Process:
        """Start a group manually against this run's lighthouse, with a separate run directory."""
        run_dir = self.run_dir.with_name(f"{self.run_dir.name}-{name}")
        overrides = {"job__run_dir": run_dir, "fault_tolerance__lighthouse": self.job()["lighthouse"]} | overrides
        args = [*settings(**overrides), "--fault_tolerance.enable"]
        return Process(run_dir.with_suffix(".out"), "train", *args, env={"OUTLAST_TOKEN": token})


def same_bits(run_dir: Path, expected: Audit) -> Audit:
    """Assert that a run finished, violated no guarantee and is bitwise identical to `expected`. Return its audit."""
    report = audit(read_events(run_dir))
    assert report.broken == ()
    assert report.finished and False not in (report.units_exactly_once, report.samples_exactly_once)
    compared = compare(report, expected)
    assert compared.same, compared.difference
    assert report.final_digest == expected.final_digest
    assert compared.common_steps == compared.common_digests == expected.steps
    done = checkpoint_files.done_marker(run_dir)
    assert done and done["step"] == expected.steps
    if checkpoint_files.checkpoints_dir(run_dir).exists():
        assert checkpoint_files.newest_step(run_dir) == expected.steps, "the last step has a complete checkpoint"
    return report


def _read(path: Path) -> str | None:
    with contextlib.suppress(OSError):
        return path.read_text()
    return None


@contextlib.contextmanager
def tiny_disk(directory: Path, size: str) -> Iterator[Path]:
    """Mount a small tmpfs for the duration of the block, or skip the test if that isn't permitted."""
    directory.mkdir()
    done = subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(directory)], capture_output=True)
    if done.returncode:
        pytest.skip(f"a file system can't be mounted here: {done.stderr.decode().strip()}")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


# --- Event queries ---------------------------------------------------------------------------------


def name_of(event: Event) -> str:
    """Return the member name of the incarnation that wrote an event."""
    return f"g{event['group']}:{event['life']}"


def groups_of(commit: Event) -> set[int]:
    """Return the numbers of the groups that took part in a commit."""
    return {int(name[1:].partition(":")[0]) for name in commit["by"]}


def wasted(events: Sequence[Event], name: str) -> set[tuple[int, int]]:
    """Return the (step, microbatch) pairs that an incarnation computed but contributed to no commit."""
    computed = {(e["step"], e["unit"]) for e in events if e["kind"] == "unit" and name_of(e) == name}
    counted = {
        (e["step"], unit) for e in events if e["kind"] == "commit" for unit in from_ranges(e["by"].get(name, ""))
    }
    return computed - counted
