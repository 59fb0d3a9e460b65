"""The abortable process group that carries gradients between replica groups.

A peer may die in the middle of a collective. The survivors must then get an error promptly, and form a new process
group without restarting. `CrossGroupTransport` is such a group. It connects this rank to the rank with the same number
in each other replica group, so within this file a *rank* is a replica group's position among the members.

There is one primitive, the *swap*: an all-to-all that sends `give[r]` to each peer r and receives `take[r]` from it. It
runs over TCP or NCCL. The all-reduce (`add`) consists of one or two swaps over TCP. Starting an operation returns a
`Wait`, a function that blocks until the operation is complete or raises `TransportError`.

The gradient accumulators use the transport through a `TimedExchange`, which chooses each operation's timeout. Over TCP
it starts again whenever bytes pass between hosts, so a slow transfer never times out.
"""

import gc
import math
import os
import statistics
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.distributed import AllToAllOptions

from outlast.config import host_and_port
from outlast.config.timeouts import Timeouts
from outlast.core.gradients.exchange.interface import Wait
from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.core.parallel import first_line
from outlast.core.parallel.devices import set_thread_device
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.transport.errors import TransportError
from outlast.core.replication.transport.packing import Packer
from outlast.core.replication.transport.path_monitor import PathMonitor
from outlast.core.replication.transport.process_groups import Nccl, PinnedCopies, connect_store
from outlast.core.replication.transport.rank_network import RankNetwork
from outlast.core.replication.transport.rendezvous import Rendezvous
from outlast.core.replication.transport.tcp_group import ABORTED, CLOSED, TcpGroup
from outlast.utils.background import DaemonThreadPool
from outlast.utils.host.sockets import is_loopback

CONNECTIONS = 8
"""The TCP connections over which a rank spreads its data. Clouds limit each to 5 or 10 Gbit/s, and a distant path that
loses packets limits each to a few Mbit/s."""
MAX_DIRECT_BYTES = 1 << 17
"""The most that a rank sends in total to all-reduce integers in one swap, instead of two with fewer bytes."""
STALL_HEARTBEATS = 3
"""After this many heartbeat timeouts without an answer, a path counts as stalled."""
_MIN_MEASURED_BYTES = 1 << 18
"""Fewer bytes in a step show the link's latency rather than its rate."""

_Callback = Callable[[], object] | None
"""Called by a waiting operation whenever its timeout starts again."""


