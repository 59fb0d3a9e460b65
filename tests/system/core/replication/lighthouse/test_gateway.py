"""The launcher's lighthouse, as grpcio's client sees it through a relay, and its probes of a rank's port."""

import asyncio
import os
import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest
from threaded_lighthouse import ThreadedLighthouse

from outlast.config import host_and_port
from outlast.core.network import connections
from outlast.core.network.addresses import Address, Endpoint
from outlast.core.network.connections import Dialer, Greeting, UnreachableError, shut_down
from outlast.core.network.forwarding import forward
from outlast.core.network.keys import JobKey
from outlast.core.network.listener import Listener
from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.client import LighthouseClient
from outlast.core.replication.lighthouse.gateway_client import GatewayClient
from outlast.core.replication.lighthouse.port_probe import find_probe
from outlast.launch.multinode.relay import Relay
from outlast.utils.host.sockets import LOOPBACK, listen

TOKEN = "secret"
TIMEOUT_S = 30.0


@pytest.fixture
def gateway(monkeypatch: pytest.MonkeyPatch) -> Iterator[GatewayClient]:
    monkeypatch.setattr(connections, "is_local", lambda _: False)  # so that loopback is encrypted
    with ThreadedLighthouse(TOKEN, "run") as lighthouse:
        yield GatewayClient(lighthouse.address, Dialer(JobKey.from_token(TOKEN)), LOOPBACK)


def test_large_calls_pass_the_relay_beside_idle_and_malformed_connections(gateway: GatewayClient) -> None:
    relay = Relay(port=0)
    relay.redirect(gateway)
    member = messages.QuorumMember(replica_id="g0:0", data=os.urandom(1 << 20).hex())
    with ExitStack() as cleanup, closing(LighthouseClient(relay.url, TOKEN)) as client:
        for text in (b"", b"\x16\x03", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n") * 30:
            cleanup.enter_context(socket.create_connection(gateway.address.endpoint.private)).sendall(text)
        assert [each.data for each in client.quorum(member, TIMEOUT_S).participants] == [member.data]


def test_the_relay_forgets_a_connection_that_was_given_up_during_an_outage() -> None:
    relay = Relay(port=0)
    with socket.create_connection(host_and_port(relay.url), TIMEOUT_S) as caller:
        caller.shutdown(socket.SHUT_WR)
        assert caller.recv(1) == b""


def test_another_token_and_another_run_are_rejected(gateway: GatewayClient) -> None:
    with pytest.raises(UnreachableError, match="another OUTLAST_TOKEN"):
        replace(gateway, dialer=Dialer(JobKey.generate())).open_calls(TIMEOUT_S)
    with pytest.raises(UnreachableError, match="listens there instead"):
        replace(gateway, address=replace(gateway.address, run_id="earlier")).open_calls(TIMEOUT_S)
    gateway.check(TIMEOUT_S)


def test_a_health_check_tells_its_source_and_how_many_launchers_pass_it(gateway: GatewayClient) -> None:
    checks = [gateway.check(TIMEOUT_S, launcher) for launcher in ("a", "b", "a", "")]
    assert [(each.source, each.num_launchers) for each in checks] == [(LOOPBACK, count) for count in (1, 2, 2, 2)]


def test_the_lighthouse_calls_back_by_name(gateway: GatewayClient) -> None:
    sock = listen(LOOPBACK)
    endpoint = Endpoint(sock.getsockname())
    with closing(Listener(sock, "mine", gateway.dialer.key)):
        assert gateway.reaches(endpoint, "mine") and not gateway.reaches(endpoint, "another")


def test_a_connection_that_outlives_the_lighthouse_is_dropped_quietly(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    has_greeted, has_stopped = threading.Event(), threading.Event()
    send = Greeting.send

    def answer_after_the_stop(greeting: Greeting, sock: ssl.SSLSocket) -> None:
        if sock.server_side:
            has_greeted.set()
            has_stopped.wait(TIMEOUT_S)
        send(greeting, sock)

    monkeypatch.setattr(Greeting, "send", answer_after_the_stop)
    with ThreadPoolExecutor() as threads:
        with ThreadedLighthouse(TOKEN, "run") as lighthouse:
            client = GatewayClient(lighthouse.address, Dialer(JobKey.from_token(TOKEN)), LOOPBACK)
            connecting = threads.submit(client.open_calls, TIMEOUT_S)
            assert has_greeted.wait(TIMEOUT_S)
        has_stopped.set()
        with connecting.result() as sock:
            assert sock.recv(1) == b""  # the listener logs a failure before it closes the connection
    assert not capsys.readouterr().err


def run_proxy(front: socket.socket, target: Address) -> None:
    """Accept every connection, and close it if nothing listens behind, as Docker's proxy does."""
    with suppress(OSError):
        while True:
            with front.accept()[0] as caller, suppress(OSError), socket.create_connection(target) as behind:
                asyncio.run(forward(caller, behind))


def test_a_probe_behind_a_proxy_sees_that_a_process_is_gone_or_replaced() -> None:
    key = JobKey.generate()
    sock = listen(LOOPBACK)
    with listen(LOOPBACK) as front:
        endpoint = Endpoint(sock.getsockname(), front.getsockname())
        threading.Thread(target=run_proxy, args=(front, endpoint.private), daemon=True).start()
        with closing(Listener(sock, "g0:old", key)):
            probe = asyncio.run(find_probe(str(endpoint), "g0:old", "", Dialer(key)))
            assert probe and probe.address == endpoint.public and not asyncio.run(probe.has_closed())
        assert asyncio.run(probe.has_closed())
        with closing(Listener(listen(LOOPBACK, [endpoint.private[1]]), "g0:new", key)):
            assert asyncio.run(probe.has_closed())
        shut_down(front)
