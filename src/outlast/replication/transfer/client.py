"""Parallel download of training state (a *payload*) from the memory of several peers (*donors*). See `server.py`.

Each donor sends chunks as fast as it can, and the others take over from one that is dead, slow or corrupt. A donor
must have the job's key, the tensors must fit in memory, and every chunk is hashed. A download either completes or has
no effect.
"""

import http.client
import json
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any

import torch
import xxhash
from torch import Tensor

from outlast.gradients.numerics.tensor_hash import dtype_named
from outlast.network.connections import UnreachableError, shut_down
from outlast.replication.transfer.server import CHUNK, MAX_HOLD_S, SERVICE, WAIT_HEADER
from outlast.replication.transport.rank_network import Peer
from outlast.state.checkpoint.host_buffer import allocate_buffer
from outlast.utils.host.memory import physical_memory

_MAX_MANIFEST = 64 << 20
"""Enough to list about 500,000 tensors. Large metadata doesn't count, because it is downloaded in chunks."""
_PAUSE_S = 0.02
_DONORS_GONE_WAIT_S = 3.0
"""How long a download waits for data once all donors have left the job. One that is stopping still sends it."""
_STREAMS = 2
"""Connections per sending peer, so that one chunk arrives while another is hashed."""

_PACE_S = 0.25
"""The assumed seconds per chunk for a peer that hasn't sent one yet."""
_DONOR_ERRORS = (OSError, http.client.HTTPException, ValueError, KeyError, TypeError, RecursionError)
"""What a broken connection or a malformed reply raises."""


class TransferError(Exception):
    """The training state couldn't be downloaded from any peer. No local state has changed.

    Attributes:
        unreachable: Each donor that this rank couldn't connect to -> what has happened at which address.
    """

    def __init__(self, reason: str, unreachable: Mapping[str, str] = {}) -> None:
        super().__init__(reason)
        self.unreachable = unreachable


@dataclass(frozen=True)
class FetchedPayload:
    """Downloaded and verified training state that isn't loaded yet. `donors` maps each peer to the bytes it sent."""

    metadata: Mapping[str, Any]
    tensors: Mapping[str, Tensor]
    num_bytes: int
    donors: Mapping[str, int]


def tensors_in(body: memoryview, entries: Sequence[Mapping[str, Any]]) -> dict[str, Tensor]:
    """Return the tensors of a payload's body, given its layout. They share its memory where alignment allows."""
    tensors = dict[str, Tensor]()
    offset = 0
    for t in entries:
        dtype = dtype_named(t["dtype"])
        if t["bytes"]:
            data = torch.frombuffer(body, dtype=torch.uint8, count=t["bytes"], offset=offset)
            aligned = data.clone() if offset % dtype.itemsize else data
            tensors[t["name"]] = aligned.view(dtype).view(t["shape"])
        else:
            tensors[t["name"]] = torch.empty(t["shape"], dtype=dtype, device="cpu")
        offset += t["bytes"]
    return tensors


@dataclass
class ChunkScheduler:
    """Decides which peer (donor) sends which chunk of a download. It does no I/O, and callers pass in the time.

    The hashes of the first remaining donor are authoritative. Another donor sends only chunks for which its manifest
    agrees, so donors that differ in part of a payload still share the rest.
    """

    offers: dict[str, Sequence[str]] = field(default_factory=dict)
    """The hashes of the chunks that each peer offers, by peer name."""
    received: dict[int, str] = field(default_factory=dict)
    """The hash of each received chunk, by chunk number."""
    sending: dict[int, dict[str, float]] = field(default_factory=dict)
    """The peers that are sending each chunk, and when they started, by chunk number."""
    pace: dict[str, float] = field(default_factory=dict)
    """The seconds that each peer's last chunk took, by peer name."""

    @property
    def wanted(self) -> Sequence[str]:
        """The expected hashes of all chunks: those of the first peer that hasn't failed."""
        return next(iter(self.offers.values()), ())

    @property
    def is_complete(self) -> bool:
        """Whether all chunks have arrived."""
        return bool(self.offers) and all(self.received.get(i) == h for i, h in enumerate(self.wanted))

    def next(self, donor: str, now: float) -> int | None:
        """Return the number of the chunk to request from a peer now, or None if there is none.

        That is a chunk that no donor is sending, or else one that has been in flight for twice this donor's pace.
        """
        offered = self.offers.get(donor, ())
        overdue_before = now - 2 * self.pace.get(donor, _PACE_S)
        takeover = None
        for chunk, (expected, actual) in enumerate(zip(self.wanted, offered, strict=False)):
            if self.received.get(chunk) == expected or actual != expected:
                continue
            senders = self.sending.setdefault(chunk, {})
            if not senders:
                senders[donor] = now
                return chunk
            if takeover is None and donor not in senders and max(senders.values()) < overdue_before:
                takeover = chunk
        if takeover is not None:
            self.sending[takeover][donor] = now
        return takeover

    def on_received(self, donor: str, chunk: int, digest: str, now: float) -> bool:
        """Record a completely received chunk, and return whether it was still needed."""
        began = self.sending.get(chunk, {}).pop(donor, None)
        if began is not None:
            self.pace[donor] = now - began
        if chunk < len(self.wanted) and self.received.get(chunk) == self.wanted[chunk]:
            return False
        self.received[chunk] = digest
        return True

    def remove_donor(self, donor: str) -> None:
        """Stop using a peer that failed, so that other peers send its chunks."""
        self.offers.pop(donor, None)
        for senders in self.sending.values():
            senders.pop(donor, None)


