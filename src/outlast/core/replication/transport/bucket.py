"""Collectives between replica groups through a bucket, for which no group needs to accept a connection.

Each collective is an all-gather. A group uploads one message, and lists the directory until it has those of the others:

    STEP.KEY.rRANK/N.gINDEX     the message of the group with this index, in collective number N since the quorum KEY
    STEP.KEY.rRANK/HASH         a part that a message names
    STEP.KEY.rRANK/left.gINDEX  says that the group has abandoned the attempt
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

import torch
from torch import Tensor

from outlast.config.timeouts import Timeouts
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.transport.bucket_store import BucketStore, Part, RejectedObjectError, pause
from outlast.core.replication.transport.errors import TransportError
from outlast.utils.background import run_into_future

PARALLEL_REQUESTS = 4


def directory_of(step: int, label: str) -> str:
    """Return the name of a directory for objects that are written after `step` commits."""
    return f"{step:08d}.{label}".replace("/", ".").replace(":", ".")


def in_parallel[T](calls: Iterable[Callable[[], T]]) -> Iterator[T]:
    """Yield the calls' results in order, with a few of them running ahead in daemon threads."""
    running = deque[Future[T]]()
    for call in calls:
        running.append(future := Future[T]())
        threading.Thread(target=run_into_future, args=(future, call), name="bucket", daemon=True).start()
        if len(running) == PARALLEL_REQUESTS:
            yield running.popleft().result()
    while running:
        yield running.popleft().result()


@dataclass(frozen=True)
class Contribution:
    """What one group has uploaded for a round: its weight in the mean, and its encoded pseudo-gradient, if any."""

    weight: int
    parts: tuple[Part, ...]
    norms: Sequence[float] = ()


@dataclass
class _Session:
    """The groups of one quorum, which take the place of a process group."""

    prefix: str
    rank: int
    size: int
    missing: Callable[[], str]
    numbers: Iterator[int] = field(default_factory=count)
    is_cancelled: bool = False


class BucketTransport:
    """The counterpart of `CrossGroupTransport` for a bucket.

    Args:
        store: The bucket's objects.
        timeouts: The job's timeouts.
        step: Returns the number of commits so far.
        is_out_of_time: Returns whether this group was asked to stop, and can't wait any longer.
    """

    uses_nccl = False

    def __init__(
        self, store: BucketStore, timeouts: Timeouts, step: Callable[[], int], is_out_of_time: Callable[[], bool]
    ) -> None:
        self.store = store
        self.step = step
        self.is_out_of_time = is_out_of_time
        self._timeouts = timeouts
        self.traffic = store.traffic
        self.session: _Session | None = None
        self.rank = 0
        self.size = 1

    def connect(
        self, attempt: str, rank: int, members: Mapping[str, str], store: str = "", missing: Callable[[], str] = str
    ) -> None:
        """Begin a session with the other groups of a quorum, without any I/O. See `CrossGroupTransport.connect`."""
        if self.session:
            self.session.is_cancelled = True
        self.session = _Session(attempt, rank, len(members), missing)
        self.size = len(members)
        self.rank = rank

    def cancel(self) -> None:
        """Abandon the session. Pending operations fail here, and those of the peers soon after."""
        session, self.session, self.rank, self.size = self.session, None, 0, 1
        if session is None:
            return
        session.is_cancelled = True
        name = f"{directory_of(self.step(), session.prefix)}/left.g{session.rank}"

        def tell_peers() -> None:
            with suppress(TransportError):  # they have time limits too
                self.store.put_message(name, None, lambda: None)

        if session.size > 1:
            threading.Thread(target=tell_peers, name="bucket", daemon=True).start()

    def exchange(self, heartbeat: Heartbeat | None, arrival_s: float, overlaps: bool = False) -> "BucketExchange":
        """Return the `Exchange` of one attempt at a round."""
        return BucketExchange(self, heartbeat, self._timeouts, arrival_s)

    def rate(self) -> float:
        """Return infinity, because only synchronous training adapts to the link's rate."""
        return math.inf


