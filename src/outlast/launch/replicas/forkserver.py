"""The fork server: a process that preloads everything a rank imports, and forks ranks on request.

The imports take seconds, whereas a fork takes milliseconds. The fork server runs no torch operation and starts no
thread, because a fork copies neither thread pools nor the threads that hold locks.

    python -m outlast.launch.replicas.forkserver SOCKET_FD PARENT_PID MODULE,MODULE,…

Request from the launcher (see `outlast.launch.helpers.ipc`; "life" is the incarnation id):

    {"do": "fork", "group", "rank", "life", "plan", "entry", "env"}
        + the pipe for the rank's output, and the listening socket of the group's store if this rank hosts it

Messages to the launcher:

    {"is": "ready", "seconds"}                           preloading is complete
    {"is": "forked", "group", "rank", "life", "pid", "started"}     the arguments of a `ProcessHandle`
    {"is": "failed", "group", "rank", "life", "why"}     the fork failed
    {"is": "exited", "group", "rank", "life", "code", "why"}    a negative code is a signal number

Ranks die with the fork server, and the fork server dies with the launcher.

The server starts before the hosts have found each other, when the job's token isn't known yet. So the launcher sends
the token with each request.
"""

import contextlib
import ctypes
import gc
import importlib
import io
import mmap
import os
import pkgutil
import select
import signal
import socket
import sys
import time
import typing
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

from outlast.core.network.keys import JobKey
from outlast.errors import EXIT_FAILED, EXIT_REFUSED, UserError, error_line
from outlast.launch.helpers import ipc
from outlast.launch.replicas import start_requests
from outlast.launch.replicas.fork_safety import is_gpu_driver_initialized
from outlast.launch.replicas.secret_announcements import announce_secrets, announce_variables
from outlast.utils.default_env import default_env_vars
from outlast.utils.messages.credentials import redact_output
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import NoticeAnnouncer
from outlast.utils.processes import forking
from outlast.utils.processes.helper_process import module_command
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.process_handle import start_time
from outlast.utils.processes.rank_env import STORE_FD
from outlast.utils.processes.safe_stdout import fast_exit
from outlast.utils.processes.shutdown import shut_down
from outlast.utils.processes.signals import extend_grace_on_request, reset_stop_signals
from outlast.utils.user_program import print_program_traceback


class _Result(ctypes.Structure):
    """How a rank's program ended, in memory that the fork server shares. It survives a crash or hang at shutdown."""

    _fields_ = (("is_final", ctypes.c_bool), ("code", ctypes.c_int), ("why", ctypes.c_wchar * 200))


class ForkServer:
    """Forks training processes (ranks) at the launcher's request, and reports their exits.

    Args:
        sock: The connection to the launcher.
    """

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.ranks: dict[int, dict[str, Any]] = {}
        """The group, rank and incarnation of each child process, by pid. A pid isn't reused until it is reaped here."""
        self._results: dict[int, _Result] = {}
        # SIGCHLD reports exits on every kernel, and without the thread that a `ProcessHandle` may need.
        self._wakeup_read, self._wakeup_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(self._wakeup_write, warn_on_full_buffer=False)
        self._previous_handler = signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])

    def serve(self) -> None:
        """Handle the launcher's fork requests until it disconnects, then kill all remaining ranks."""
        poll = select.poll()
        for fd in (self.sock.fileno(), self._wakeup_read):
            poll.register(fd, select.POLLIN)
        try:
            while True:
                for fd, _ in poll.poll():
                    if fd == self._wakeup_read:
                        os.read(fd, 4096)
                        self._reap_exited()
                    elif not self._handle_request():
                        return
        finally:
            for pid in list(self.ranks):
                os.kill(pid, signal.SIGKILL)
                with contextlib.suppress(OSError):  # the launcher may have exited
                    self._reap(pid)

    def _handle_request(self) -> bool:
        message, fds = ipc.receive(self.sock)
        if message is None:
            return False
        assert message["do"] == "fork", message
        if token := message["env"].get("OUTLAST_TOKEN"):
            with contextlib.suppress(Exception):  # a rank that needs the key reports the error itself
                JobKey.from_token(token).server_context()  # its slow parts are cached, so a restart doesn't repeat them
        identity = {key: message[key] for key in ("group", "rank", "life")}
        parent = os.getpid()
        result = _Result.from_buffer(mmap.mmap(-1, ctypes.sizeof(_Result)))
        sys.stdout.flush()
        sys.stderr.flush()
        try:
            pid = forking.fork()
        except OSError as e:
            ipc.send(self.sock, {"is": "failed", **identity, "why": f"fork failed: {e.strerror}"})
        else:
            if not pid:
                self._release_in_child()
                _set_up_rank(message, fds, parent)
                _run_rank(message, result)
            self.ranks[pid] = identity
            self._results[pid] = result
            ipc.send(self.sock, {"is": "forked", **identity, "pid": pid, "started": start_time(pid)})
        for fd in fds:
            os.close(fd)
        return True

    def _release_in_child(self) -> None:
        self.ranks.clear()  # the rank exits through `serve`, which would kill them
        self._results.clear()  # unmaps the other ranks' results, so that this one can't overwrite them
        self.sock.close()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, self._previous_handler or signal.SIG_DFL)
        for fd in (self._wakeup_read, self._wakeup_write):
            os.close(fd)

    def _reap_exited(self) -> None:
        for pid in list(self.ranks):
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT | os.WNOHANG):
                self._reap(pid)

    def _reap(self, pid: int) -> None:
        identity = self.ranks.pop(pid)
        result = self._results.pop(pid)
        # Kill the rank's descendants before reaping it, while its process id can't be reused.
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)
        _, status = os.waitpid(pid, 0)
        code = os.waitstatus_to_exitcode(status)
        why = result.why
        if result.is_final and code != -signal.SIGKILL:
            if code < 0 and not why:
                why = f"its shutdown {'timed out' if code == -signal.SIGALRM else 'crashed'}"
            code = result.code
        ipc.send(self.sock, {"is": "exited", **identity, "code": code, "why": why})


