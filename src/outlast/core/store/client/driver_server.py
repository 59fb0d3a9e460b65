"""The helper process that runs a store's driver for a process with a user's code. See `driver_client.py`.

python -m outlast.core.store.client.driver_server SOCKET_FD
"""

import os
import socket
import sys
import threading
from concurrent.futures import CancelledError, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.core.store.client.driver_client import Request, receive, send
from outlast.core.store.client.driver_isolation import allowing_drivers
from outlast.core.store.client.remote_fs import RemoteFS, without_driver_types
from outlast.utils.background import POLL_INTERVAL_S, DaemonThreadPool

_threads = DaemonThreadPool("store")


class _Call:
    """One request, and the connection to the thread that waits for it."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        self._is_cancelled = False

    def serve(self) -> None:
        """Perform the request, and send its result or its error."""
        with self._connection, suppress(ConnectionError):
            future = _threads.submit(self._perform, receive(self._connection))
            while not wait([future], POLL_INTERVAL_S).done:
                self._is_cancelled = self._ask("waiting", None)
            error = future.exception()
            with self._lock:
                send(self._connection, ("error", without_driver_types(error)) if error else ("result", future.result()))
        self._is_cancelled = True  # in case the caller has left

    def _perform(self, request: Request) -> Any:
        self._is_cancelled = request.is_cancelled
        request.settings.adopt()
        remote = RemoteFS(request.address, lambda: self._is_cancelled)
        callbacks = {"on_done": self._report_file} if request.has_on_done else {}
        return getattr(remote, request.method)(*request.args, **request.kwargs, **callbacks)

    def _report_file(self, name: str) -> None:
        if not self._ask("done", name):
            raise CancelledError

    def _ask(self, kind: str, value: str | None) -> bool:
        with self._lock:
            send(self._connection, (kind, value))
            return receive(self._connection)


def main(args: list[str]) -> None:
    """Serve requests until the process that has started this one ends."""
    control = socket.socket(fileno=int(args[0]))
    control.set_inheritable(False)
    with suppress(OSError):  # lets ps and top tell it from the ranks
        Path("/proc/self/comm").write_text("outlast store")
    with allowing_drivers():
        while descriptors := socket.recv_fds(control, 1, 1)[1]:
            _threads.submit(_Call(socket.socket(fileno=descriptors[0])).serve)
        os._exit(0)  # at once, because a dead rank must write nothing more to the store


if __name__ == "__main__":
    main(sys.argv[1:])
