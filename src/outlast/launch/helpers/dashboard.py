"""The dashboard's listening socket. The launcher starts the dashboard process only at the first connection."""

import contextlib
import errno
import os
import secrets
import socket
import subprocess
import time
from urllib.parse import urlsplit

from outlast.config import host_port
from outlast.errors import ConfigError
from outlast.launch.command_line.launch_config import DEFAULT_ADDRESS
from outlast.launch.event_loop import EventLoop
from outlast.launch.replicas.restart_policy import MAX_FAILURES
from outlast.utils.host.sockets import family_of, is_loopback
from outlast.utils.processes.helper_process import start_helper
from outlast.utils.processes.process_handle import ProcessHandle

TOKEN_ENV = "OUTLAST_PAGE_TOKEN"
"""Environment variable that passes the access token to the dashboard process."""
MIN_UPTIME_S = 5.0
"""A dashboard process that exits within this time of its start is not restarted."""
LAST_UPDATE_S = 5.0
"""For how long the launcher's exit may wait until open pages have got the run's last state."""


def parse_address(at: str) -> tuple[str, int]:
    """Return the host and port of `HOST:PORT`, or of a bare `PORT` on loopback.

    Raises:
        ConfigError: The address has neither form.
    """
    try:
        parts = urlsplit(f"//{at}" if ":" in at else f"//127.0.0.1:{at}")
        if parts.hostname and parts.port is not None and not parts.path:
            return parts.hostname, parts.port
    except ValueError:
        pass
    raise ConfigError(f"invalid dashboard address {at!r}: expected HOST:PORT, like {DEFAULT_ADDRESS}")


def listen_at(at: str) -> tuple[socket.socket, str, str]:
    """Open the dashboard's listening socket, falling back to a free port if the requested one is unavailable.

    Returns:
        The socket, the required access token (empty on loopback), and the URL for a browser.

    Raises:
        OSError: The address doesn't belong to this host.
        ConfigError: The address is malformed.
    """
    host, port = parse_address(at)
    try:
        listener = socket.create_server((host, port), family=family_of(host))
    except OSError as e:
        if e.errno not in (errno.EADDRINUSE, errno.EACCES):
            raise
        listener = socket.create_server((host, 0), family=family_of(host))
    port = listener.getsockname()[1]
    if is_loopback(host):
        return listener, "", f"http://{host_port(host, port)}"
    token = secrets.token_urlsafe(16)
    name = socket.gethostname() if host in ("0.0.0.0", "::") else host
    return listener, token, f"http://{host_port(name, port)}/?token={token}"


class DashboardListener:
    """Holds the dashboard's port and starts its process on the first connection. Training continues if it fails.

    Args:
        loop: The launcher's event loop.
        at: The address to listen at. Empty disables the dashboard.
    """

    def __init__(self, loop: EventLoop, at: str) -> None:
        self._loop = loop
        self._at = at
        self._token = ""
        self._log = loop.run_dir / "logs" / "page.log"
        self._listener: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._handle: ProcessHandle | None = None
        self._started_at = 0.0
        self._failures = 0

    def open(self) -> None:
        """Listen on the dashboard's port and print its URL."""
        if not self._at:
            return
        try:
            self._listener, self._token, address = listen_at(self._at)
        except OSError as e:
            self._loop.log(f"the dashboard is disabled: cannot listen at {self._at}: {e.strerror or e}")
            return
        self._loop.watch(self._listener.fileno(), self._start)
        self._loop.log(f"dashboard: {address}")

    def _start(self) -> None:
        """Start the dashboard process, which accepts the pending connection and all later ones."""
        assert self._listener
        fd = self._listener.fileno()
        self._loop.unwatch(fd)
        self._started_at = time.monotonic()
        args = (os.getpid(), fd, self._loop.run_dir)
        env = os.environ | {TOKEN_ENV: self._token}
        try:
            with self._log.open("ab") as log:
                streams = {"stdin": subprocess.PIPE, "stdout": log, "stderr": log}
                self._process = start_helper(
                    "outlast.tools.dashboard.process", *args, **streams, pass_fds=[fd], env=env
                )
            self._handle = ProcessHandle(self._process.pid)
            self._loop.watch(self._handle.fileno(), self._on_exit)
        except OSError as e:
            self._loop.log(f"cannot start the dashboard: {e.strerror or e}")

    def _on_exit(self) -> None:
        assert self._listener
        self._stop_process()
        self._failures += 1
        if time.monotonic() > self._started_at + MIN_UPTIME_S and self._failures < MAX_FAILURES:
            self._loop.watch(self._listener.fileno(), self._start)
        else:
            what = "exited right after starting" if self._failures < MAX_FAILURES else "keeps failing"
            self._loop.log(f"the dashboard {what}: see {self._log}")
            self._close_listener()

    def _close_listener(self) -> None:
        if self._listener:
            self._loop.unwatch(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def close(self) -> None:
        """Stop listening, and end the dashboard process. Call this after the `end` event."""
        self._close_listener()
        self._stop_process()

    def _stop_process(self) -> None:
        if self._handle:
            self._loop.unwatch(self._handle.fileno())
            self._handle.close()
        if self._process:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.communicate(timeout=LAST_UPDATE_S)  # closes its input
            self._process.kill()
            self._process.wait()
        self._process = self._handle = None