def fetch(
    donors: Sequence[Peer],
    name: str,
    *,
    io_s: float,
    stall_s: float,
    progress: Callable[[], None] = lambda: None,
    has_left: Callable[[str], bool] = lambda _: False,
    waits: bool = True,
    allocate_body: Callable[[int], memoryview] = allocate_buffer,
) -> FetchedPayload:
    """Download the named training state in parallel from all peers (donors) that have it, and verify it.

    Args:
        donors: The donors to try.
        name: The payload's name.
        io_s: Time limit for a silent donor, and for one that doesn't have the payload yet.
        stall_s: Time limit for receiving the next chunk from any donor.
        progress: Called in this thread after each chunk, and ten times per second while none arrives. If it raises
            `TransferError`, the download ends with that error.
        has_left: Returns whether the lighthouse has reported a donor as absent.
        waits: Whether to wait at all for a donor that doesn't have the payload yet.
        allocate_body: Returns the given number of bytes, which the returned tensors then occupy.

    Raises:
        TransferError: No donor delivered the complete payload.
    """
    download = _Download(name, io_s, io_s if waits else 0.0, stall_s, progress, allocate_body)
    fetched = download.run(donors, has_left)
    if download.metadata_name is None:
        return fetched
    donors = download.donors_of_metadata(donors)
    text = _Download(download.metadata_name, io_s, 0.0, stall_s, progress).run(donors, has_left)
    bytes_by_donor = Counter(fetched.donors) + Counter(text.donors)
    return FetchedPayload(_parse_metadata(text), fetched.tensors, fetched.num_bytes + text.num_bytes, bytes_by_donor)


def _parse_metadata(text: FetchedPayload) -> dict[str, Any]:
    """Return the metadata that was downloaded as a payload of its own.

    Raises:
        TransferError: It isn't a JSON object.
    """
    with suppress(ValueError, KeyError, TypeError, RecursionError):
        if isinstance(metadata := json.loads(str(text.tensors["json"].numpy().data, "utf-8")), dict):
            return metadata
    raise TransferError("the peer sent malformed metadata with its state: expected a JSON object")


class DonorConnection(http.client.HTTPConnection):
    """HTTP on an authenticated connection to a peer's `PayloadServer`."""

    def __init__(self, donor: Peer, timeout_s: float) -> None:
        super().__init__("donor")
        self._donor = donor
        self._timeout_s = timeout_s

    def connect(self) -> None:
        self.sock = self._donor.connect(SERVICE, self._timeout_s)


