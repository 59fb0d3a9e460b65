"""Calls functions that import the user's code in a short-lived subprocess.

That code imports torch, which the launcher must not: it has to start instantly and supervise processes for days.

    python -P -m outlast.launch.helpers.inspector SOCKET_FD PARENT_PID
"""

import os
import pkgutil
import socket
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from outlast.errors import EXIT_FAILED, ConfigError, UnavailableError
from outlast.launch.helpers import ipc
from outlast.utils.processes.helper_process import start_helper
from outlast.utils.processes.parent_death import die_with_parent


class Inspector:
    """The launcher's handle on the subprocess, which starts with the first call."""

    def __init__(self) -> None:
        self._sock: socket.socket | None = None
        self._child: subprocess.Popen[bytes] | None = None

    def call(self, function: Callable[[Any], Any], argument: Any, subject: str) -> Any:
        """Return the result of a module-level function in the subprocess. Its argument and result must be JSON.

        Raises:
            ConfigError: The function raised one, or the subprocess died. `subject` then names the user's code.
        """
        if self._sock is None:
            self._sock, child_end = ipc.pair()
            with child_end:  # what the user's code prints on import goes to stderr
                fd = child_end.fileno()
                self._child = start_helper(
                    __name__, fd, os.getpid(), stdout=sys.__stderr__, pass_fds=[fd], start_new_session=False
                )
        try:
            ipc.send(self._sock, {"function": f"{function.__module__}:{function.__name__}", "argument": argument})
            response, _ = ipc.receive(self._sock)
        except OSError:
            response = None
        if response is None:
            assert self._child is not None
            raise ConfigError(f"{subject}: the process exited with code {self._child.wait()} while importing it")
        if "error" in response:
            raise (UnavailableError if response["code"] == EXIT_FAILED else ConfigError)(response["error"])
        return response["result"]

    def close(self) -> None:
        """Kill the subprocess, if it was started."""
        if self._sock is not None and self._child is not None:
            self._sock.close()
            self._child.kill()
            self._child.wait()
            self._sock = None


def _serve(fd: int, parent: int) -> None:
    die_with_parent(parent)  # importing the user's module may take a long time
    with socket.socket(fileno=fd) as sock:
        sock.set_inheritable(False)
        while (request := ipc.receive(sock)[0]) is not None:
            try:
                response = {"result": pkgutil.resolve_name(request["function"])(request["argument"])}
            except ConfigError as e:
                response = {"error": str(e), "code": e.exit_code}
            ipc.send(sock, response)


if __name__ == "__main__":
    _serve(*map(int, sys.argv[1:3]))
    sys.stdout.flush()
    os._exit(0)  # don't wait for threads that the user's modules started
