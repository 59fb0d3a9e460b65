"""The abortable process group that carries gradients between replica groups."""

import gc
import math
import os
import socket
import statistics
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent import futures
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch
from torch.distributed import AllreduceOptions, AllToAllOptions, ReduceOp, Work

from outlast.config import host_and_port
from outlast.config.timeouts import Timeouts
from outlast.gradients.accumulator import Wait
from outlast.gradients.numerics.sum_codec import PACKING_RATE
from outlast.parallel import first_line
from outlast.parallel.devices import set_thread_device
from outlast.replication.lighthouse.heartbeat import Heartbeat
from outlast.replication.transport.process_groups import Gloo, Nccl, PinnedCopies, connect_store
from outlast.utils.background import DaemonThreadPool
from outlast.utils.cpu_cores import deprioritize_gloo_threads
from outlast.utils.sockets import (
    TrafficCounter,
    all_open,
    any_open,
    count_unanswered,
    delivery_rate,
    has_peer,
    hosts_sending_data,
    is_loopback,
    open_sockets,
    shut_down,
)

CONNECTIONS = 8
"""The TCP connections over which a rank spreads its data on a fast link. Clouds limit each to 5 or 10 Gbit/s."""
FAST_RATE = PACKING_RATE
"""Bytes per second from which a link counts as fast. On a slower one, several connections would only compete."""
MAX_DIRECT_BYTES = 1 << 17
"""The most that a rank sends in total to all-reduce integers directly, instead of through Gloo's ring."""


class TransportError(Exception):
    """Communication between groups failed. `unanswered` is the number of connections that stopped responding."""

    def __init__(self, reason: str, unanswered: int = 0) -> None:
        super().__init__(reason)
        self.unanswered = unanswered


@cache
def _protect_forked_children() -> None:
    """Keep forked children, such as DataLoader workers, from collecting this process's garbage.

    It may include an aborted process group, whose destructor would wait forever for threads that the child lacks.
    """
    os.register_at_fork(after_in_child=gc.freeze)


