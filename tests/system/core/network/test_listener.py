"""A listener admits only holders of the key, encrypts between hosts, and isn't hindered by anybody else."""

import json
import os
import random
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from listeners import KEY, open_network, peer_at
from runs import eventually

from outlast.core.network import connections, keys, listener
from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import MAX_GREETING_BYTES, Dialer, Greeting, UnreachableError, receive_exactly
from outlast.core.network.keys import SERVER_NAME, JobKey
from outlast.core.network.listener import Listener
from outlast.core.network.tcp_info import has_ended
from outlast.utils.host.sockets import listen
from outlast.utils.processes.forking import fork

WAIT_S = 60.0


def echo(connection: socket.socket, arguments: dict) -> None:
    with connection:
        while data := connection.recv(4096):
            connection.sendall(data)


@contextmanager
def listening(name: str = "a", key: JobKey = KEY, encrypts: bool = True) -> Iterator[tuple[str, int]]:
    sock = listen("127.0.0.1")
    with closing(Listener(sock, name, key, encrypts)) as server:
        server.services["echo"] = echo
        yield sock.getsockname()


def call(address: tuple[str, int], key: JobKey = KEY, encrypts: bool = True) -> socket.socket:
    return Dialer(key, encrypts=encrypts).connect(Endpoint(address), "a", "echo", WAIT_S)


def echoes(connection: socket.socket) -> bool:
    with connection:
        connection.sendall(b"hello")
        return receive_exactly(connection, 5) == b"hello"


def read_to_end(connection: socket.socket) -> bytes:
    data = b""
    with connection, suppress(ConnectionError, ssl.SSLError):
        while part := connection.recv(4096):
            data += part
    return data


def with_tls(address: tuple[str, int], context: ssl.SSLContext) -> ssl.SSLSocket:
    return context.wrap_socket(socket.create_connection(address, WAIT_S), server_hostname=SERVER_NAME)


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        KEY.client_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=SERVER_NAME).do_handshake()
    return outgoing.read()


def test_hosts_that_derive_their_certificates_separately_accept_each_other() -> None:
    with listening(key=JobKey.from_token("a token")) as address:
        keys._issue.cache_clear()
        assert echoes(call(address, JobKey.from_token("a token")))
        with pytest.raises(UnreachableError, match="another OUTLAST_TOKEN"):
            call(address, JobKey.from_token("another token"))


@pytest.mark.parametrize("encrypts", [True, False])
@pytest.mark.parametrize("has_certificate", [True, False])
def test_a_caller_without_the_key_gets_no_answer(has_certificate: bool, encrypts: bool) -> None:
    context = JobKey(b"other").client_context() if has_certificate else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with listening(encrypts=encrypts) as address:
        connection = with_tls(address, context)
        with suppress(OSError):
            Greeting("a", "echo", True).send(connection)
        assert read_to_end(connection) == b""


