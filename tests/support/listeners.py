"""Ranks' listeners on loopback, and process groups between them."""

import json
import pkgutil
import socket
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from forked import Forked, start_function
from runs import eventually

from outlast.config.fault_tolerance import FaultToleranceSettings
from outlast.config.timeouts import Timeouts
from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import Dialer
from outlast.core.network.keys import JobKey
from outlast.core.replication.transport.cross_group import CrossGroupTransport
from outlast.core.replication.transport.rank_network import Peer, RankNetwork
from outlast.utils.host.sockets import listen, serve_store

KEY = JobKey(b"the job's key")
TIMEOUTS = Timeouts.from_config(FaultToleranceSettings(detection=5))


def open_network(name: str = "g0:a", rank: int = 0) -> RankNetwork:
    sock = listen("127.0.0.1")
    return RankNetwork(sock, Endpoint(sock.getsockname()), name, rank, KEY)


def address_of(network: RankNetwork) -> str:
    """Return the address that a group of one rank has in a quorum."""
    return network.group_address([str(network.endpoint)])


def address_at(sock: socket.socket) -> str:
    """Return the address of a group that would listen where a socket is bound."""
    return json.dumps({"ranks": [str(Endpoint(sock.getsockname()))]})


def peer_at(port: int, name: str = "g0:a", key: JobKey = KEY) -> Peer:
    return Peer(name, 0, Endpoint(("127.0.0.1", port)), Dialer(key))


def treat_loopback_as_a_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make ranks encrypt their connections, and open several to each peer, as they do between distant hosts."""
    monkeypatch.setattr("outlast.core.network.connections.is_local", lambda sock: False)
    monkeypatch.setattr("outlast.core.replication.transport.streams.is_local", lambda sock: False)
    monkeypatch.setattr("outlast.core.replication.transport.streams.is_nearby", lambda sock: False)
    monkeypatch.setattr("outlast.core.replication.transport.cross_group.is_loopback", lambda host: False)


def connect_all(transports: Sequence[CrossGroupTransport], attempt: str = "first") -> None:
    members = {each._network.name: address_of(each._network) for each in transports}
    store = serve_store(listen("127.0.0.1")) if transports[0].uses_nccl else None
    store_address = "" if store is None else f"127.0.0.1:{store.port}"
    with ThreadPoolExecutor(len(transports)) as threads:
        [*threads.map(lambda r: transports[r].connect(attempt, r, members, store_address), range(len(transports)))]


@contextmanager
def connected(size: int) -> Iterator[list[CrossGroupTransport]]:
    """Context manager for the transports of several groups in this process."""
    networks = [open_network(f"g{rank}:a") for rank in range(size)]
    transports = [CrossGroupTransport(network, TIMEOUTS) for network in networks]
    try:
        connect_all(transports)
        yield transports
    finally:
        for each in (*transports, *networks):
            each.close()


@contextmanager
def peer_process(
    network: RankNetwork, act: Callable[[CrossGroupTransport], None], directory: Path, is_remote: bool = False
) -> Iterator[tuple[Forked, dict[str, str]]]:
    """Context manager for a process that joins the attempt "first" as rank 1 and calls `act`, and for the members."""
    members, file = {network.name: address_of(network)}, directory / "address"
    process = start_function(_join_and_act, members, f"{act.__module__}:{act.__name__}", str(file), is_remote)
    try:
        eventually(file.exists, "the peer listens")
        yield process, members | {"g1:b": file.read_text()}
    finally:
        process.kill()


def _join_and_act(members: dict[str, str], act: str, file: str, is_remote: bool) -> None:
    if is_remote:
        treat_loopback_as_a_network(pytest.MonkeyPatch())
    network = open_network("g1:b")
    transport = CrossGroupTransport(network, TIMEOUTS)
    (draft := Path(f"{file}.draft")).write_text(address_of(network))
    draft.rename(file)
    transport.connect("first", 1, members | {"g1:b": address_of(network)})
    pkgutil.resolve_name(act)(transport)
