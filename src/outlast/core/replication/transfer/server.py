"""An HTTP service from which peers download *payloads*: the complete training state after a step, or one update.

A payload consists of a manifest and numbered chunks. The requests arrive on connections that the rank's listener has
authenticated. Nothing is unpickled, and the manifest has the hash of every chunk. `client.py` is the other side.

Metadata that is larger than the largest chunk is served as a payload of its own, whose name is in the manifest.
"""

import json
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import cached_property
from http.server import BaseHTTPRequestHandler
from typing import Any, cast

import xxhash
from torch import Tensor

from outlast.core.checkpoint.host_buffer import allocate_buffer, copy_to_host
from outlast.core.network.tcp_info import count_delivered
from outlast.core.parallel.shards import local
from outlast.core.replication.transport.rank_network import RankNetwork

SERVICE = "payloads"
CHUNK = 8 << 20
"""The most bytes in a chunk."""
_MIN_CHUNK = 1 << 17
_MIN_CHUNKS = 16
WAIT_HEADER = "Wait-Ms"
"""In a request, the time for which the server should hold it if the payload isn't available yet."""
MAX_HOLD_S = 1.0
_METADATA = "/metadata/"
"""Separates a payload's name from a hash in the name of its large metadata."""
_MAX_CLIENTS = 32
_MAX_EVICTED = 1024
_WRITE = 1 << 20
_HASH_WAIT_S = 0.25
"""How long a request waits for a payload's hashes before the client is told to ask again."""


@dataclass(frozen=True)
class Payload:
    """A copy of training state that peers can download: tensors and metadata.

    Attributes:
        name: The name under which clients request it.
        tensors: The layout of the body; see `layout`.
        body: The tensors' bytes, concatenated. They are hashed when a client first asks for them.
        metadata: JSON values. They are serialized when a client first asks for them.
    """

    name: str
    tensors: Sequence[Mapping[str, Any]]
    body: memoryview
    metadata: Mapping[str, Any]

    @cached_property
    def hashes(self) -> Future[list[str]]:
        """The hashes of the body's chunks, which a thread starts to compute on first use."""
        executor = ThreadPoolExecutor(1, "hash payload")
        hashes = executor.submit(_chunk_hashes, self.body)
        executor.shutdown(wait=False)
        return hashes

    @property
    def manifest(self) -> bytes:
        """The payload's name, tensor layout, chunk hashes and metadata (or the name of large metadata), as JSON."""
        large = self.large_metadata
        metadata = {"facts": None, "metadata": large.name} if large else {"facts": self.metadata}
        hashes = self.hashes.result()
        return json.dumps({"name": self.name, "tensors": self.tensors, "hashes": hashes, **metadata}).encode()

    @cached_property
    def large_metadata(self) -> "Payload | None":
        """The payload whose body is this one's metadata as JSON, or None if the metadata fits in the manifest.

        Its name has its hash, because donors of the same state may differ in metadata that groups don't compare.
        """
        text = json.dumps(self.metadata).encode()
        if len(text) <= CHUNK:
            return None
        entry = {"name": "json", "dtype": "torch.uint8", "shape": [len(text)], "bytes": len(text)}
        name = f"{self.name}{_METADATA}{xxhash.xxh3_128_hexdigest(text)}"
        body = memoryview(text)
        return Payload(name, [entry], body, {})


def pack(
    name: str,
    tensors: Mapping[str, Tensor],
    metadata: Mapping[str, Any],
    allocate_body: Callable[[int], memoryview] = allocate_buffer,
    in_background: bool = False,
) -> Payload:
    """Copy tensors into one buffer for peers to download.

    Args:
        name: The name under which clients request it.
        tensors: This rank's shards, which must not change during the copy.
        metadata: JSON values.
        allocate_body: Returns the given number of bytes for the copy.
        in_background: See `copy_to_host`.
    """
    entries = layout(tensors)
    body = allocate_body(sum(t["bytes"] for t in entries))
    copy_to_host(tensors, body, in_background)
    return Payload(name, entries, body, metadata)


