"""A test of the paths between this rank and some peers, which may be training meanwhile.

Each side opens as many connections to the other as an all-reduce would, and downloads zeros over them. So a probe finds
a port that only one side can reach, and a path that drops large packets. It needs no statistics from the kernel.
"""

import json
import socket
import time
from collections.abc import Mapping
from concurrent import futures
from contextlib import suppress
from typing import Any

from outlast.core.network.connections import UnreachableError, is_local, receive_exactly
from outlast.core.replication.protocol.links.measurements import ProbeResult
from outlast.core.replication.transport.cross_group import connections_per_peer
from outlast.core.replication.transport.rank_network import Peer, RankNetwork
from outlast.utils.background import DaemonThreadPool

ZEROS = "zeros"
"""The service that sends as many zeros as the caller asks for."""
CALL_BACK = "download zeros"
"""The service that downloads zeros from the caller, and answers with the outcome."""
MAX_DOWNLOAD_S = 2.0
MIN_BYTES = 1 << 14
"""The least that a connection carries, which makes several packets of the full size."""
_BLOCK = bytes(1 << 16)
_MAX_ANSWER_BYTES = 1000

_Outcome = int | str | None
"""A path's bytes per second, which are 0 within a host, why the path can't be used, or None if the peer is silent."""


class PathProbe:
    """Both ends of a probe.

    Args:
        network: This rank's listener.
        address: This group's address in a quorum.
        timeout_s: The time limit for connecting, and for the first zeros to arrive.
    """

    def __init__(self, network: RankNetwork, address: str, timeout_s: float) -> None:
        self._network = network
        self._address = address
        self._timeout_s = timeout_s
        self._threads = DaemonThreadPool("path probe")
        network.offer(ZEROS, self._send_zeros)
        network.offer(CALL_BACK, self._call_back)

    def measure(self, members: Mapping[str, str], num_bytes: int) -> ProbeResult:
        """Transfer `num_bytes` to and from each member at the same time, given their addresses by name.

        A member that is paused has neither a rate nor an error, and one on this host has no rate.
        """
        began_at = time.monotonic()
        count = connections_per_peer(len(members))
        downloads = {
            name: self._threads.submit(self._download, name, members[name], num_bytes, count) for name in members
        }
        uploads = {name: self._threads.submit(self._upload, name, members[name], num_bytes, count) for name in members}
        received = {name: future.result() for name, future in downloads.items()}
        sent = {name: future.result() for name, future in uploads.items()}
        return ProbeResult(
            send_rates={name: rate for name, rate in sent.items() if isinstance(rate, int) and rate},
            receive_rates={name: rate for name, rate in received.items() if isinstance(rate, int) and rate},
            unreachable={name: error for name, error in received.items() if isinstance(error, str)},
            unreachable_from={name: error for name, error in sent.items() if isinstance(error, str)},
            took_s=time.monotonic() - began_at,
            local=[name for name, rate in received.items() if rate == 0],
        )

    def close(self) -> None:
        """Let the threads end."""
        self._threads.shutdown()

    def _download(self, name: str, address: str, num_bytes: int, num_connections: int) -> _Outcome:
        """Download zeros from a member over several connections at once."""
        try:
            peer = self._network.find_peer(name, address, rank=0)
        except ConnectionError as e:
            return str(e)
        each_bytes = max(MIN_BYTES, num_bytes // num_connections)
        transfers = [self._threads.submit(self._receive_zeros, peer, each_bytes) for _ in range(num_connections)]
        futures.wait(transfers)
        errors = [error for transfer in transfers if (error := transfer.exception())]
        if unreachable := [error for error in errors if isinstance(error, UnreachableError)]:
            return str(unreachable[0])
        if errors:
            return None
        sizes, durations_s = zip(*(transfer.result() for transfer in transfers), strict=True)
        return round(sum(sizes) / max(durations_s))

    def _receive_zeros(self, peer: Peer, num_bytes: int) -> tuple[int, float]:
        """Return the bytes that one connection has carried from another host, and the seconds that they took.

        Raises:
            UnreachableError: The path can't be used.
            OSError: The peer is paused, or has just exited.
        """
        with peer.connect(ZEROS, self._timeout_s) as sock:
            if is_local(sock):
                return 0, MAX_DOWNLOAD_S
            buffer = bytearray(len(_BLOCK))
            received = 0
            began_at = time.monotonic()
            sock.sendall(num_bytes.to_bytes(8))
            while received < num_bytes and (remaining_s := began_at + MAX_DOWNLOAD_S - time.monotonic()) > 0:
                sock.settimeout(remaining_s if received else self._timeout_s)
                try:
                    count = sock.recv_into(buffer)
                except TimeoutError:
                    if received:
                        break
                    peer.use_small_segments()
                    raise UnreachableError(sock.getpeername()[:2], "large packets don't arrive", False) from None
                if not count:
                    raise ConnectionError("the connection was closed")
                received += count
            return received, time.monotonic() - began_at

    def _upload(self, name: str, address: str, num_bytes: int, num_connections: int) -> _Outcome:
        """Have a member download zeros from this rank. If that member can't be asked, its own download says why."""
        request = {"caller": self._network.name, "address": self._address, "bytes": num_bytes, "count": num_connections}
        with suppress(OSError, ValueError):
            peer = self._network.find_peer(name, address, rank=0)
            with peer.connect(CALL_BACK, self._timeout_s, **request) as sock:
                sock.settimeout(4 * self._timeout_s + MAX_DOWNLOAD_S)
                with sock.makefile("rb") as answer:
                    outcome = json.loads(answer.readline(_MAX_ANSWER_BYTES))
                return outcome if isinstance(outcome, int | str) else None
        return None

    def _send_zeros(self, sock: socket.socket, _: Mapping[str, Any]) -> None:
        with sock:
            sock.settimeout(self._timeout_s)
            num_bytes = int.from_bytes(receive_exactly(sock, 8))
            until = time.monotonic() + 2 * MAX_DOWNLOAD_S
            while num_bytes > 0 and time.monotonic() < until:
                sock.sendall(_BLOCK[:num_bytes])
                num_bytes -= len(_BLOCK)

    def _call_back(self, sock: socket.socket, arguments: Mapping[str, Any]) -> None:
        with sock:
            match arguments:
                case {"caller": str(name), "address": str(address), "bytes": int(num_bytes), "count": int(count)}:
                    outcome = self._download(name, address, num_bytes, min(max(count, 1), connections_per_peer(1)))
                    sock.sendall(json.dumps(outcome).encode() + b"\n")
