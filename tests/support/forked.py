"""Fast Python subprocesses for tests, forked from a server that has already imported torch.

They otherwise behave like `python -m …`: each has its own session, environment and working directory, and real signals
and exit codes. The Python processes that they start, such as the launcher's fork server or torchrun's ranks, are forked
too. Some tests start a real interpreter instead, as users do, because preloading can hide a fault.

`TORCH` is the default server, and `FRAMEWORKS` has also imported transformers and Lightning.
"""

import contextlib
import ctypes
import functools
import gc
import inspect
import json
import multiprocessing
import multiprocessing.util
import os
import runpy
import select
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from paths import PROGRAMS_DIR, ROOT, SUPPORT
from shared_session import locked_path

from outlast.launch.replicas.fork_safety import is_gpu_driver_initialized
from outlast.utils.user_program import note_start

PRELOAD = (
    "outlast.trainer.launching.worker",
    "outlast.trainer.corpus.grain_shuffle",
    "outlast.core.replication.coordinator",
    "outlast.trainer.commands.sample",
    "outlast.trainer.commands.train",
    "outlast.launch.control",
    "outlast.launch.supervisor",
    "outlast.launch.script",
    "outlast.launch.rank.script_rank",
    "outlast.programs.api.run",
    "outlast.audit.report",
    "outlast.core.replication.lighthouse.command",
    "outlast.trainer.commands.launch",
    "encodings.idna",
    "grpc._channel",
    "grpc._simple_stubs",
    "numpy.ctypeslib",
    "safetensors.torch",
    "torch._dynamo",
    "torch.distributed.run",
    "torch.utils.tensorboard",
)
"""The modules that commands and ranks import, even lazily. Without preloading, each process would import them."""

_NOT_FORKED = {"outlast.tools.alerts.process", "outlast.core.store.client.driver_server"}
"""Modules that don't import torch and get a real interpreter. A fork would inherit more than the pipe to its parent."""

OUTLAST = ("-P", "-m", "outlast.cli")
"""The interpreter's arguments for the `outlast` command."""
EXACT = ("--data-parallel=1", "--training.accumulation=exact")
"""The options with which a launch that has `--groups` computes the bits of `outlast.run` under plain `python`."""
REPLY = struct.Struct("i")
"""A server's message: a pid or an exit code."""
_START_TIMEOUT_S = 400.0
_initial_env: dict[str, str] = {}


