"""One port on which a process offers several services to the holders of the job's key.

The port may be open to the internet. Until a caller has proven that it has the key, it therefore gets no thread, only
OpenSSL reads what it sends, and it is dropped after a few seconds or when a newer caller needs its place.
"""

import selectors
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from outlast.core.network.connections import PROBE, Greeting, close_in_children, end_encryption, set_options, shut_down
from outlast.core.network.keys import JobKey
from outlast.utils.background import DaemonThreadPool
from outlast.utils.host.sockets import raise_open_file_limit
from outlast.utils.messages.log import logger

HANDSHAKE_S = 10.0
"""The time in which a caller must prove that it has the key."""
MAX_HANDSHAKES = 1024
"""The most connections that may be unauthenticated at once. They also get at most a quarter of the open files."""
_POLL_S = 0.5

Service = Callable[[socket.socket, Mapping[str, Any]], object]
"""Takes ownership of an authenticated connection, given the greeting's arguments. It has its own thread."""


@dataclass(eq=False)
class Handshake:
    """A connection whose caller hasn't proven yet that it has the key.

    Attributes:
        sock: The connection. TLS allocates its buffers only once the caller has sent something.
        source: The caller's address.
        accepted_at: The monotonic time at which it has connected.
    """

    sock: socket.socket
    source: str
    accepted_at: float


def choose_dropped(handshakes: Collection[Handshake]) -> Handshake:
    """Return the connection that makes way for a new one: the oldest of those from the address that has most.

    Behind a proxy all have one address. A peer's handshake is then still safe unless the whole limit of connections
    arrives within its two round trips.
    """
    counts = Counter(handshake.source for handshake in handshakes)
    return min(handshakes, key=lambda handshake: (-counts[handshake.source], handshake.accepted_at))


class Listener:
    """Authenticates the connections to a port in one thread, and hands each to the service that it asks for.

    Args:
        sock: A listening socket, of which this object takes ownership.
        name: The name by which callers tell this listener from another one at the same address.
        key: The key that callers must have.
        encrypts: Whether the data must be encrypted between hosts. If not, a caller may still insist on it.
        services: The services that even the first caller must find.

    Attributes:
        services: The services by name. A caller that asks for any other is told so.
    """

    def __init__(
        self,
        sock: socket.socket,
        name: str,
        key: JobKey,
        encrypts: bool = True,
        services: Mapping[str, Service] | None = None,
    ) -> None:
        self.name = name
        self.services: dict[str, Service] = {PROBE: lambda sock, _: sock.close(), **(services or {})}
        self._sock = close_in_children(sock)
        self._key = key
        self._context = key.server_context()
        self._encrypts = encrypts
        self._max_handshakes = min(MAX_HANDSHAKES, raise_open_file_limit() // 4)
        self._handshakes: dict[int, Handshake] = {}
        """By descriptor, the oldest first."""
        self._selector = selectors.DefaultSelector()
        self._workers = DaemonThreadPool(f"connection to {name}")
        self._closed = threading.Event()

        sock.listen(socket.SOMAXCONN)
        sock.setblocking(False)
        self._selector.register(sock, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name=f"listener of {name}", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Free the port. The connections that services own stay open."""
        self._closed.set()
        shut_down(self._sock)  # which wakes the thread
        self._thread.join(HANDSHAKE_S)

    def _run(self) -> None:
        while not self._closed.is_set():
            for selected, _ in self._selector.select(_POLL_S):
                if selected.fileobj is self._sock:
                    self._accept()
                elif handshake := self._handshakes.get(selected.fd):
                    self._advance(selected.fd, handshake)
            self._drop_older_than(time.monotonic() - HANDSHAKE_S)
        self._drop_older_than(time.monotonic())
        self._selector.close()
        self._sock.close()
        self._workers.shutdown()

    def _accept(self) -> None:
        try:
            sock, (source, *_) = self._sock.accept()
        except OSError:
            self._closed.wait(0.01)  # the process may be out of descriptors, which a busy loop wouldn't help
            return
        close_in_children(sock).setblocking(False)
        if len(self._handshakes) >= self._max_handshakes:
            self._remove(choose_dropped(self._handshakes.values()).sock.fileno()).close()
        try:
            self._selector.register(sock.fileno(), selectors.EVENT_READ)
        except OSError:  # the kernel is out of memory or of watches
            sock.close()
        else:
            self._handshakes[sock.fileno()] = Handshake(sock, source, time.monotonic())

    def _advance(self, fd: int, handshake: Handshake) -> None:
        """Continue a TLS handshake as far as that is possible without waiting."""
        try:
            if not isinstance(sock := handshake.sock, ssl.SSLSocket):
                set_options(sock)
                sock = self._context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                handshake.sock = close_in_children(sock)
            sock.do_handshake()
            self._key.check_peer(sock)
        except ssl.SSLWantReadError:
            self._selector.modify(fd, selectors.EVENT_READ)
        except ssl.SSLWantWriteError:
            self._selector.modify(fd, selectors.EVENT_WRITE)
        except OSError:  # not logged, because anybody could fill the log
            self._remove(fd).close()
        else:
            with suppress(RuntimeError):  # no thread can be started now, so the connection is dropped
                self._workers.submit(self._serve, self._remove(fd))

    def _drop_older_than(self, accepted_at: float) -> None:
        while self._handshakes:
            fd, oldest = next(iter(self._handshakes.items()))
            if oldest.accepted_at > accepted_at:
                return
            self._remove(fd).close()

    def _remove(self, fd: int) -> socket.socket:
        self._selector.unregister(fd)
        return self._handshakes.pop(fd).sock

    def _serve(self, authenticated: ssl.SSLSocket) -> None:
        """Answer a caller's greeting, and run its service."""
        sock = authenticated
        try:
            sock.settimeout(HANDSHAKE_S)
            greeting = Greeting.receive(sock)
            service = self.services.get(greeting.service) if greeting.listener == self.name else None
            encrypts = (self._encrypts or greeting.encrypts) and not greeting.is_local
            Greeting(self.name, greeting.service if service else "", encrypts).send(sock)
            if service:
                sock = sock if encrypts else end_encryption(authenticated)
                service(sock, greeting.arguments)
                return
        except OSError:
            pass  # the caller has left, or reports the failure itself
        except Exception:
            logger.exception(f"{self.name} failed to serve a connection")
        sock.close()
