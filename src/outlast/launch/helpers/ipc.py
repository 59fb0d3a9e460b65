"""Small JSON messages, with attached file descriptors, between processes on one host.

SOCK_SEQPACKET preserves message boundaries and keeps descriptors with their message, so no framing is needed.
Nothing is pickled.
"""

import contextlib
import json
import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

MAX_BYTES = 1 << 16


def pair() -> tuple[socket.socket, socket.socket]:
    """Return a pair of connected sockets."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def send(sock: socket.socket, message: dict[str, Any], fds: Sequence[int] = ()) -> None:
    """Send one JSON message over a Unix socket. The receiver gets duplicates of the file descriptors `fds`.

    Raises:
        OSError: The peer has disconnected.
    """
    data = json.dumps(message).encode()
    assert len(data) <= MAX_BYTES, f"a message of {len(data)} bytes"
    socket.send_fds(sock, [data], list(fds))


def receive(sock: socket.socket) -> tuple[dict[str, Any] | None, list[int]]:
    """Return a socket's next JSON message and attached file descriptors. The message is None after a disconnect.

    Raises:
        BlockingIOError: The socket is non-blocking and no message is waiting.
        ValueError: The message is not a JSON object.
    """
    try:
        data, fds, _, _ = socket.recv_fds(sock, MAX_BYTES, 4, socket.MSG_CMSG_CLOEXEC)
    except ConnectionError:
        return None, []
    if not data:
        return None, []
    message = json.loads(data)
    if not isinstance(message, dict):
        raise ValueError("a message must be a JSON object")
    return message, fds


def listen(path: Path) -> socket.socket:
    """Return a listening Unix socket that only this user can connect to.

    Raises:
        OSError: The file system doesn't support sockets.
    """
    path.unlink(missing_ok=True)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    mask = os.umask(0o177)
    try:
        with _short_path(path) as address:
            sock.bind(address)
        sock.listen(8)
    except OSError:
        sock.close()
        raise
    finally:
        os.umask(mask)
    sock.setblocking(False)
    return sock


def connect(path: Path, timeout_s: float) -> socket.socket:
    """Connect to a listening Unix socket.

    Raises:
        OSError: No process is listening at `path`.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    sock.settimeout(timeout_s)
    try:
        with _short_path(path) as address:
            sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock


@contextlib.contextmanager
def _short_path(path: Path) -> Iterator[str]:
    """Yield a short alias of `path`, because a socket address is limited to 108 bytes."""
    dir_fd = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{dir_fd}/{path.name}"
    finally:
        os.close(dir_fd)