def _set_up_rank(message: dict[str, Any], fds: list[int], parent: int) -> None:
    die_with_parent(parent)
    os.setsid()  # so that its descendants can be killed as a process group
    reset_stop_signals()
    extend_grace_on_request()
    rank = f".{message['rank']}" if int(message["env"].get("WORLD_SIZE", 1)) > 1 else ""
    with contextlib.suppress(OSError):  # lets ps, top and pkill distinguish the ranks
        Path("/proc/self/comm").write_text(f"outlast g{message['group']}{rank}")
    output, *store = fds
    for fd in (1, 2):
        os.dup2(output, fd)
    os.set_inheritable(output, False)
    logger.addFilter(NoticeAnnouncer(output))
    os.environ.update(message["env"])
    announce_secrets(output)
    start_requests.connect(output)
    if store:
        os.environ[STORE_FD] = str(store[0])
    # Write complete lines, even under PYTHONUNBUFFERED, in the UTF-8 that the launcher expects.
    for stream in (sys.stdout, sys.stderr):
        typing.cast(Any, stream).reconfigure(
            encoding="utf-8", errors="backslashreplace", line_buffering=True, write_through=False
        )


def _run_rank(message: dict[str, Any], result: _Result) -> NoReturn:
    """Call a rank's entry point, and then let the interpreter shut down."""
    code = EXIT_FAILED
    why = ""
    pid = os.getpid()
    try:
        code = pkgutil.resolve_name(message["entry"])(message["plan"])
    except UserError as e:
        print(error_line(str(e)), flush=True)
        code = e.exit_code
        why = str(e)
    except SystemExit as e:
        if isinstance(e.code, int | None):
            code = (e.code or 0) % 256
        else:
            print(why := str(e.code), file=sys.stderr)
    except BaseException as e:
        announce_variables(e)
        print_program_traceback(e)  # the launcher parses this format, so the program's hook runs without its output
        with contextlib.suppress(BaseException), contextlib.redirect_stderr(io.StringIO()):
            sys.excepthook(type(e), e, e.__traceback__)
        why = f"{type(e).__name__}: {e}"
    if os.getpid() == pid:  # not a fork that the program made
        first_line = redact_output(why).partition("\n")[0][:200]  # a CUDA error's other lines are only hints
        result.why = first_line if code == EXIT_FAILED else ""
        result.code = code
        result.is_final = bool(code)  # last, since the parent trusts the code from here on
        shut_down(code, message["plan"]["config"]["checkpoint"]["stop_grace_s"])
        result.is_final = True
        if "triton" in sys.modules:  # it reports leaks unless the preloaded modules are freed, which takes a second
            gc.unfreeze()
    if not message["plan"]["program"]:  # only a user's program may rely on destructors
        fast_exit(code)
    sys.exit(code)


def preload_modules(modules: Sequence[str]) -> str | None:
    """Import the modules that every rank would otherwise import itself.

    Third-party modules that fail to import are skipped, since another version may not have them. That only costs
    time, and a rank that needs one reports the error itself.

    Returns:
        The module whose import initialized a GPU driver, or None. Later modules aren't imported then.

    Raises:
        ImportError: An outlast module can't be imported.
    """
    with default_env_vars(**start_requests.PRELOAD_DEFAULTS):
        for module in modules:
            try:
                importlib.import_module(module)
            except Exception:
                if module.partition(".")[0] == "outlast":
                    raise
            if is_gpu_driver_initialized():
                return module
    return None


def main(args: list[str]) -> int:
    """Run the fork server: preload modules, tell the launcher that it is ready, and serve fork requests."""
    sock = socket.socket(fileno=int(args[0]))
    sock.set_inheritable(False)
    die_with_parent(int(args[1]))
    started = time.perf_counter()
    modules = [*filter(None, args[2].split(","))]
    environment = dict(os.environ)
    gc.disable()  # the imports create many objects and little garbage
    try:
        with start_requests.script_variables():
            unsafe = preload_modules(modules)
    except ImportError as e:
        print(f"cannot import the training modules: {e}; install outlast with its dependencies", flush=True)
        return EXIT_REFUSED
    if unsafe:
        logger.warning(
            f"importing {unsafe} initializes the GPU driver, which forked ranks then can't use: "
            "each rank imports that module after the fork, so restarts take longer"
        )
        sock.set_inheritable(True)
        safe = ",".join(modules[: modules.index(unsafe)])
        os.execve(sys.executable, module_command("outlast.launch.replicas.forkserver", *args[:2], safe), environment)
    gc.collect()
    gc.freeze()  # keeps a rank's garbage collector from touching, and thereby copying, pages shared with this process
    gc.enable()
    with contextlib.suppress(ConnectionError):
        ipc.send(sock, {"is": "ready", "seconds": round(time.perf_counter() - started, 3)})
        ForkServer(sock).serve()
    return 0


if __name__ == "__main__":
    fast_exit(main(sys.argv[1:]))