def remember_environment() -> None:
    """Start all servers with the present environment, so that no test's variables reach another test's imports."""
    _initial_env.update({name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")})


@dataclass(frozen=True)
class ForkServer:
    """A process that imports modules once, and forks a child for each job.

    It starts with its first job. Equal instances are one process, which all of xdist's workers share.

    Attributes:
        preload: The modules to import besides `PRELOAD`. Missing ones are skipped.
        env: Additional variables for the server and its jobs. Those that a library reads on import belong here.
    """

    preload: Sequence[str] = ()
    env: Mapping[str, str] = field(default_factory=dict)

    def run(self, directory: Path, words: Sequence[str | Path | int], **env: str) -> tuple[int, str]:
        """Run `python WORDS…` in a directory, with additional variables. Return the exit code and output."""
        directory.mkdir(exist_ok=True)
        out = directory / f"out{len([*directory.glob('out*.txt')])}.txt"
        job = Forked([*map(str, words)], out, None, {**os.environ, **self.env, **env}, directory, server=self)
        try:
            code = job.wait(400.0)
        except subprocess.TimeoutExpired:
            job.kill()
            code = job.wait(10.0)
        return code, out.read_text()

    def record(self, directory: Path, words: Sequence[str | Path | int], **env: str) -> int:
        """Call `run`, and return the exit code. The directory keeps it in `code`, and the output in `out.txt`."""
        code, output = self.run(directory, words, **env)
        (directory / "out.txt").write_text(output)
        (directory / "code").write_text(str(code))
        return code

    def connect(self) -> socket.socket:
        """Return a new connection to the server, which is started unless it is running."""
        client = socket.socket(socket.AF_UNIX)
        with locked_path("server", (self, sorted(_initial_env.items()))) as address:
            if client.connect_ex(str(address)):
                self._start(address)
                client.connect(str(address))
        return client

    def _start(self, address: Path) -> None:
        address.unlink(missing_ok=True)
        with socket.create_server(str(address), family=socket.AF_UNIX) as listener:
            with address.with_suffix(".log").open("w") as log:
                subprocess.Popen(
                    [sys.executable, SUPPORT / "fork_server.py", str(listener.fileno()), *self.preload, *PRELOAD],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=ROOT,
                    env={**(_initial_env or os.environ), **self.env},
                    pass_fds=[listener.fileno()],
                )


TORCH = ForkServer()
FRAMEWORKS = ForkServer(
    (
        "outlast.hf",
        "transformers.models.gpt2.modeling_gpt2",
        "transformers.models.llama.modeling_llama",
        "trl.trainer.sft_trainer",
        "outlast.lightning",
        "lightning",
    ),
    {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"},
)


class _ServersChild:
    """A child of a `ForkServer`, with the part of the `multiprocessing.Process` interface that `Forked` uses."""

    def __init__(self, server: ForkServer, args: Sequence[object]) -> None:
        with server.connect() as client:
            self._log = Path(client.getpeername()).with_suffix(".log")
            client.sendall(json.dumps(args, default=str).encode() + b"\n")
            self._connection = client.detach()  # so that the child outlives this object
        self._code: int | None = None
        self.pid = self._receive(_START_TIMEOUT_S)

    @property
    def exitcode(self) -> int | None:
        self.join(0.0)
        return self._code

    def join(self, timeout_s: float | None) -> None:
        if self._code is None:
            self._code = self._receive(timeout_s)
            if self._code is not None:
                os.close(self._connection)

    def kill(self) -> None:
        if self.pid and self.exitcode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def _receive(self, timeout_s: float | None) -> int | None:
        poll = select.poll()
        poll.register(self._connection, select.POLLIN)
        if not poll.poll(None if timeout_s is None else max(0.0, 1000 * timeout_s)):
            return None
        try:
            return REPLY.unpack(os.read(self._connection, REPLY.size))[0]
        except (ConnectionError, struct.error):
            raise AssertionError(f"the fork server has exited:\n{self._log.read_text()}") from None


class Forked:
    """Runs `python ARGS…`, and offers the part of the `subprocess.Popen` interface that the tests use.

    Args:
        words: The command line, without the interpreter.
        out: The file for stdout.
        err: The file for stderr, or None to use `out`.
        env: The complete environment.
        cwd: The working directory.
        machine: The network namespace to run in.
        start_method: "fork" if the caller is itself a server that has imported what the process needs.
        server: Otherwise, the server that forks the process.
    """

    def __init__(
        self,
        words: Sequence[str],
        out: Path,
        err: Path | None,
        env: Mapping[str, str],
        cwd: Path = ROOT,
        machine: str = "",
        start_method: str = "forkserver",
        server: ForkServer = TORCH,
    ) -> None:
        for file in (out, err or out):
            file.open("ab").close()
        args = ([*words], out.absolute(), (err or out).absolute(), dict(env), Path(cwd).absolute(), machine)
        if start_method == "fork":
            self._process = multiprocessing.get_context("fork").Process(target=run_child, args=args)
            self._process.start()
        else:
            self._process = _ServersChild(server, args)
        assert self._process.pid, "the fork server doesn't answer"
        self.pid: int = self._process.pid

    def poll(self) -> int | None:
        """Return the exit code, which is negative for a signal, or None while the process runs."""
        return self._process.exitcode

    def wait(self, timeout_s: float | None = None) -> int:
        """Wait for the process to exit, and return its exit code."""
        self._process.join(timeout_s)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired("python", timeout_s or 0.0)
        return code

    def kill(self) -> None:
        """Send SIGKILL."""
        self._process.kill()


def outlast(
    *args: str | Path, cwd: Path = ROOT, server: ForkServer = TORCH, **env: str
) -> subprocess.CompletedProcess[str]:
    """Run `outlast ARGS…` to completion.

    Args:
        args: The command's arguments.
        cwd: The working directory.
        server: The server that forks the process.
        env: Additional environment variables.
    """
    with tempfile.TemporaryDirectory() as directory:
        out, err = Path(directory) / "out", Path(directory) / "err"
        words = [*OUTLAST, *map(str, args)]
        code = Forked(words, out, err, {**os.environ, **server.env, **env}, cwd, server=server).wait(300.0)
        return subprocess.CompletedProcess(words, code, out.read_text(), err.read_text())


def start_function(function: Callable[..., object], *args: object) -> Forked:
    """Start a process that calls a function of a test module. The arguments must be literals."""
    code = f"from {function.__module__} import {function.__name__} as function; function(*{args!r})"
    return Forked(["-c", code], Path(os.devnull), Path(f"/proc/{os.getpid()}/fd/2"), os.environ)


def run_child(words: list[str], out: Path, err: Path, env: dict[str, str], cwd: Path, machine: str) -> NoReturn:
    """Set up the forked process, and run its command line."""
    from outlast.utils.processes.parent_death import die_with_parent

    die_with_parent(os.getppid())
    os.setsid()
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    for fd, file in ((1, out), (2, err)):
        os.dup2(os.open(file, os.O_WRONLY | os.O_APPEND), fd)
    os.chdir(cwd)
    if machine:
        with open(f"/var/run/netns/{machine}") as f:  # noqa: PTH123
            assert not ctypes.CDLL(None).setns(f.fileno(), 0)
    if "FORKED_EXECS_CHILDREN" not in env:  # a fork of a process that keeps gRPC's threads would deadlock
        subprocess.Popen.__init__ = _popen_without_exec(subprocess.Popen.__init__)
    if env.keys() & {"HOLDS", "STEP_LIMIT_FILE"}:
        from holds import install

        install()
    _run_as_interpreter(words, env)


def _popen_without_exec(start: Callable[..., None]) -> Callable[..., None]:
    """Wrap `Popen.__init__` so that a Python child runs in the fork, without executing a new interpreter."""

    @functools.wraps(start)
    def popen(self: Any, args: Any, *more: Any, **kwargs: Any) -> None:
        words = [args] if isinstance(args, str) else [*map(str, args)]
        calls_lighthouse = any(thread.name == "others" for thread in threading.enumerate())  # so gRPC's threads stay
        must_import_torch = "OUTLAST_PRELOAD_VARIABLES" in (kwargs.get("env") or ())
        can_fork = not (_NOT_FORKED & {*words} or calls_lighthouse or must_import_torch or is_gpu_driver_initialized())
        diverts_writes = "OUTLAST_REHEARSAL" in os.environ  # a rank that inherited those hooks would deadlock
        if words[0] == sys.executable and "-c" not in words and can_fork and not diverts_writes:
            preexec, env, keep = kwargs.get("preexec_fn"), kwargs.get("env"), {0, 1, 2, *kwargs.get("pass_fds", ())}

            def run_child() -> None:
                if preexec:
                    preexec()
                _release_descriptors(keep)
                _run_as_interpreter(words[1:], os.environ if env is None else env)

            kwargs["preexec_fn"] = run_child
            _wait_for_grpc_threads()
        start(self, args, *more, **kwargs)

    return popen


def _wait_for_grpc_threads() -> None:
    """Wait for gRPC's threads, which exit shortly after its last connection closes.

    A process that is forked before then may deadlock on their locks.
    """
    deadline = time.monotonic() + 1.0
    while time.monotonic() < deadline:
        names = list[str]()
        for task in Path("/proc/self/task").iterdir():
            with contextlib.suppress(OSError):  # the thread has exited
                names.append((task / "comm").read_text())
        if not any(name.startswith("event_engine") for name in names):
            return
        time.sleep(0.01)


def _release_descriptors(keep: Collection[int]) -> None:
    """Redirect inherited file descriptors to /dev/null.

    They aren't closed, because inherited objects would later close whichever file had reused their numbers.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # the descriptor that listed the directory
            if fd not in keep:
                os.dup2(null, fd, inheritable=False)


_parent_streams: list[Any] = []
"""The parent's streams, kept alive so that their buffers aren't flushed twice."""


def _run_as_interpreter(words: list[str], env: Mapping[str, str]) -> NoReturn:
    """Behave like a new interpreter with this command line, then exit."""
    gc.freeze()
    for finalizer in [*weakref.finalize._registry]:  # or this process would delete the parent's temporary directories
        finalizer.atexit = False
    multiprocessing.set_start_method(None, force=True)  # the parent may have chosen one
    multiprocessing.process.ORIGINAL_DIR = str(Path.cwd())  # pyright: ignore  # where a worker finds the script
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_IGN)
    env = dict(env)
    os.environ.clear()
    os.environ.update(env)
    time.tzset()
    for fd, name in ((1, "stdout"), (2, "stderr")):
        _parent_streams.extend((getattr(sys, name), getattr(sys, f"__{name}__")))
        stream = os.fdopen(fd, "w", closefd=False, errors="backslashreplace" if fd == 2 else None)
        stream.reconfigure(line_buffering=fd == 2)  # pyright: ignore
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    _set_process_title([sys.executable, *words])
    inspect.stack = _stack
    code = 0
    try:
        _run(words)
    except SystemExit as e:
        if isinstance(e.code, str):
            print(e.code, file=sys.stderr)
        code = e.code if isinstance(e.code, int) else int(e.code is not None)
    except BaseException:
        traceback.print_exc()
        code = 1
    with contextlib.suppress(BaseException):
        threading._shutdown()  # pyright: ignore
        multiprocessing.util._exit_function()  # pyright: ignore  # a fork server's workers would outlive this process
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


def _stack(context: int = 1) -> list[inspect.FrameInfo]:
    """Return what `inspect.stack` does, but without source lines.

    torchrun calls it for every state change to get its caller's name. Searching thousands of modules for source lines
    takes longer than everything else that it does.
    """
    frames = traceback.walk_stack(sys._getframe(1))
    return [inspect.FrameInfo(f, f.f_code.co_filename, line, f.f_code.co_name, None, None) for f, line in frames]


def _run(words: list[str]) -> None:
    at = next(i for i, word in enumerate(words) if word in ("-m", "-c") or not word.startswith("-"))
    is_file = not words[at].startswith("-")
    flags, (target, *args) = words[:at], words[at + (not is_file) :]
    paths = [str(Path(target).resolve().parent if is_file else Path.cwd())] * ("-P" not in flags)
    paths += filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:] = [*paths, *(p for p in sys.path if p not in ("", str(PROGRAMS_DIR), str(SUPPORT), str(ROOT)))]
    sys.argv = [target, *args]
    note_start()  # as `import outlast` does in a new interpreter
    if words[at] == "-m":
        sys.modules.pop(target, None)  # it runs as __main__
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    elif words[at] == "-c":
        exec(target, {"__name__": "__main__"})
    else:
        runpy.run_path(target, run_name="__main__")


def _set_process_title(words: list[str]) -> None:
    """Set the command line that `ps` shows, truncated to the space available."""
    with open("/proc/self/stat", encoding="ascii") as f:  # noqa: PTH123
        start, end = map(int, f.read().rsplit(")", 1)[1].split()[45:47])
    text = b"\0".join(word.encode() for word in words)[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
