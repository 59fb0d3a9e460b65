"""Calls the methods of `RemoteFS` in a helper process. See `driver_isolation.py` for the reason.

A process starts its helper (`driver_server.py`) at its first request, and again if the helper has died. The helper
exits when the socket between them closes, and so however that process ends. Files are passed by their paths.

Each call has a connection of its own, on which a `Request` is followed by these messages from the helper:

    ("waiting", None)     the call is still running; the reply says whether it is cancelled
    ("done", NAME)        a file is complete; the reply says whether `on_done` has accepted it
    ("result", VALUE)     the call has returned
    ("error", ERROR)      the call has failed

Only these two processes have the sockets, so the messages are pickled. A store's contents are plain bytes in them.
"""

import os
import pickle
import socket
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from outlast.core.store.client.driver_settings import DriverSettings
from outlast.utils.processes.helper_process import start_helper

_SERVER = "outlast.core.store.client.driver_server"
_EXIT_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class Request:
    """A call of one of the methods of `RemoteFS`."""

    address: str
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    has_on_done: bool
    is_cancelled: bool
    settings: DriverSettings


def send(connection: socket.socket, message: object) -> None:
    """Send a message on the connection of a call."""
    with connection.makefile("wb") as stream:
        pickle.dump(message, stream)


def receive(connection: socket.socket) -> Any:
    """Return the next message. The two sides take turns, so no later one can be left in the buffer.

    Raises:
        ConnectionError: The other process has ended.
    """
    with connection.makefile("rb") as stream:
        try:
            return pickle.load(stream)  # noqa: S301
        except (EOFError, pickle.UnpicklingError):
            raise ConnectionResetError from None


class DriverHelper:
    """This process's helper. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None
        """The socket through which the helper receives the connection of each call."""
        os.register_at_fork(after_in_child=self._leave_to_parent)

    def call(self, request: Request, poll: Callable[[], bool], on_done: Callable[[str], object]) -> Any:
        """Return the result of a request, or raise its error.

        Args:
            request: The request.
            poll: Called several times per second while the helper works. Returns whether to cancel a transfer.
            on_done: See `RemoteFS.put_files`.

        Raises:
            ConnectionError: The helper has died. The next call starts another.
        """
        failure = None
        try:
            with self._connect(request.settings) as connection:
                send(connection, request)
                kind, value = receive(connection)
                while kind in ("waiting", "done"):
                    if kind == "done":
                        try:
                            on_done(value)
                        except Exception as error:  # raised below, when the helper no longer writes to any file
                            failure = error
                    send(connection, poll() if kind == "waiting" else failure is None)
                    kind, value = receive(connection)
        except ConnectionError:
            raise ConnectionError("the helper process that runs the store's driver has ended") from None
        if kind == "error":
            raise failure or value
        return value

    def kill(self) -> None:
        """End a helper that no longer answers. The calls that wait for it fail."""
        if process := self._process:
            process.kill()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_EXIT_TIMEOUT_S)  # so that the next call starts another

    def _connect(self, settings: DriverSettings) -> socket.socket:
        connection, far_end = _socket_pair()
        with far_end:
            socket.send_fds(self._start_if_needed(settings), [b"\0"], [far_end.fileno()])
        return connection

    def _start_if_needed(self, settings: DriverSettings) -> socket.socket:
        with self._lock:
            if self._control and self._process and self._process.poll() is None:
                return self._control
            if self._control:
                self._control.close()
            self._control, far_end = _socket_pair()
            # A script may have extended the path to find outlast.
            environment = settings.environment | {"PYTHONPATH": os.pathsep.join(settings.import_path)}
            with far_end:
                self._process = start_helper(
                    _SERVER,
                    far_end.fileno(),
                    pass_fds=[far_end.fileno()],
                    stdout=subprocess.DEVNULL,
                    env=environment,
                    start_new_session=False,  # whatever pauses or kills the process group must halt its uploads too
                )
            return self._control

    def _leave_to_parent(self) -> None:
        """Close a forked child's copy of the socket, with which a DataLoader's worker would keep the helper alive."""
        self._lock = threading.Lock()  # another thread may have held it
        if self._control:
            self._control.close()
            self._control = None


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    pair = socket.socketpair()
    for end in pair:
        end.settimeout(None)  # whatever default the script has set. `RemoteFS` limits the wait
    return pair


helper = DriverHelper()