class CrossGroupTransport:
    """A process group across replica groups that can be aborted at any moment.

    Gloo always connects all members, even if NCCL carries the data: Gloo reveals a dead peer, whereas NCCL would hang.

    Args:
        name: This member's name.
        times: The job's timeouts.
        kind: The value of `fault_tolerance.process_group`.
        device: The device of the gradients.
        host: The local address for Gloo's connections. If empty, torch chooses one.
    """

    def __init__(
        self, name: str, times: Timeouts, kind: str = "gloo", device: torch.device | None = None, host: str = ""
    ) -> None:
        _protect_forked_children()
        self._times, self._host, self._threads = times, host, DaemonThreadPool(f"exchange of {name}")
        self._device = device or torch.device("cpu")
        self.uses_nccl = kind == "nccl"
        self._copies = PinnedCopies(self._device) if self._device.type == "cuda" else None
        self._group: Gloo | None = None
        self._nccl: Nccl | None = None
        self._sockets: dict[int, str] = {}
        self._joining: Callable[[], dict[int, str]] | None = None  # during a rendezvous: returns its sockets so far
        self._connected = futures.Future[None]()
        self._pending: dict[futures.Future[str], Sequence[torch.Tensor]] = {}
        """The operations that have neither succeeded nor been aborted, each with the buffers that NCCL uses for it."""
        self._swaps, self._rates, self._is_fast = 0, deque[int](maxlen=3), False
        self.traffic = TrafficCounter().total
        """Returns the bytes that this process has sent and received."""
        self.rank, self.size = 0, 1

    def connect(
        self, store: str, prefix: str, rank: int, size: int, others: set[int], missing: Callable[[], str] = str
    ) -> None:
        """Rendezvous with the other replica groups, and form a process group with them.

        Args:
            store: The host:port of the rendezvous store.
            prefix: A key prefix that has never been used before.
            rank: This member's rank.
            size: The number of members. With 1, nothing is connected.
            others: The ports of this process's connections that don't belong to the process group.
            missing: Describes a member that has already left, or returns "". `interrupt` handles later departures.

        Raises:
            TransportError: Not all members joined in time.
        """
        self.cancel()
        self.rank, self.size, self._swaps = rank, size, 0
        if size == 1:
            return
        address = host_and_port(f"http://{store}")
        try:  # otherwise the store's client would wait twice its timeout for a dead host
            socket.create_connection(address, self._times.connect).close()
        except OSError as e:
            raise TransportError(
                f"can't reach the first of {size} groups, which hosts the rendezvous store: {e.strerror or e}",
                unanswered=1,
            ) from None
        before = open_sockets()

        def new_sockets(others: set[int]) -> dict[int, str]:
            return {fd: link for fd, link in open_sockets().items() if before.get(fd) != link and has_peer(fd, others)}

        self._joining = partial(new_sockets, others - {address[1]})
        per_peer = 1 if self.uses_nccl or is_loopback(self._host) else max(1, CONNECTIONS // (size - 1))
        group = Gloo(timedelta(seconds=self._times.connect), self._threads, self._host, per_peer)
        if departure := missing():
            self._joining = None
            raise TransportError(departure)
        self._connected = self._rendezvous(group, address, prefix, rank, size)
        try:
            self._connected.result(self._times.connect)
            self._group = group
            deprioritize_gloo_threads()
        except (TransportError, futures.TimeoutError) as e:
            raise TransportError(
                str(e) or f"not all {size} groups connected within {self._times.connect:g} s"
            ) from None
        finally:
            self._sockets, self._joining = new_sockets(others | {address[1]}), None
        if self.uses_nccl:
            self._nccl = Nccl(timedelta(seconds=self._times.phase), self._device)
            self._wait_for(self._rendezvous(self._nccl, address, f"{prefix}/nccl", rank, size))

    def _rendezvous(
        self, group: Gloo | Nccl, address: tuple[str, int], prefix: str, rank: int, size: int
    ) -> futures.Future[None]:
        """Start a rendezvous in a thread that can be abandoned.

        If a member dies meanwhile, Gloo waits for several times its timeout and can't be interrupted. Whatever it
        eventually connects is closed when the thread drops its last reference.
        """
        future = futures.Future[None]()

        def rendezvous() -> None:
            error = None
            try:
                group.connect(connect_store(address, prefix, group.timeout), rank, size)
            except Exception as e:
                error = TransportError(f"not all {size} groups connected: {first_line(e)}")
            with suppress(futures.InvalidStateError):  # the rendezvous was abandoned
                future.set_exception(error) if error else future.set_result(None)

        self._threads.submit(rendezvous)
        return future

    def exchange(self, heartbeat: Heartbeat | None, arrival_s: float, overlaps: bool = False) -> "TimedExchange":
        """Return the `Exchange` of one attempt at a step."""
        return TimedExchange(self, heartbeat, self._times, arrival_s, overlaps)

    def add(self, tensor: torch.Tensor, timeout_s: float) -> None:
        """All-reduce a tensor in place, summing it over the connected replica groups."""
        on_cpu = tensor.cpu()  # the same tensor if it is already on the CPU
        self.start_add(on_cpu, timeout_s)()
        if on_cpu is not tensor:
            tensor.copy_(on_cpu)

    def start_add(self, tensor: torch.Tensor, timeout_s: float) -> Wait:
        """Start `add` for a CPU tensor, and return a function that waits for it."""
        if (group := self._group) is None:
            return lambda: None
        if tensor.dtype is torch.int64 and tensor.nbytes * (self.size - 1) <= MAX_DIRECT_BYTES:
            return self._start_direct_add(group, tensor, timeout_s)
        options = AllreduceOptions()
        options.reduceOp = ReduceOp(ReduceOp.SUM)
        options.timeout = timedelta(seconds=timeout_s)
        return self._start((backend.allreduce([tensor], options) for backend in group.backends[:1]), timeout_s)

    def _start_direct_add(self, group: Gloo, tensor: torch.Tensor, timeout_s: float) -> Wait:
        """Send integers to all peers at once. A ring of N groups would take 2 (N - 1) hops, one after the other."""
        received = {peer: torch.zeros_like(tensor) for peer in self._peers()}
        wait = self._start(group.all_gather(tensor, received), timeout_s)

        def wait_and_add() -> None:
            wait()
            for summand in received.values():
                tensor.add_(summand)

        return wait_and_add

    def _peers(self) -> list[int]:
        """Return the other ranks, starting with the next, so that they don't all send to the same one first."""
        rank, size = self.rank, self.size
        return [(rank + i) % size for i in range(1, size)]

    def swap(self, give: Sequence[torch.Tensor], take: Sequence[torch.Tensor], timeout_s: float) -> Wait:
        """Start an all-to-all: send `give[r]` to each peer r, and receive `take[r]` from it. Return a wait function."""
        group, nccl, me = self._group, self._nccl, self.rank
        if group is None:  # another thread has seen a failure
            raise TransportError("the process group was aborted")
        peers = self._peers()
        ready, nccl_buffers = None, ()
        if nccl:  # point-to-point NCCL sends would wait for each other
            sizes = [[0 if r == me else len(t) for r, t in enumerate(ts)] for ts in (take, give)]
            out = take[me].new_empty(sum(sizes[0]))
            outgoing = torch.cat([t.to(out.device) for r, t in enumerate(give) if r != me])
            operations = (each.alltoall_base(out, outgoing, *sizes, AllToAllOptions()) for each in [nccl.backend])
            received, nccl_buffers = dict(enumerate(out.split(sizes[0]))), (out, outgoing)
        else:
            self._swaps += 1  # so that a late message can't be mistaken for another
            sent, received = [give[r] for r in peers], {r: take[r] for r in peers}
            if self._copies:
                sent, ready = self._copies.start_copies(sent)
                received = {r: self._copies.buffer_for(t) for r, t in received.items()}
            operations = group.swap(zip(peers, sent, strict=True), received.items(), self._swaps, self._is_fast)
        wait = self._start(operations, timeout_s, ready, nccl, nccl_buffers)

        def wait_and_copy() -> None:
            wait()
            for r in peers:
                if received[r] is not take[r]:
                    take[r].copy_(received[r], non_blocking=True)

        return wait_and_copy

    def _start(
        self,
        operations: Iterable[Work],
        timeout_s: float,
        ready: Callable[[], None] | None = None,
        nccl: Nccl | None = None,
        nccl_buffers: Sequence[torch.Tensor] = (),
    ) -> Wait:
        """Start a generator's operations, and return a function that waits for them.

        Args:
            operations: Starts an operation each time it is advanced.
            timeout_s: The time limit for each operation.
            ready: Blocks until the operations may start.
            nccl: The NCCL process group, if the operations run on it.
            nccl_buffers: The tensors that NCCL reads or writes. They are kept until the operations have succeeded, or
                until `cancel` has aborted them. torch releases an input when `wait()` begins, which is safe only if
                the stream that allocated it is the one that waits. Here a side stream waits, so the next tensor on
                the training stream could overwrite the data that is being sent.
        """
        pending = _PendingOperations(self._group, nccl, self._sockets, timedelta(seconds=timeout_s))
        if not ready:
            pending.begin(operations)

        def run() -> str:  # an exception's traceback would keep the process group and the buffers alive
            try:
                set_thread_device(self._device)
                if ready:
                    ready()
                    pending.begin(operations)
                with nccl.waiting() if nccl else nullcontext():
                    return pending.wait()
            except Exception as e:  # any error must reach the waiting thread
                return first_line(e)

        # Wait in a separate thread, so that this one can handle signals and abandon the operations.
        future = self._threads.submit(run)
        self._pending[future] = nccl_buffers

        def wait() -> None:
            if error := self._wait_for(future):
                raise TransportError(error)
            self._pending.pop(future, None)  # another thread may have cancelled

        return wait

    def _wait_for(self, future: futures.Future[Any]) -> Any:
        """Wait for a future or a broken connection. Gloo doesn't report a break in the middle of a message."""
        while not futures.wait([future], self._times.heartbeat_interval / 5).done:
            if not all_open(self._sockets) and not futures.wait([future], self._times.heartbeat_interval / 2).done:
                raise TransportError("a connection between groups was closed")
            if count := count_unanswered(self._sockets, self._times.connect / 2):
                raise TransportError("another group stopped responding", unanswered=count)
        return future.result()

    def measure_rate(self) -> int:
        """Measure the bytes per second sent to all peers, and return the least of the last few results, or 0."""
        if not self.uses_nccl and (measured := delivery_rate(self._sockets)):
            self._rates.append(measured)
        return min(self._rates, default=0)

    def adapt_to(self, rates: Iterable[int]) -> None:
        """Use all connections if all members' rates are high. They must call this alike, between the same two swaps."""
        self._is_fast = min(filter(None, rates), default=0) >= FAST_RATE

    def rate(self) -> float:
        """Return the median of the last few measurements, or infinity if a message must fill its receive buffer.

        NCCL needs each message's exact size in advance, and so does splitting it. Packing is impossible then.
        """
        return statistics.median_high(self._rates) if self._rates and not self._is_fast else math.inf

    def sending(self, within_s: float) -> set[str]:
        """Return the other hosts from which data arrived within the last `within_s` seconds. Thread-safe."""
        group = self._group
        return hosts_sending_data(self._sockets, within_s, len(group.backends) if group else 1)

    def interrupt(self, gone: bool = False) -> None:
        """Make pending operations, and any started before the next `connect`, fail immediately. Thread-safe.

        Args:
            gone: Whether a member's process has exited. Its connections then close by themselves after delivering what
                it sent, so only a pending rendezvous is interrupted.
        """
        if joining := self._joining:
            with suppress(futures.InvalidStateError):
                self._connected.set_exception(TransportError("a group left during the rendezvous"))
            shut_down(joining())
        elif not gone:
            shut_down(self._sockets)

    def cancel(self) -> None:
        """Leave the process group immediately. Pending operations fail here and on the other members.

        Gloo's own abort waits for a late peer, so this shuts down the connected sockets instead; the listener must stay
        open. A buffer may be reused once its wait has returned or Gloo has closed all connections.
        """
        shut_down(self._sockets)  # the peers see this
        if self._nccl:
            self._nccl.abort()
        while futures.wait(list(self._pending), 0.002).not_done and (self._nccl or any_open(self._sockets)):
            pass
        self._pending, self._sockets, self._group, self._nccl = {}, {}, None, None
        self.rank, self.size = 0, 1


class TimedExchange:
    """An `Exchange` (collectives between replica groups) that applies the timeouts of one attempt at a step.

    Args:
        transport: The connected transport.
        heartbeat: Its watchdog is told how long each operation may take. None for a background exchange.
        timeouts: The job's timeouts.
        arrival_s: How long to wait for the slowest peer. Once all have arrived, `timeouts.exchange` applies.
        overlaps: Whether peers may still be computing after they have arrived, so that `arrival_s` always applies.
    """

    def __init__(
        self,
        transport: CrossGroupTransport,
        heartbeat: Heartbeat | None,
        timeouts: Timeouts,
        arrival_s: float,
        overlaps: bool = False,
    ) -> None:
        self._transport, self.heartbeat, self._timeouts, self._arrival_s = transport, heartbeat, timeouts, arrival_s
        self._swap_s = arrival_s if overlaps else timeouts.exchange
        self.rank, self.size = transport.rank, transport.size

    def add(self, tensor: torch.Tensor) -> None:
        self._transport.add(tensor, self._announce(self._arrival_s))

    def start_add(self, tensor: torch.Tensor) -> Wait:
        return self._transport.start_add(tensor, self._announce(self._arrival_s))

    def swap(self, give: Sequence[torch.Tensor], take: Sequence[torch.Tensor]) -> Wait:
        return self._transport.swap(give, take, self._announce(self._swap_s))

    def _announce(self, timeout_s: float) -> float:
        if heartbeat := self.heartbeat:
            heartbeat.expect(timeout_s + 2 * self._timeouts.exchange, stuck=self._timeouts.exchange)
        return timeout_s


class _PendingOperations:
    """Gloo or NCCL operations in flight.

    This object keeps their process group alive, because its destructor would block on them.
    """

    def __init__(self, group: Gloo | None, nccl: Nccl | None, sockets: dict[int, str], limit: timedelta) -> None:
        self._group, self._nccl, self._sockets, self._limit = group, nccl, sockets, limit
        self._works: list[Work] = []
        self._error = ""

    def begin(self, operations: Iterable[Work]) -> None:
        """Start the operations, stopping at the first error."""
        try:
            for work in operations:
                self._works.append(work)
        except RuntimeError as e:
            self._error = first_line(e)

    def wait(self) -> str:
        """Wait once for every operation, even after an error, and return the first error or ""."""
        for work in self._works:
            if self._error:
                shut_down(self._sockets)
            try:
                work.wait(self._limit)
            except RuntimeError as e:
                self._error = self._error or first_line(e)
        if self._nccl and self._nccl.aborted:
            self._error = self._error or "the process group was aborted"
        return self._error
