"""Parallel download of training state (a *payload*) from the memory of several peers (*donors*). See `server.py`.

Each donor sends chunks as fast as it can, and the others take over from one that is dead, slow or corrupt. A donor
must have the job's key, the tensors must fit in memory, and every chunk is hashed. A download either completes or has
no effect.

A download may be as slow as its path is. If a donor on another host falls silent, a new connection shows why: a paused
donor accepts it without answering, and is waited for. Otherwise the path has stalled, and the donor is unreachable.
"""

import http.client
import json
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

import torch
import xxhash
from torch import Tensor

from outlast.core.checkpoint.host_buffer import allocate_buffer
from outlast.core.gradients.numerics.tensor_hash import dtype_named
from outlast.core.network.connections import STALLED, UnreachableError, is_local, is_nearby, shut_down
from outlast.core.replication.transfer.donor_connections import DonorConnection, IdleConnections
from outlast.core.replication.transfer.server import MAX_HOLD_S, SERVICE, WAIT_HEADER, chunk_of, count_chunks
from outlast.core.replication.transport.cross_group import connections_per_peer
from outlast.core.replication.transport.rank_network import Peer
from outlast.utils.host.memory import physical_memory
from outlast.utils.host.sockets import is_loopback

_MAX_MANIFEST = 64 << 20
"""Enough to list about 500,000 tensors. Large metadata doesn't count, because it is downloaded in chunks."""
_PAUSE_S = 0.02
_DONORS_GONE_WAIT_S = 3.0
"""How long a download waits for data once all donors have left the job. One that is stopping still sends it."""
_MIN_CONNECTIONS = 2
"""Connections per sending peer, so that one chunk arrives while another is hashed. Only a distant one gets more,
because their threads compete with its training."""
MIN_SILENT_S = 4.0
"""The shortest silence after which a donor's path is tested. It is well above the time for which a request is held."""

_PACE_S = 0.25
"""The assumed seconds per chunk for a peer that hasn't sent one yet."""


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
    idle: IdleConnections | None = None,
    silent_s: float = MIN_SILENT_S,
) -> FetchedPayload:
    """Download the named training state in parallel from all peers (donors) that have it, and verify it.

    Args:
        donors: The donors to try.
        name: The payload's name.
        io_s: Time limit for a silent donor, and for one that doesn't have the payload yet.
        stall_s: Time limit for receiving the next bytes of the payload from any donor.
        progress: Called in this thread after each chunk, and ten times per second while none arrives. If it raises
            `TransferError`, the download ends with that error.
        has_left: Returns whether the lighthouse has reported a donor as absent.
        waits: Whether to wait at all for a donor that doesn't have the payload yet.
        allocate_body: Returns the given number of bytes, which the returned tensors then occupy.
        idle: Has the connections of earlier downloads, and gets those of this one. By default, they are closed.
        silent_s: The silence after which a donor's path is tested, at least `MIN_SILENT_S`. The test takes as long.

    Raises:
        TransferError: No donor delivered the complete payload.
    """
    with nullcontext(idle) if idle else closing(IdleConnections()) as connections:
        download = _Download(name, io_s, io_s if waits else 0.0, stall_s, progress, connections, allocate_body)
        fetched = download.run(donors, has_left, silent_s)
        if download.metadata_name is None:
            return fetched
        donors = download.donors_of_metadata(donors)
        metadata_download = _Download(download.metadata_name, io_s, 0.0, stall_s, progress, connections)
        text = metadata_download.run(donors, has_left, silent_s)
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