def connections_per_peer(num_peers: int) -> int:
    """Return the number of TCP connections on which a rank sends to each of its peers on other hosts."""
    return max(1, CONNECTIONS // num_peers)


@cache
def _protect_forked_children() -> None:
    """Keep forked children, such as DataLoader workers, from collecting this process's garbage.

    It may include an aborted NCCL group, whose destructor would wait forever for threads that the child lacks.
    """
    os.register_at_fork(after_in_child=gc.freeze)


class CrossGroupTransport:
    """A process group across replica groups that can be aborted at any moment.

    TCP always connects all members, even if NCCL carries the data: it reveals a dead peer, whereas NCCL would hang.

    Args:
        network: This rank's listener.
        times: The job's timeouts.
        kind: The value of `fault_tolerance.process_group`.
        device: The device of the gradients.
    """

    def __init__(
        self, network: RankNetwork, times: Timeouts, kind: str = "gloo", device: torch.device | None = None
    ) -> None:
        _protect_forked_children()
        self.uses_nccl = kind == "nccl"
        self.rank = 0
        self.size = 1
        self._network = network
        self._times = times
        self._device = device or torch.device("cpu")
        self._copies = PinnedCopies(self._device) if self._device.type == "cuda" else None
        self._threads = DaemonThreadPool(f"exchange of {network.name}")
        self._rendezvous = Rendezvous(network, times.connect)
        self.packer = Packer()
        self._names: dict[int, str] = {}
        self._group: TcpGroup | None = None
        self._monitor: PathMonitor | None = None
        self._nccl: Nccl | None = None
        self._nccl_buffers: dict[futures.Future[str], Sequence[Tensor]] = {}
        """NCCL's operations that have neither succeeded nor been aborted, each with the tensors that it uses."""
        self._rates = deque[float](maxlen=3)
        """The last measurements of the link's speed, in bytes per second."""
        self._earlier_traffic = (0, 0)
        """The bytes that were sent and received in earlier process groups."""

    # Joining and leaving ---------------------------------------------------------------------------

    def connect(
        self, attempt: str, rank: int, members: Mapping[str, str], store: str = "", missing: Callable[[], str] = str
    ) -> None:
        """Form a process group with the same rank of the other replica groups.

        Args:
            attempt: Identifies the process group. It has never been used before.
            rank: This member's rank in it.
            members: Each member's name -> its address in the quorum, by rank. With one, nothing is connected.
            store: The host:port of NCCL's rendezvous store.
            missing: Describes a member that has already left, or returns "". `interrupt` handles later departures.

        Raises:
            TransportError: Not all members joined in time.
        """
        self.cancel()
        self.size = len(members)
        self.rank = rank
        self._names = dict(enumerate(members))
        if self.size == 1:
            return
        try:
            peers = {
                r: self._network.find_peer(name, members[name], self._network.rank) for r, name in self._names.items()
            }
        except ConnectionError as e:
            raise TransportError(str(e)) from None
        # All members must choose the same number of connections, so they all look at the address of member 0.
        is_one_enough = self.uses_nccl or is_loopback(peers[0].endpoint.private[0])
        per_peer = 1 if is_one_enough else connections_per_peer(self.size - 1)
        others = {r: peers[r] for r in self._peers()}
        outgoing, incoming = self._rendezvous.connect(attempt, rank, others, per_peer, missing)
        self._group = group = TcpGroup(outgoing, incoming, self._threads, self.packer)
        self._monitor = PathMonitor(group, others, STALL_HEARTBEATS * self._times.heartbeat)
        if departure := missing():  # `interrupt` may have found neither the rendezvous nor the group
            raise TransportError(departure)
        if self.uses_nccl:
            self._connect_nccl(group, store, attempt)

    def interrupt(self, gone: bool = False) -> None:
        """Make pending operations, and any started before the next `connect`, fail immediately. Thread-safe.

        Args:
            gone: Whether a member's process has exited. Its connections then close by themselves after delivering what
                it sent, so only a pending rendezvous is interrupted.
        """
        self._rendezvous.interrupt()
        if not gone and (group := self._group):
            group.abort()

    def cancel(self) -> None:
        """Leave the process group immediately. Pending operations fail here and on the other members.

        Their buffers may be reused when this returns.
        """
        if group := self._group:
            group.close()
        if monitor := self._monitor:
            monitor.join()
        if nccl := self._nccl:
            nccl.abort()
            futures.wait(list(self._nccl_buffers))
        traffic = self.traffic()
        self._group = self._monitor = self._nccl = None
        self._earlier_traffic = traffic
        self._nccl_buffers = {}
        self.rank = 0
        self.size = 1

    def close(self) -> None:
        """Leave the process group for good."""
        self.cancel()
        self._rendezvous.close()
        self._threads.shutdown()
        self.packer.close()

    # Collectives -----------------------------------------------------------------------------------

    def exchange(self, heartbeat: Heartbeat | None, arrival_s: float, overlaps: bool = False) -> "TimedExchange":
        """Return the `Exchange` of one attempt at a step."""
        return TimedExchange(self, heartbeat, self._times, arrival_s, overlaps)

    def add(self, tensor: Tensor, timeout_s: float, on_advance: _Callback = None) -> None:
        """All-reduce a tensor in place, summing it over the connected replica groups."""
        on_cpu = tensor.cpu()  # the same tensor if it is already on the CPU
        self.start_add(on_cpu, timeout_s, on_advance)()
        if on_cpu is not tensor:
            tensor.copy_(on_cpu)

    def start_add(self, tensor: Tensor, timeout_s: float, on_advance: _Callback = None) -> Wait:
        """Start `add` for a contiguous CPU tensor, and return a function that waits for the rest of it."""
        rank = self.rank
        if (group := self._group) is None:
            return lambda: None
        peers = list(group.outgoing)
        start_swap = partial(self._start_tcp_swap, group, timeout_s, on_advance)

        # Integers give the same sum in any order, so each member can add up all tensors by itself, after one swap.
        if tensor.dtype is torch.int64 and (len(peers) == 1 or tensor.nbytes * len(peers) <= MAX_DIRECT_BYTES):
            return _start_sum(start_swap, tensor, dict.fromkeys(peers, tensor))

        # Otherwise each member sums one part (reduce-scatter), and then sends that sum to the others (all-gather).
        parts = dict(enumerate(tensor.view(-1).tensor_split(len(peers) + 1)))
        own_part = parts.pop(rank)
        wait_for_own_part = _start_sum(start_swap, own_part, {peer: parts[peer] for peer in peers})
        wait_for_own_part()  # here, because all members must start their swaps in the same order
        return start_swap(dict.fromkeys(peers, own_part), parts)

    def swap(
        self, give: Sequence[Tensor], take: Sequence[Tensor], timeout_s: float, on_advance: _Callback = None
    ) -> Wait:
        """Start an all-to-all: send `give[r]` to each peer r, and receive `take[r]` from it. Return a wait function."""
        nccl = self._nccl
        if (group := self._group) is None:  # another thread has seen a failure
            raise TransportError(ABORTED)
        peers = list(group.outgoing)
        start_swap = partial(self._start_tcp_swap, group, timeout_s, on_advance)
        if nccl:
            wait, received = self._start_nccl_swap(group, nccl, give, take, timeout_s)
        elif self._copies:  # GPU tensors travel over TCP through pinned memory
            sent, ready = self._copies.start_copies([give[r] for r in peers])
            received = {r: self._copies.buffer_for(take[r]) for r in peers}
            outgoing = dict(zip(peers, sent, strict=True))
            wait = start_swap(outgoing, received, ready)
        else:  # CPU tensors are sent and received in place
            return start_swap({r: give[r] for r in peers}, {r: take[r] for r in peers})

        def wait_and_copy() -> None:
            wait()
            for r in peers:
                if received[r] is not take[r]:
                    take[r].copy_(received[r], non_blocking=True)

        return wait_and_copy

    def _peers(self) -> list[int]:
        """Return the other ranks, starting with the next, so that they don't all send to the same one first."""
        return [(self.rank + i) % self.size for i in range(1, self.size)]

    def _start_tcp_swap(
        self,
        group: TcpGroup,
        timeout_s: float,
        on_advance: _Callback,
        give: Mapping[int, Tensor],
        take: Mapping[int, Tensor],
        ready: Callable[[], None] | None = None,
    ) -> Wait:
        """Start a swap of CPU tensors over TCP, and return a function that waits for it.

        A peer that exits after it has done its part fails only the next swap, because this one may end the step.
        """
        swap = group.swap(_as_bytes(give), _as_bytes(take), ready)

        def wait() -> None:
            since = time.monotonic()
            while not swap.wait(self._times.heartbeat_interval / 5):
                if group.error:  # a sending thread may be waiting for the GPU
                    raise TransportError(group.error, group.unreachable)
                if (monitor := self._monitor) and monitor.advanced_at > since:
                    since = monitor.advanced_at
                    if on_advance:
                        on_advance()
                if time.monotonic() > since + timeout_s:
                    raise TransportError(f"timed out after waiting {timeout_s:.3g} s for another group")
            if swap.error:
                raise TransportError(swap.error, group.unreachable)

        return wait

    # NCCL ------------------------------------------------------------------------------------------

    def _connect_nccl(self, group: TcpGroup, store: str, attempt: str) -> None:
        """Form the NCCL process group, while the TCP connections of `group` reveal any peer that dies meanwhile."""
        self._nccl = nccl = Nccl(timedelta(seconds=self._times.phase), self._device)
        rank = self.rank
        size = self.size

        def connect() -> None:
            address = host_and_port(f"http://{store}")
            nccl.connect(connect_store(address, attempt, nccl.timeout), rank, size)

        if error := self._wait_for_nccl(group, self._submit(connect)):
            raise TransportError(f"not all {size} groups connected: {error}")

    def _start_nccl_swap(
        self, group: TcpGroup, nccl: Nccl, give: Sequence[Tensor], take: Sequence[Tensor], timeout_s: float
    ) -> tuple[Wait, dict[int, Tensor]]:
        """Start a swap as one all-to-all, because NCCL's sends would wait for each other.

        Its tensors are kept until it has succeeded, or until `cancel` has aborted it. torch releases an input when
        `wait()` begins, which is safe only if the stream that allocated it is the one that waits. Here a side stream
        waits, so the next tensor on the training stream could overwrite the data that is being sent.

        Returns:
            A function that waits for the swap, and the tensor in which each peer's data arrives.
        """
        me = self.rank
        receive_sizes = [0 if r == me else len(t) for r, t in enumerate(take)]
        send_sizes = [0 if r == me else len(t) for r, t in enumerate(give)]
        incoming = take[me].new_empty(sum(receive_sizes))
        outgoing = torch.cat([t.to(incoming.device) for r, t in enumerate(give) if r != me])
        try:
            work = nccl.backend.alltoall_base(incoming, outgoing, receive_sizes, send_sizes, AllToAllOptions())
        except RuntimeError as e:
            raise TransportError(first_line(e)) from None

        def finish() -> None:
            with nccl.waiting():
                work.wait(timedelta(seconds=timeout_s))
            if nccl.aborted:
                raise TransportError(ABORTED)

        future = self._submit(finish)
        self._nccl_buffers[future] = incoming, outgoing

        def wait() -> None:
            if error := self._wait_for_nccl(group, future):
                raise TransportError(error)
            self._nccl_buffers.pop(future, None)  # another thread may have cancelled

        return wait, dict(enumerate(incoming.split(receive_sizes)))

    def _submit(self, call: Callable[[], Any]) -> futures.Future[str]:
        """Run a blocking call of NCCL in a thread that can be abandoned. The result is its error message, or ""."""

        def run() -> str:  # an exception's traceback would keep the process group and the buffers alive
            try:
                set_thread_device(self._device)
                call()
            except Exception as e:  # any error must reach the waiting thread
                return first_line(e)
            return ""

        return self._threads.submit(run)

    def _wait_for_nccl(self, group: TcpGroup, future: futures.Future[str]) -> str:
        """Return the result of `_submit`, or raise `TransportError` if the TCP connections show that a peer is lost."""
        while not futures.wait([future], self._times.heartbeat_interval / 5).done:
            if group.has_lost_peer() and not futures.wait([future], self._times.heartbeat_interval / 2).done:
                raise TransportError(CLOSED)
        return future.result()

    # Measurements ----------------------------------------------------------------------------------

    def measure_rate(self) -> dict[str, tuple[int, float]]:
        """Measure the paths to the peers on other hosts. Call it once in each step.

        Returns:
            Each such member's name -> the bytes delivered to it since the last call, and the seconds for which they
            have waited for the network; see `SendingMeter`. It is empty with NCCL, after an error, and if the kernel
            has no statistics.
        """
        if self.uses_nccl or (group := self._group) is None:
            return {}
        by_peer = group.measure_links()
        num_bytes = sum(each for each, _ in by_peer.values())
        if num_bytes >= _MIN_MEASURED_BYTES:
            self._rates.append(num_bytes / max(1e-6, *(seconds for _, seconds in by_peer.values())))
        return {self._names[peer]: measured for peer, measured in by_peer.items()}

    def rate(self) -> float:
        """Return the median of the last few rates to other hosts, or infinity if there are none, as with NCCL."""
        return statistics.median_high(self._rates) if self._rates else math.inf

    def sending(self, within_s: float) -> list[str]:
        """Return the members on other hosts from which data arrived within the last `within_s` seconds. Thread-safe."""
        names = self._names
        peers = group.sending(within_s) if (group := self._group) else []
        return [names[peer] for peer in peers if peer in names]

    def traffic(self) -> tuple[int, int]:
        """Return the bytes that this rank's collectives have sent and received over TCP."""
        sent, received = self._earlier_traffic
        if group := self._group:
            sent += sum(stream.num_bytes for stream in group.outgoing.values())
            received += sum(stream.num_bytes for stream in group.incoming.values())
        return sent, received

    def is_limited_by_encryption(self) -> bool:
        """Return whether the current process group would be clearly faster without encryption."""
        return self._group is not None and self._group.is_limited_by_encryption()


def _start_sum(start_swap: Callable[..., Wait], total: Tensor, give: Mapping[int, Tensor]) -> Wait:
    """Start to send `give[r]` to each peer r. Return a function that waits, and adds what they sent to `total`."""
    summands = {peer: torch.zeros_like(total) for peer in give}
    wait = start_swap(give, summands)

    def wait_and_add() -> None:
        wait()
        for summand in summands.values():
            total.add_(summand)

    return wait_and_add


def _as_bytes(tensors: Mapping[int, Tensor]) -> dict[int, memoryview]:
    """Return the memory of each peer's tensor. Peers that have the same tensor get the same object."""
    views: dict[int, memoryview] = {}
    for tensor in tensors.values():
        if id(tensor) not in views:
            assert tensor.is_cpu and tensor.is_contiguous()
            views[id(tensor)] = tensor_bytes(tensor) if tensor.numel() else memoryview(bytearray())
    return {peer: views[id(tensor)] for peer, tensor in tensors.items()}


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
        self._transport = transport
        self.heartbeat = heartbeat
        self._timeouts = timeouts
        self._arrival_s = arrival_s
        self._swap_s = arrival_s if overlaps else timeouts.exchange
        self.rank = transport.rank
        self.size = transport.size

    def add(self, tensor: Tensor) -> None:
        self._check_size()
        self._transport.add(tensor, *self._begin(self._arrival_s))

    def start_add(self, tensor: Tensor) -> Wait:
        self._check_size()
        return self._transport.start_add(tensor, *self._begin(self._arrival_s))

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        return self._transport.swap(give, take, *self._begin(self._swap_s))

    def _check_size(self) -> None:
        """Raise if the process group is gone, whose transport would take this group's values for the sum."""
        if self._transport.size != self.size:
            raise TransportError(ABORTED)

    def _begin(self, timeout_s: float) -> tuple[float, _Callback]:
        """Announce the next operation. Return its timeout, and the function that announces it again."""
        self._announce(timeout_s)
        return timeout_s, partial(self._announce, timeout_s)

    def _announce(self, timeout_s: float) -> None:
        """Tell the watchdog how long an operation may block from now on."""
        if heartbeat := self.heartbeat:
            heartbeat.expect(timeout_s + 2 * self._timeouts.exchange, stuck=self._timeouts.exchange)
