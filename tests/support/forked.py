"""Fast Python subprocesses for tests, forked from a server that has already imported torch.

They otherwise behave like `python -m …`: each has its own session, environment and working directory, and real signals
and exit codes. The Python processes that they start, such as the launcher's fork server or torchrun's ranks, are forked
too. Some tests of commands in the documentation start a real interpreter instead, as users do.
"""

import contextlib
import ctypes
import functools
import gc
import inspect
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from paths import PROGRAMS_DIR, ROOT, SUPPORT

from outlast.launch.fork_safety import is_gpu_driver_initialized
from outlast.utils.user_program import note_start

PRELOAD = (
    "outlast.trainer.worker",
    "outlast.trainer.corpus.grain_shuffle",
    "outlast.replication.coordinator",
    "outlast.trainer.commands.sample",
    "outlast.trainer.commands.train",
    "outlast.launch.control",
    "outlast.launch.supervisor",
    "encodings.idna",
    "grpc._channel",
    "grpc._simple_stubs",
    "numpy.ctypeslib",
    "safetensors.torch",
    "torch._dynamo",
    "torch.distributed.run",
    "torch.profiler._cupti_monitor",
    "torch.utils.tensorboard",
    "tyro._cli",
)
"""The modules that commands and ranks import, even lazily. Without preloading, each process would import them."""

_NOT_FORKED = {"outlast.tools.alerts.process"}
"""Modules that don't import torch and get a real interpreter. A fork would inherit more than the pipe to its parent."""

multiprocessing.get_context("forkserver").set_forkserver_preload([*PRELOAD])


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
    ) -> None:
        for file in (out, err or out):
            file.open("ab").close()
        args = ([*words], out, err or out, dict(env), cwd, machine)
        self._process = multiprocessing.get_context(start_method).Process(target=_child_main, args=args)
        self._process.start()
        assert self._process.pid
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


def outlast(*args: str | Path, cwd: Path = ROOT, **env: str) -> subprocess.CompletedProcess[str]:
    """Run `outlast ARGS…` to completion.

    Args:
        args: The command's arguments.
        cwd: The working directory.
        env: Additional environment variables.
    """
    with tempfile.TemporaryDirectory() as directory:
        out, err = Path(directory) / "out", Path(directory) / "err"
        words = ["-P", "-m", "outlast.cli", *map(str, args)]
        code = Forked(words, out, err, os.environ | env, cwd).wait(300.0)
        return subprocess.CompletedProcess(words, code, out.read_text(), err.read_text())


def _child_main(words: list[str], out: Path, err: Path, env: dict[str, str], cwd: Path, machine: str) -> NoReturn:
    """Set up the forked process, and run its command line."""
    from outlast.utils.parent_death import die_with_parent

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
    _run_as_interpreter(words, env)


def _popen_without_exec(start: Callable[..., None]) -> Callable[..., None]:
    """Wrap `Popen.__init__` so that a Python child runs in the fork, without executing a new interpreter."""

    @functools.wraps(start)
    def popen(self: Any, args: Any, *more: Any, **kwargs: Any) -> None:
        words = [args] if isinstance(args, str) else [*map(str, args)]
        calls_lighthouse = any(thread.name == "others" for thread in threading.enumerate())  # so gRPC's threads stay
        can_fork = not (_NOT_FORKED & {*words} or calls_lighthouse or is_gpu_driver_initialized())
        if words[0] == sys.executable and "-c" not in words and can_fork:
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
    multiprocessing.set_start_method(None, force=True)  # a fork server's child would default to "forkserver"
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
    at = next(i for i, word in enumerate(words) if word == "-m" or not word.startswith("-"))
    flags, (target, *args) = words[:at], words[at + (words[at] == "-m") :]
    paths = [str(Path.cwd()) if words[at] == "-m" else str(Path(target).resolve().parent)] * ("-P" not in flags)
    paths += filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:] = [*paths, *(p for p in sys.path if p not in ("", str(PROGRAMS_DIR), str(SUPPORT), str(ROOT)))]
    sys.argv = [target, *args]
    note_start()  # as `import outlast` does in a new interpreter
    if words[at] == "-m":
        sys.modules.pop(target, None)  # it runs as __main__
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(target, run_name="__main__")


def _set_process_title(words: list[str]) -> None:
    """Set the command line that `ps` shows, truncated to the space available."""
    with open("/proc/self/stat", encoding="ascii") as f:  # noqa: PTH123
        start, end = map(int, f.read().rsplit(")", 1)[1].split()[45:47])
    text = b"\0".join(word.encode() for word in words)[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