class _Download:
    """The state of one download. Each thread reads from one connection."""

    def __init__(
        self,
        name: str,
        io_s: float,
        missing_s: float,
        stall_s: float,
        progress: Callable[[], None],
        idle: IdleConnections,
        allocate_body: Callable[[int], memoryview] = allocate_buffer,
    ) -> None:
        self._missing_s = missing_s
        self._allocate_body = allocate_body
        self._name = name
        self._io_s = io_s
        self._stall_s = stall_s
        self._progress = progress
        self._idle = idle
        self._num_distant_connections = _MIN_CONNECTIONS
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
        self._connections: list[DonorConnection] = []  # those that a thread is using
        self._done = threading.Event()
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

    def run(self, donors: Sequence[Peer], has_left: Callable[[str], bool], silent_s: float = 0.0) -> FetchedPayload:
        """Download from the donors, in threads, until all chunks have arrived or every donor has failed."""
        silent_s = max(silent_s, MIN_SILENT_S)
        self._num_distant_connections = connections_per_peer(max(1, len(donors)))
        for donor in donors:
            self._start_reading(donor, range(_MIN_CONNECTIONS))
            if not is_loopback(donor.endpoint.private[0]):
                threading.Thread(target=self._watch_path, args=(donor, silent_s), name="path test", daemon=True).start()
        with self._changed:
            try:
                self._wait(donors, has_left)
            finally:
                self._shut_down()
            assert self._manifest is not None and self._body is not None
            for chunk, part in self._duplicates.items():
                self._chunk_view(chunk)[:] = part
        entries = self._manifest["tensors"]
        tensors = tensors_in(self._body, entries)
        num_bytes = sum(t["bytes"] for t in entries)
        return FetchedPayload(self._manifest.get("facts") or {}, tensors, num_bytes, self._bytes_by_donor)

    def _wait(self, donors: Sequence[Peer], has_left: Callable[[str], bool]) -> None:
        """Wait until all chunks have arrived, or raise `TransferError`."""
        while self._manifest is None:
            remaining = [donor.name for donor in donors if donor.name not in self._errors]
            if not remaining:
                problems = "; ".join(f"{donor}: {problem}" for donor, problem in self._errors.items())
                raise TransferError(problems or "no peer is available to send the state", self._unreachable)
            are_gone = all(map(has_left, remaining))
            limit_s = min(self._stall_s, _DONORS_GONE_WAIT_S) if are_gone else self._stall_s
            if time.monotonic() > self._progress_at + limit_s:
                raise TransferError(f"no data received from any peer for {limit_s:g} s")
            self._changed.wait(0.1)
            self._progress()

    def _check_complete(self) -> None:
        """End the download if all chunks have arrived, so that a peer that fails or disagrees later has no effect."""
        if self._manifest is None and self._scheduler.is_complete:
            self._manifest = self._manifests[next(iter(self._scheduler.offers))]
            self._done.set()
        self._changed.notify_all()

    def _shut_down(self) -> None:
        """End all requests, and wait until no thread writes to the buffer, and the other connections are idle."""
        self._done.set()
        self._changed.notify_all()
        while self._writing or any(connection.sock for connection in self._connections):
            for connection in self._connections:
                if connection.is_waiting and (sock := connection.sock):
                    shut_down(sock)
            self._changed.wait(0.05)

    def _fail(self, donor: Peer, error: Exception) -> None:
        """Stop using a donor."""
        with self._changed:
            if self._done.is_set() or donor.name in self._errors:
                return
            problem = str(error) if isinstance(error, TransferError) else f"{type(error).__name__}: {error}"
            if isinstance(error, UnreachableError):
                self._unreachable[donor.name] = str(error)
                problem = f"can't connect to {error}"
            self._errors[donor.name] = problem
            self._scheduler.remove_donor(donor.name)
            self._changed.notify_all()

    def _has_finished_with(self, donor: Peer) -> bool:
        return self._done.is_set() or donor.name in self._errors

    # Noticing a stalled path -----------------------------------------------------------------------

    def _watch_path(self, donor: Peer, silent_s: float) -> None:
        """Stop using a donor if the path to it stalls. Runs in a thread."""
        while not self._done.wait(silent_s / 16) and donor.name not in self._errors:
            if not self._is_silent(donor, silent_s):
                continue
            began_at = time.monotonic()
            try:
                donor.connect(SERVICE, silent_s).close()
            except TimeoutError:  # it is paused
                continue
            except UnreachableError as e:
                if self._is_silent(donor, time.monotonic() - began_at):
                    self._fail(donor, e)
                continue
            # It may have been paused until just now, or its packets may have been lost several times in a row.
            if not self._done.wait(silent_s) and self._is_silent(donor, 2 * silent_s):
                donor.use_small_segments()  # those of the handshake have passed
                self._fail(donor, UnreachableError(donor.endpoint.advertised, STALLED, is_absent=False))

    def _is_silent(self, donor: Peer, silent_s: float) -> bool:
        """Return whether something is due from a donor, but none of its connections has received anything lately."""
        with self._changed:
            connections = [each for each in self._connections if each.donor == donor]
        since = time.monotonic() - silent_s
        return any(each.is_waiting for each in connections) and all(each.heard_at < since for each in connections)

    # Reading from one connection -------------------------------------------------------------------

    def _start_reading(self, donor: Peer, indices: range) -> None:
        for index in indices:
            threading.Thread(
                target=self.read, args=(donor, index), name=f"fetch from {donor.name}", daemon=True
            ).start()

    def read(self, donor: Peer, index: int = 0) -> None:
        """Download chunks over one connection until none is left to request from this peer. Runs in a thread.

        The first connection also gets the manifest, and shows whether the donor is so distant that it needs more.
        """
        connection = self._idle.take(donor) or DonorConnection(donor, self._io_s)
        with self._changed:
            self._connections.append(connection)
        is_reusable = False
        try:
            connection.ensure_usable()
            if index == 0:
                if not (is_nearby(connection.sock) or is_local(connection.sock)):
                    self._start_reading(donor, range(_MIN_CONNECTIONS, self._num_distant_connections))
                self._register(connection, donor)
            self._read(connection, donor)
            is_reusable = donor.name not in self._errors
        except Exception as e:  # such as from a malformed reply, or a lack of memory
            self._fail(donor, e)
        finally:
            with self._changed:
                self._connections.remove(connection)
                if is_reusable:
                    self._idle.keep(connection)
                else:
                    connection.close()
                self._changed.notify_all()

    def _read(self, connection: DonorConnection, donor: Peer) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: donor.name in self._manifests or self._has_finished_with(donor))
                if self._has_finished_with(donor):
                    return
                if (chunk := self._scheduler.next(donor.name, time.monotonic())) is None:
                    self._changed.wait(_PAUSE_S)
                    continue
                hashes = self._scheduler.offers[donor.name]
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
                        self._check_complete()
            finally:
                with self._changed:
                    if not is_duplicate:
                        self._writing.discard(chunk)
                    self._changed.notify_all()

    def _register(self, connection: DonorConnection, donor: Peer) -> None:
        """Read and validate a peer's list of tensors and chunk hashes (manifest)."""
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
        if len(hashes) != count_chunks(size):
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

    def _get_manifest(self, connection: DonorConnection) -> bytearray:
        """Download a peer's list of tensors and chunk hashes, retrying while the peer prepares it.

        The donor learns of this client from the same quorum, so it may not know of the payload yet.
        """
        until = time.monotonic() + self._missing_s
        while True:
            wait_s = min(self._missing_s / 4, MAX_HOLD_S)
            response = _get(connection, f"/{self._name}/manifest", {WAIT_HEADER: str(round(1000 * wait_s))})
            if response.status == 200:
                break
            if self._done.is_set() or (response.status == 404 and time.monotonic() > until):
                raise TransferError("the peer doesn't have the requested state")
            time.sleep(_PAUSE_S)
        if response.length is None or response.length > _MAX_MANIFEST:
            raise TransferError(
                f"the peer's state manifest is too large: the limit is {_MAX_MANIFEST >> 20} MiB, or about 500,000 "
                "tensors; combine small tensors into fewer large ones"
            )
        body = bytearray(response.length)
        connection.read_into(response, memoryview(body), self._record_progress)
        return body

    def _get_into(self, connection: DonorConnection, chunk: int, buffer: memoryview) -> None:
        """Download a chunk directly into `buffer`, retrying while the peer is busy."""
        while (response := _get(connection, f"/{self._name}/{chunk}")).status == 503 and not self._done.is_set():
            time.sleep(_PAUSE_S)
        if response.status != 200:
            raise TransferError("the peer no longer has the requested state")
        if response.length != len(buffer):
            raise TransferError(
                f"chunk {chunk} of the peer's state has {response.length} bytes: expected {len(buffer)}"
            )
        connection.read_into(response, buffer, self._record_progress)

    def _record_progress(self) -> None:
        self._progress_at = time.monotonic()

    def _chunk_view(self, chunk: int) -> memoryview:
        assert self._body is not None
        return chunk_of(self._body, chunk)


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


def _get(connection: DonorConnection, path: str, headers: Mapping[str, str] = {}) -> http.client.HTTPResponse:
    """Send a GET, and return the response.

    Raises:
        TransferError: The request was rejected.
    """
    response = connection.get(path, headers)
    if response.status not in (200, 404, 503):
        raise TransferError(
            f"the peer answered the request for its state with HTTP {response.status} {response.reason}"
        )
    return response
