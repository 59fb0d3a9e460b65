"""A lighthouse in a thread of the test, which can be frozen while its port still accepts connections."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from outlast.core.network.addresses import Endpoint
from outlast.core.network.keys import JobKey
from outlast.core.replication.lighthouse.gateway import Gateway
from outlast.core.replication.lighthouse.gateway_client import GatewayAddress
from outlast.core.replication.lighthouse.quorum import QuorumRules
from outlast.core.replication.lighthouse.server import LighthouseServer, ServerSettings
from outlast.launch.helpers.lighthouse import free_port


class ThreadedLighthouse:
    """Context manager for a pool's lighthouse, whose gateway is on a free loopback port, `port`."""

    def __init__(self, token: str, run_id: str = "") -> None:
        self.port = free_port()
        self.endpoint = Endpoint(("127.0.0.1", self.port))
        self.address = GatewayAddress(self.endpoint, run_id)
        self._gateway = Gateway(self.address, JobKey.from_token(token))

    def __enter__(self) -> Self:
        self._loop = asyncio.new_event_loop()
        self._server = LighthouseServer(
            ServerSettings((), QuorumRules(heartbeat_s=0.5), gateway=self._gateway), None, print
        )
        self._loop.run_until_complete(self._server.start())
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        return self

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Context manager in which the lighthouse does nothing."""
        is_frozen, is_woken = threading.Event(), threading.Event()
        self._loop.call_soon_threadsafe(lambda: is_frozen.set() or is_woken.wait())
        is_frozen.wait()
        try:
            yield
        finally:
            is_woken.set()

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._server.stop(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
