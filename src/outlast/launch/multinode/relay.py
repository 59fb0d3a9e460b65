"""A TCP relay from a fixed local port to a lighthouse that may move between hosts.

Groups keep the address that they were given, and a move looks like a restart to them. The relay also authenticates and
encrypts their connections, for the lighthouse's `Gateway`.
"""

import asyncio
import contextlib
import select
import socket
import threading

from outlast.core.network.connections import shut_down
from outlast.core.network.forwarding import forward
from outlast.core.replication.lighthouse.gateway_client import GatewayClient, has_small_segments
from outlast.utils.background import DaemonThreadPool
from outlast.utils.host.sockets import LOOPBACK
from outlast.utils.messages.log import logger

CONNECT_TIMEOUT_S = 2.0
"""Maximum wait for the lighthouse to accept a connection."""
HOLD_S = 60.0
"""How long a group's connection waits for a lighthouse."""
RETRY_INTERVAL_S = 0.05


class Relay:
    """Forwards TCP connections from a fixed local port to the current lighthouse, in a daemon thread.

    Args:
        port: The loopback port to listen on, or 0 for any.

    Attributes:
        url: The lighthouse's URL for the processes of this host.
    """

    def __init__(self, port: int) -> None:
        self._listener = socket.create_server((LOOPBACK, port))
        self._listener.setblocking(False)
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # its connections inherit this
        self.url = f"http://{LOOPBACK}:{self._listener.getsockname()[1]}"
        self._target: GatewayClient | None = None
        self._upstreams = set[socket.socket]()
        self._tasks = set[asyncio.Task[None]]()
        self._threads = DaemonThreadPool("relay")
        self._loop = asyncio.new_event_loop()
        # When s3fs collects a client, it closes it in whichever loop is running, and that fails harmlessly.
        self._loop.set_exception_handler(lambda _, context: logger.debug(context["message"]))
        threading.Thread(target=self._run, name="relay", daemon=True).start()

    def redirect(self, target: GatewayClient) -> None:
        """Forward to this lighthouse from now on, closing existing connections if the target has changed."""
        self._loop.call_soon_threadsafe(self._redirect, target)

    def _redirect(self, target: GatewayClient) -> None:
        if target != self._target:
            self._target = target
            for upstream in self._upstreams:
                shut_down(upstream)

    def close_large_segments(self) -> None:
        """Close the connections that use large packets. They would be stuck for long, and their callers reconnect."""
        self._loop.call_soon_threadsafe(self._close_large_segments)

    def _close_large_segments(self) -> None:
        for upstream in self._upstreams:
            if not has_small_segments(upstream):
                shut_down(upstream)

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_until_complete(self._accept())

    async def _accept(self) -> None:
        while True:
            try:
                sock, _ = await self._loop.sock_accept(self._listener)
            except OSError:  # possibly out of descriptors, which a busy loop wouldn't help
                await asyncio.sleep(RETRY_INTERVAL_S)
                continue
            task = self._loop.create_task(self._forward(sock))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _forward(self, sock: socket.socket) -> None:
        """Forward one connection in both directions until either end closes it."""
        with sock:
            if upstream := await self._connect(sock):  # otherwise the client retries
                with upstream:
                    self._upstreams.add(upstream)
                    await forward(sock, upstream)
                    self._upstreams.remove(upstream)

    async def _connect(self, caller: socket.socket) -> socket.socket | None:
        """Connect to the lighthouse, waiting while it moves. Return None after `HOLD_S`, or if the caller has left.

        A starting group would take a connection that is accepted and closed for a server that is no lighthouse.
        During an outage, gRPC abandons connections all the time. If those were kept, their handshakes would hold up
        the one that counts once the lighthouse is back.
        """
        deadline = self._loop.time() + HOLD_S
        closing = select.poll()
        closing.register(caller, select.POLLRDHUP)
        while self._loop.time() < deadline and not closing.poll(0):
            if target := self._target:
                with contextlib.suppress(OSError):
                    upstream = await asyncio.wrap_future(self._threads.submit(target.open_calls, CONNECT_TIMEOUT_S))
                    if target == self._target:
                        return upstream
                    upstream.close()
            await asyncio.sleep(RETRY_INTERVAL_S)
        return None