def chunk_bytes(body_bytes: int) -> int:
    """Return the size of a body's chunks. Even a small body has enough of them to keep all connections busy."""
    return min(max(-(-body_bytes // _MIN_CHUNKS), _MIN_CHUNK), CHUNK)


def chunk_of(body: memoryview, number: int) -> memoryview:
    """Return a chunk of a body. It is empty if there is no such chunk."""
    size = chunk_bytes(len(body))
    return body[number * size :][:size]


def count_chunks(body_bytes: int) -> int:
    """Return the number of a body's chunks."""
    return -(-body_bytes // chunk_bytes(body_bytes))


def _chunk_hashes(body: memoryview) -> list[str]:
    return [xxhash.xxh3_128_hexdigest(chunk_of(body, number)) for number in range(count_chunks(len(body)))]


def layout(tensors: Mapping[str, Tensor]) -> list[dict[str, Any]]:
    """Return the name, dtype, shape and size of this rank's shard of each tensor, in payload order."""
    parts = {name: local(t) for name, t in tensors.items()}
    return [{"name": n, "dtype": str(t.dtype), "shape": list(t.shape), "bytes": t.nbytes} for n, t in parts.items()]


class PayloadServer:
    """Sends training state to peers.

    Args:
        network: The listener through which they connect.
        timeout_s: A client that is silent for this long is dropped.
    """

    def __init__(self, network: RankNetwork, timeout_s: float) -> None:
        self.network = network
        self.payloads: dict[str, Payload] = {}
        """The available payloads, by name."""
        self.preparing = ""
        """The name of the payload that is being prepared. Requests for it get a 503, and are retried."""
        self.announced = ""
        """The name of a payload whose state is being exported, before it is prepared. Requests for it get a 503 too."""
        self.last_request_at = time.monotonic()
        """When a request last started or finished."""
        self._evicted = deque[str](maxlen=_MAX_EVICTED)
        self._timeout_s = timeout_s
        self._busy = threading.BoundedSemaphore(_MAX_CLIENTS)
        self._downloads = 0
        self._closing = False
        self._counting = threading.Lock()
        self._published = threading.Condition()
        network.offer(SERVICE, self._serve)

    @property
    def idle_s(self) -> float:
        """The seconds for which no request has been in progress."""
        return 0.0 if self._downloads else time.monotonic() - self.last_request_at

    def publish(self, payload: Payload) -> None:
        """Make a payload available, and answer the requests that wait for it."""
        with self._published:
            self.payloads[payload.name] = payload
            self._published.notify_all()

    def evict(self, name: str) -> None:
        """Drop a payload for good. A client is told so, whereas it would wait for one that is merely missing."""
        self._evicted.append(name)
        self.payloads.pop(name, None)

    def _serve(self, connection: socket.socket, _: Mapping[str, Any]) -> None:
        with connection:
            connection.settimeout(self._timeout_s)
            _Request(connection, connection.getpeername(), cast(Any, self))

    def handle(self, request: "_Request") -> None:
        """Handle a request for `/NAME/manifest` or `/NAME/NUMBER`."""
        self.last_request_at = time.monotonic()
        self._hold(request)
        if not self._busy.acquire(blocking=False):
            request.respond(503, "busy")
            return
        try:
            with self._counting:
                self._downloads += 1
            self._send(request)
        finally:
            self._busy.release()
            self.last_request_at = time.monotonic()
            with self._counting:
                self._downloads -= 1

    def _hold(self, request: "_Request") -> None:
        """Wait for the requested payload to be published, for as long as the client has asked."""
        name = request.path[1:].rpartition("/")[0].partition(_METADATA)[0]
        wait_ms = request.headers.get(WAIT_HEADER, "")
        if wait_ms.isdecimal():
            with self._published:
                self._published.wait_for(
                    lambda: name in self.payloads or name in self._evicted or self._closing,
                    min(float(wait_ms) / 1000, MAX_HOLD_S),
                )

    def _find(self, name: str) -> Payload | None:
        owner, is_metadata, _ = name.partition(_METADATA)
        payload = self.payloads.get(owner)
        if payload and is_metadata:
            return large if (large := payload.large_metadata) and large.name == name else None
        return payload

    def _send(self, request: "_Request") -> None:
        name, _, part = request.path[1:].rpartition("/")
        payload = self._find(name)  # the reference stays valid if the payload is dropped meanwhile
        if payload is None:
            if name in (self.preparing, self.announced):
                request.respond(503, "the payload is being prepared")
            elif name in self._evicted:
                request.respond(410, "this group no longer keeps that update")
            elif self._closing:  # otherwise the client's retries would keep this server open
                request.respond(410, "this group has finished and serves no new payloads")
            else:
                request.respond(404, "no such payload")
            return
        body: bytes | memoryview
        if part == "manifest":
            if not wait([payload.hashes], _HASH_WAIT_S).done:
                request.respond(503, "the payload is being hashed")
                return
            body = payload.manifest
        elif part.isascii() and part.isdigit() and int(part) < count_chunks(len(payload.body)):
            body = chunk_of(payload.body, int(part))
        else:
            request.respond(404, "no such chunk")
            return
        request.respond(200, "OK", body)

    def drain(self, grace_s: float, pause_s: float = 0.0) -> None:
        """Wait until no client is downloading, or for the grace period. The listener may be closed then.

        Args:
            grace_s: The maximum wait.
            pause_s: The longest gap between requests for which a client still counts as downloading.
        """
        with self._published:
            self._closing = True
            self._published.notify_all()
        until = time.monotonic() + grace_s
        while (now := time.monotonic()) < until and (self._downloads or now < self.last_request_at + pause_s):
            time.sleep(0.01)


class _Request(BaseHTTPRequestHandler):
    """Reads the requests of one connection, and passes them to its `PayloadServer`."""

    protocol_version = "HTTP/1.1"

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing: a heal has its own events."""

    def do_GET(self) -> None:
        cast(PayloadServer, self.server).handle(self)

    def respond(self, status: int, reason: str, body: bytes | memoryview = b"") -> None:
        """Send a response. Unlike `send_error`, this keeps the connection, because a new one takes a handshake."""
        self.send_response_only(status, reason)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        _send_while_advancing(self.connection, memoryview(body))


def _send_while_advancing(connection: socket.socket, unsent: memoryview) -> None:
    """Send some bytes, however slowly. The connection's timeout ends this only if none has arrived since the last one.

    Where the kernel doesn't count them, each write must end within the timeout.
    """
    delivered = 0
    while unsent:
        try:
            unsent = unsent[connection.send(unsent[:_WRITE]) :]
        except TimeoutError:  # TLS continues a write that is repeated with the same bytes
            before, delivered = delivered, count_delivered(connection)
            if delivered == before:
                raise
