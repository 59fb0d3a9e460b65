"""`python fork_server.py LISTENER_FD MODULE…`: the process behind a `forked.ForkServer`. It exits with the session.

Each connection is one job. The client sends the arguments of `forked.run_child` as a line of JSON. The server replies
with the child's pid, and later with its exit code. If the client exits first, the child is killed.
"""

import contextlib
import gc
import importlib
import json
import os
import select
import signal
import socket
import sys
from collections.abc import Sequence
from typing import Any

import forked
from shared_session import session_pid

from outlast.errors import ConfigError
from outlast.utils.processes.process_state import state

BUSY_POLL_S, IDLE_POLL_S = 0.02, 0.5
REQUEST_TIMEOUT_S = 60.0


def preload(modules: Sequence[str]) -> None:
    """Import those of the modules that are installed."""
    gc.disable()  # the imports create many objects and little garbage
    for name in modules:
        with contextlib.suppress(ImportError, ConfigError):  # the built-in trainer raises the latter without grain
            importlib.import_module(name)
    gc.freeze()
    gc.enable()


def reply(client: socket.socket, number: int) -> None:
    with contextlib.suppress(OSError):  # the client has exited
        client.sendall(forked.REPLY.pack(number))


def read_job(client: socket.socket) -> list[Any] | None:
    """Return a client's job, or None if it has exited without sending one."""
    client.settimeout(REQUEST_TIMEOUT_S)
    with contextlib.suppress(OSError, ValueError), client.makefile() as lines:
        return json.loads(lines.readline())
    return None


def serve(listener: socket.socket) -> list[Any]:
    """Fork a child for each job. Only the children return, each with its job."""
    children: dict[socket.socket, int] = {}
    while state(session_pid()) not in ("", "X", "Z"):
        readable, _, _ = select.select([listener, *children], [], [], BUSY_POLL_S if children else IDLE_POLL_S)
        for client, pid in [*children.items()]:
            if client in readable:
                os.kill(pid, signal.SIGKILL)
            exited, status = os.waitpid(pid, os.WNOHANG)
            if exited:
                reply(client, os.waitstatus_to_exitcode(status))
                client.close()
                del children[client]
        if listener in readable and (job := read_job(client := listener.accept()[0])):
            if not (pid := os.fork()):
                for inherited in (listener, client, *children):
                    inherited.close()
                return job
            children[client] = pid
            reply(client, pid)
    os._exit(0)


if __name__ == "__main__":
    preload(sys.argv[2:])
    forked.run_child(*serve(socket.socket(fileno=int(sys.argv[1]))))