class _Download:
    """The state of one download. Each thread reads from one connection."""

    def __init__(
        self,
        name: str,
        io_s: float,
        missing_s: float,
        stall_s: float,
        progress: Callable[[], None],
        allocate_body: Callable[[int], memoryview] = allocate_buffer,
    ) -> None:
        self._missing_s = missing_s
        self._allocate_body = allocate_body
        self._name = name
        self._io_s = io_s
        self._stall_s = stall_s
        self._progress = progress
        self._changed = threading.Condition()
        self._scheduler = ChunkScheduler()
        self._manifests: dict[str, dict[str, Any]] = {}
        self._manifest: dict[str, Any] | None = None  # set once the payload is complete
        self._body: memoryview | None = None
        self._writing: set[int] = set()  # chunks that a thread is writing in place
        self._duplicates: dict[int, memoryview] = {}  # chunks received while another thread wrote in place
        self._errors: dict[str, str] = {}  # donor -> error
        self._unreachable: dict[str, str] = {}
        self._bytes_by_donor: dict[str, int] = {}
        self._connections: list[http.client.HTTPConnection] = []
        self._done = False
        self._progress_at = time.monotonic()

    @property
    def metadata_name(self) -> str | None:
        """After `run`, the name of the payload that holds the metadata, or None if the manifest held it."""
        assert self._manifest is not None
        return self._manifest.get("metadata")

    def donors_of_metadata(self, donors: Sequence[Peer]) -> list[Peer]:
        """Return the donors that haven't failed, and whose manifest, if it has arrived, names the same metadata."""
        with self._changed:
            others = {name for name, each in self._manifests.items() if each.get("metadata") != self.metadata_name}
            return [donor for donor in donors if donor.name not in others and donor.name not in self._errors]

    def run(self, donors: Sequence[Peer], has_left: Callable[[str], bool]) -> FetchedPayload:
        """Download from the donors, in threads, until all chunks have arrived or every donor has failed."""
        threads = [
            threading.Thread(target=self.read, args=(donor,), name=f"fetch from {donor.name}", daemon=True)
            for donor in donors
            for _ in range(_STREAMS)
        ]
        for thread in threads:
            thread.start()
        with self._changed:
            try:
                self._wait(donors, threads, has_left)
            finally:
                self._shut_down()
            assert self._manifest is not None and self._body is not None
            for chunk, part in self._duplicates.items():
                self._chunk_view(chunk)[:] = part
        entries = self._manifest["tensors"]
        tensors = tensors_in(self._body, entries)
        num_bytes = sum(t["bytes"] for t in entries)
        return FetchedPayload(self._manifest.get("facts") or {}, tensors, num_bytes, self._bytes_by_donor)

    def _wait(
        self, donors: Sequence[Peer], threads: Sequence[threading.Thread], has_left: Callable[[str], bool]
    ) -> None:
        """Wait until all chunks have arrived, or raise `TransferError`."""
        while self._manifest is None:
            if not any(thread.is_alive() for thread in threads):
                problems = "; ".join(f"{donor}: {problem}" for donor, problem in self._errors.items())
                raise TransferError(problems or "no peer is available to send the state", self._unreachable)
            remaining = [donor.name for donor in donors if donor.name not in self._errors]
            are_gone = remaining and all(map(has_left, remaining))
            limit_s = min(self._stall_s, _DONORS_GONE_WAIT_S) if are_gone else self._stall_s
            if time.monotonic() > self._progress_at + limit_s:
                raise TransferError(f"no data received from any peer for {limit_s:g} s")
            self._changed.wait(0.1)
            self._progress()

    def _check_complete(self) -> None:
        """End the download if all chunks have arrived, so that a peer that fails or disagrees later has no effect."""
        if self._manifest is None and self._scheduler.is_complete:
            self._manifest = self._manifests[next(iter(self._scheduler.offers))]
            self._done = True
        self._changed.notify_all()

    def _shut_down(self) -> None:
        """Shut down all connections, and wait until no thread writes to the buffer."""
        self._done = True
        while True:
            for connection in self._connections:
                if sock := connection.sock:
                    shut_down(sock)
            if not self._writing:
                return
            self._changed.wait(0.05)

    def read(self, donor: Peer) -> None:
        """Download chunks over one connection until none is left to request from this peer. Runs in a thread."""
        try:
            with closing(DonorConnection(donor, self._io_s)) as connection:
                with self._changed:
                    self._connections.append(connection)
                self._read(connection, donor)
        except (TransferError, *_DONOR_ERRORS) as e:
            with self._changed:
                if not self._done:
                    problem = str(e) if isinstance(e, TransferError) else f"{type(e).__name__}: {e}"
                    if isinstance(e, UnreachableError):
                        self._unreachable[donor.name] = str(e)
                        problem = f"can't connect to {e}"
                    self._errors.setdefault(donor.name, problem)
                    self._scheduler.remove_donor(donor.name)
        finally:
            with self._changed:
                self._changed.notify_all()

    def _read(self, connection: http.client.HTTPConnection, donor: Peer) -> None:
        hashes = self._register(connection, donor)
        while True:
            with self._changed:
                while (chunk := None if self._done else self._scheduler.next(donor.name, time.monotonic())) is None:
                    if self._done or donor.name not in self._scheduler.offers:
                        return
                    self._changed.wait(_PAUSE_S)
                buffer = self._chunk_view(chunk)
                if is_duplicate := chunk in self._writing:
                    buffer = allocate_buffer(len(buffer))
                else:
                    self._writing.add(chunk)
                    self._scheduler.received.pop(chunk, None)
            try:
                self._get_into(connection, chunk, buffer)
                if xxhash.xxh3_128_hexdigest(buffer) != hashes[chunk]:
                    raise TransferError(
                        f"chunk {chunk} of the peer's state is corrupt: its hash doesn't match the peer's manifest"
                    )
                with self._changed:
                    if self._scheduler.on_received(donor.name, chunk, hashes[chunk], time.monotonic()):
                        self._duplicates.pop(chunk, None)
                        if is_duplicate:
                            self._duplicates[chunk] = buffer
                        self._bytes_by_donor[donor.name] = self._bytes_by_donor.get(donor.name, 0) + len(buffer)
                        self._progress_at = time.monotonic()
                        self._check_complete()
            finally:
                with self._changed:
                    if not is_duplicate:
                        self._writing.discard(chunk)
                    self._changed.notify_all()

    def _register(self, connection: http.client.HTTPConnection, donor: Peer) -> Sequence[str]:
        """Read and validate a peer's list of tensors and chunk hashes (manifest), and return the hashes."""
        manifest = json.loads(self._get_manifest(connection))
        if manifest["name"] != self._name:
            raise TransferError(
                f"the peer sent the state {manifest['name']!r:.80} instead of the requested {self._name!r}"
            )
        tensors = manifest["tensors"]
        hashes = [str(h) for h in manifest["hashes"]]
        size = _checked_size(tensors)
        if not (
            isinstance(manifest["metadata"], str) if "metadata" in manifest else isinstance(manifest["facts"], dict)
        ):
            raise TransferError("the peer sent a malformed state manifest, which has no metadata")
        if len(hashes) != -(-size // CHUNK):
            raise TransferError("the peer sent a malformed state manifest, whose chunk count doesn't match its size")
        with self._changed:
            if self._body is None:
                self._body = self._allocate_body(size)
            if len(self._body) != size:
                raise TransferError(f"the peer's state has {size} bytes, but another peer's has {len(self._body)}")
            if donor.name not in self._errors:
                self._manifests[donor.name] = manifest
                self._scheduler.offers[donor.name] = hashes
                self._check_complete()
        return hashes

    def _get_manifest(self, connection: http.client.HTTPConnection) -> bytes:
        """Download a peer's list of tensors and chunk hashes, retrying while the peer prepares it.

        The donor learns of this client from the same quorum, so it may not know of the payload yet.
        """
        until = time.monotonic() + self._missing_s
        while True:
            wait_s = min(self._missing_s / 4, MAX_HOLD_S)
            response = _get(connection, f"/{self._name}/manifest", {WAIT_HEADER: str(round(1000 * wait_s))})
            body = response.read(_MAX_MANIFEST + 1)
            if response.status == 200:
                break
            if self._done or (response.status == 404 and time.monotonic() > until):
                raise TransferError("the peer doesn't have the requested state")
            time.sleep(_PAUSE_S)
        if len(body) > _MAX_MANIFEST:
            raise TransferError(
                f"the peer's state manifest is too large: the limit is {_MAX_MANIFEST >> 20} MiB, or about 500,000 "
                "tensors; combine small tensors into fewer large ones"
            )
        return body

    def _get_into(self, connection: http.client.HTTPConnection, chunk: int, buffer: memoryview) -> None:
        """Download a chunk directly into `buffer`, retrying while the peer is busy."""
        while (response := _get(connection, f"/{self._name}/{chunk}")).status == 503 and not self._done:
            response.close()
            time.sleep(_PAUSE_S)
        if response.status != 200:
            raise TransferError("the peer no longer has the requested state")
        if response.length != len(buffer):
            raise TransferError(
                f"chunk {chunk} of the peer's state has {response.length} bytes: expected {len(buffer)}"
            )
        offset = 0
        while offset < len(buffer):
            if not (count := response.readinto(buffer[offset:])):
                raise TransferError("the connection broke while the peer was sending its state")
            offset += count

    def _chunk_view(self, chunk: int) -> memoryview:
        assert self._body is not None
        return self._body[chunk * CHUNK :][:CHUNK]


def _checked_size(tensors: Sequence[Mapping[str, Any]]) -> int:
    """Return the bytes of the tensors that a manifest lists.

    Raises:
        TransferError: The list is inconsistent, or the tensors are larger than this machine's memory.
    """
    for t in tensors:
        is_shape = isinstance(t["shape"], list) and all(type(n) is int and 0 <= n < 2**63 for n in t["shape"])
        size = math.prod(t["shape"]) * dtype_named(str(t["dtype"])).itemsize if is_shape else None
        if not isinstance(t["name"], str) or type(t["bytes"]) is not int or t["bytes"] != size:
            raise TransferError("the peer's state manifest lists a tensor whose shape, dtype and size don't agree")
    size = sum(t["bytes"] for t in tensors)
    memory = physical_memory()
    if size > memory:
        raise TransferError(
            f"the peer's state takes {size / 1e9:.3g} GB, but this machine has only {memory / 1e9:.3g} GB of memory"
        )
    return size


def _get(
    connection: http.client.HTTPConnection, path: str, headers: Mapping[str, str] = {}
) -> http.client.HTTPResponse:
    """Send a GET, and return the response.

    Raises:
        TransferError: The request was rejected.
    """
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    if response.status not in (200, 404, 503):
        raise TransferError(
            f"the peer answered the request for its state with HTTP {response.status} {response.reason}"
        )
    return response