class BucketExchange(Exchange):
    """The `Exchange` of one attempt at a round, through a bucket.

    Args:
        transport: The connected transport.
        heartbeat: Its watchdog is told that the exchange is alive. None for a background exchange.
        timeouts: The job's timeouts.
        arrival_s: How long to wait for the slowest peer. Any upload by a peer, and any outage, extends the wait to
            `timeouts.exchange` from then.
    """

    def __init__(
        self, transport: BucketTransport, heartbeat: Heartbeat | None, timeouts: Timeouts, arrival_s: float
    ) -> None:
        self._transport = transport
        self.heartbeat = heartbeat
        self._timeouts = timeouts
        self._arrival_s = arrival_s
        self._store = transport.store
        self._session = transport.session or _Session("", 0, 1, str, is_cancelled=True)
        self._directory = directory_of(transport.step(), self._session.prefix)
        self.size = self._session.size
        self.rank = self._session.rank if self.size > 1 else 0  # a rank is alone if rank 0 exchanges on its behalf

    def add(self, tensor: Tensor) -> None:
        """All-reduce a small integer tensor in place, by summation."""
        if self.size > 1:
            tensor.copy_(torch.tensor(self._all_gather(tensor.tolist()), dtype=tensor.dtype, device="cpu").sum(0))

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        """Reject an all-to-all: in a bucket, one upload serves all peers. Use `publish`."""
        raise NotImplementedError

    def publish(self, weight: int, parts: Iterable[bytes], norms: Sequence[float] = ()) -> list[Contribution]:
        """Upload this group's contribution, and return those of all groups once they are uploaded too."""
        own = list(in_parallel(partial(self._store.put_part, self._directory, data, self._check) for data in parts))
        gathered = self._all_gather([weight, own, norms]) if self.size > 1 else [[weight, own, norms]]
        return [Contribution(weight, tuple(Part(*part) for part in parts), norms) for weight, parts, norms in gathered]

    def download(self, parts: Iterable[Part]) -> Iterator[bytes]:
        """Yield the verified contents of some parts, in order."""
        return in_parallel(partial(self._read, self._store.get_part, part) for part in parts)

    def _read[T](self, get: Callable[[T, Callable[[], None]], Any], reference: T) -> Any:
        try:
            return get(reference, self._check)
        except FileNotFoundError as e:
            raise RejectedObjectError(str(e)) from None

    def _all_gather(self, value: Any) -> list[Any]:
        number = next(self._session.numbers)
        names = [f"{self._directory}/{number}.g{i}" for i in range(self.size)]
        self._store.put_message(names[self.rank], value, self._check)
        others = [name for i, name in enumerate(names) if i != self.rank]
        self._wait_for(others)
        values = list(in_parallel(partial(self._read, self._store.get_message, name) for name in others))
        return [*values[: self.rank], value, *values[self.rank :]]

    def _wait_for(self, names: Sequence[str]) -> None:
        """Wait until some messages exist. A peer that leaves after uploading its own is no reason to fail."""
        began_at = time.monotonic()
        seen = set[str]()
        deadline = began_at + self._arrival_s
        while True:
            # Both are read before the listing, so that it is newer than they are.
            departure = self._session.missing()
            is_late = time.monotonic() > deadline
            found = self._store.names(self._directory, self._check)
            if not (absent := [name for name in names if name not in found]):
                return
            if departure or any(name.startswith(f"{self._directory}/left.") for name in found):
                raise TransportError(departure or "another group has abandoned the exchange")
            news_at = time.monotonic() if seen and found - seen else self._store.failed_at
            deadline = max(deadline, news_at + self._timeouts.exchange)
            seen = found
            if is_late and time.monotonic() > deadline:
                waited_s = time.monotonic() - began_at
                raise TransportError(f"{len(absent)} of {self.size} groups uploaded nothing within {waited_s:.0f} s")
            pause(time.monotonic() - began_at, self._check)

    def _check(self) -> None:
        if self._session.is_cancelled:
            raise TransportError("the exchange was aborted")
        if self._transport.is_out_of_time():
            raise TransportError("there is no time to finish the exchange before this group stops")
        if heartbeat := self.heartbeat:  # each wait here has a limit of its own
            heartbeat.expect(self._timeouts.phase, stuck=self._timeouts.exchange)