def test_both_ends_reject_another_key_even_if_their_contexts_trust_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stranger's own check is disabled, so each connection can fail only at the end that has the job's key."""
    stranger, own = JobKey.generate(), JobKey.generate()
    check_peer, create_context = JobKey.check_peer, JobKey._context

    def trust_the_other(key: JobKey, protocol: int) -> ssl.SSLContext:
        with monkeypatch.context() as patch:
            patch.setattr(JobKey, "authority_pem", (own if key == stranger else stranger).authority_pem)
            return create_context(key, protocol)

    monkeypatch.setattr(JobKey, "_context", trust_the_other)
    monkeypatch.setattr(JobKey, "check_peer", lambda key, sock: key == stranger or check_peer(key, sock))
    with listening(key=own) as address, pytest.raises(UnreachableError):
        call(address, stranger)
    with listening(key=stranger) as address, pytest.raises(UnreachableError, match="another OUTLAST_TOKEN"):
        call(address, own)


def test_truststore_does_not_change_the_contexts() -> None:
    truststore, key = pytest.importorskip("truststore"), JobKey.generate()
    standard = ssl.SSLContext
    truststore.inject_into_ssl()
    try:
        assert type(key.server_context()) is type(key.client_context()) is standard
        with listening(key=key) as address:
            assert echoes(call(address, key))
    finally:
        truststore.extract_from_ssl()


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize(("caller", "callee"), [(True, True), (True, False), (False, True), (False, False)])
def test_data_between_hosts_is_encrypted_unless_both_decline(
    caller: bool, callee: bool, is_local: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_local:
        monkeypatch.setattr(connections, "is_local", lambda sock: False)
    with listening(encrypts=callee) as address:
        connection = call(address, encrypts=caller)
        version = connection.version() if isinstance(connection, ssl.SSLSocket) else None
        assert version == ("TLSv1.3" if (caller or callee) and not is_local else None)
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) and echoes(connection)


def test_a_private_address_that_leads_to_another_listener_is_passed_over() -> None:
    """Containers behind one public address often have the same private one."""
    with listening("b") as other, listening("a") as wanted:
        assert echoes(Dialer(KEY, "127.0.0.1").connect(Endpoint(other, wanted), "a", "echo", WAIT_S))
        with pytest.raises(UnreachableError, match="b listens there instead of a") as raised:
            call(other)
        assert raised.value.is_absent


def test_a_private_address_is_tried_again_if_the_nat_does_not_loop_back(monkeypatch: pytest.MonkeyPatch) -> None:
    connect_tcp, tried = connections._connect_tcp, []

    def lose_first_packet(address: tuple[str, int], timeout_s: float) -> socket.socket:
        tried.append(address)
        if len(tried) == 1:
            raise UnreachableError(address, "timed out", is_absent=False)
        return connect_tcp(address, timeout_s)

    monkeypatch.setattr(connections, "_connect_tcp", lose_first_packet)
    with listening() as private, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        public = closed.getsockname()
        assert echoes(Dialer(KEY, "127.0.0.1").connect(Endpoint(private, public), "a", "echo", WAIT_S))
    assert tried == [private, public, private]


def test_a_port_that_leads_to_another_rank_of_the_group_is_named() -> None:
    with closing(open_network("g0:a", rank=1)) as network:
        network.offer("echo", echo)
        with pytest.raises(UnreachableError, match="another rank or process of g0:a listens there"):
            peer_at(network.endpoint.private[1], "g0:a").connect("echo", WAIT_S)


def test_a_paused_listener_is_not_taken_for_an_absent_one() -> None:
    with listen("127.0.0.1") as paused, pytest.raises(TimeoutError, match="doesn't answer"):
        Dialer(KEY).connect(Endpoint(paused.getsockname()), "a", "echo", 0.2)


def test_idle_and_slow_callers_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_S", 0.2)
    with listening() as address, socket.create_connection(address) as idle, socket.create_connection(address) as slow:
        slow.sendall(b"\x16\x03\x01\x3f\xff")  # the header of a long TLS record

        def are_dropped() -> bool:
            with suppress(ConnectionError):
                slow.sendall(b"\x01")
            return has_ended(idle) and has_ended(slow)

        eventually(are_dropped, "both are dropped")


def test_unauthenticated_callers_make_way_for_a_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "MAX_HANDSHAKES", 8)
    monkeypatch.setattr(listener, "HANDSHAKE_S", 3600.0)
    with listening() as address, ExitStack() as stack:
        established = call(address)
        slow_peer = socket.create_connection(address, WAIT_S, source_address=("127.0.0.2", 0))
        crowd = [stack.enter_context(socket.create_connection(address)) for _ in range(50)]
        eventually(lambda: sum(not has_ended(each) for each in crowd) == 7, "the oldest are dropped")
        assert echoes(established) and echoes(call(address))
        with KEY.client_context().wrap_socket(slow_peer, server_hostname=SERVER_NAME) as connection:
            Greeting("a", "echo", True).send(connection)
            assert Greeting.receive(connection).listener == "a"


def test_mutated_handshakes_leave_the_listener_working() -> None:
    rng, hello = random.Random(0), client_hello()
    with listening() as address:
        for _ in range(200):
            data = bytearray(hello[: rng.randrange(1, 2 * len(hello))] + rng.randbytes(rng.choice([0, 9, 70_000])))
            for _ in range(rng.randrange(4)):
                data[rng.randrange(min(len(data), len(hello)))] = rng.randrange(256)
            with socket.create_connection(address, WAIT_S) as connection, suppress(ConnectionError):
                connection.sendall(data)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes([rng.randrange(2), *[0] * 7]))
        assert echoes(call(address))


@pytest.mark.parametrize("length", [MAX_GREETING_BYTES + 1, (1 << 32) - 1])
def test_an_oversized_greeting_is_rejected_unread(length: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_S", 3600.0)
    with listening() as address:
        connection = with_tls(address, KEY.client_context())
        connection.sendall(length.to_bytes(4))
        assert read_to_end(connection) == b""


VALID = vars(Greeting("a", "echo", True))
CHANGES = st.dictionaries(st.sampled_from([*VALID, "other"]), st.sampled_from([None, 1, True, "b", [], {}]))


@given(st.binary() | st.just(b"[" * 4000) | CHANGES.map(lambda changes: json.dumps(VALID | changes).encode()))
def test_a_greeting_is_valid_or_rejected(body: bytes) -> None:
    sender, receiver = socket.socketpair()
    with sender, receiver, suppress(ConnectionError):
        sender.sendall(len(body).to_bytes(4) + body)
        found = vars(Greeting.receive(receiver))
        assert found == json.loads(body) and all(type(found[name]) is type(VALID[name]) for name in VALID)


def test_a_forked_child_keeps_no_port_and_no_connection() -> None:
    sock = listen("127.0.0.1")
    with closing(Listener(sock, "a", KEY)) as server:
        server.services["echo"] = echo
        connection = call(sock.getsockname())
        descriptors = {str(sock.fileno()), str(connection.fileno())}
        if not (child := fork()):
            os._exit(sum(os.path.lexists(f"/proc/self/fd/{fd}") for fd in descriptors))
        assert os.waitpid(child, 0)[1] == 0
        assert echoes(connection)


def test_a_closed_listener_frees_its_port_although_connections_remain() -> None:
    with listening() as address:
        connection = call(address)
    with listen(address[0], [address[1]]):
        assert echoes(connection)


@pytest.mark.parametrize("is_distant", [True, False])
def test_only_a_distant_connection_asks_for_bbr(is_distant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "DISTANT_S", 1e-9 if is_distant else WAIT_S)
    with listen("127.0.0.1") as server, socket.create_connection(server.getsockname()) as connection:
        try:
            for algorithm in (b"bbr", b"reno"):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm)
        except OSError:
            pytest.skip("BBR isn't available")
        connections.set_options(connection)
        algorithm = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")
        assert algorithm == (b"bbr" if is_distant else b"reno")


@pytest.mark.parametrize(("method", "arguments"), [("sendall", [b"a"]), ("write", [b"a"]), ("unwrap", [])])
def test_a_broken_pipe_breaks_no_other_connection_of_its_thread(method: str, arguments: list[bytes]) -> None:
    sock = listen("127.0.0.1")
    address = sock.getsockname()
    with closing(Listener(sock, "a", KEY)), ExitStack() as stack:
        broken, healthy = (stack.enter_context(with_tls(address, KEY.client_context())) for _ in range(2))
        connections.shut_down(broken)
        with pytest.raises(ConnectionError):
            getattr(broken, method)(*arguments)
        healthy.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            healthy.recv(1)


def test_each_message_of_a_handshake_fits_into_a_small_packet() -> None:
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = KEY.client_context().wrap_bio(to_client, to_server, server_hostname=SERVER_NAME)
    server = KEY.server_context().wrap_bio(to_server, to_client, server_side=True)
    for sender, sent in [(client, to_server), (server, to_client), (client, to_server)]:
        with suppress(ssl.SSLWantReadError):
            sender.do_handshake()
        assert 0 < sent.pending <= connections.SMALL_SEGMENT_BYTES
