"""A process group over TCP connections, whose operations run in the background and can be aborted at any moment.

Its only operation is the *swap*, in which each member sends one message to each other member. All members start their
swaps in the same order. One thread sends to each peer, and one receives from it.
"""

import threading
from collections.abc import Callable, Mapping
from functools import partial
from queue import SimpleQueue

from outlast.core.network import tcp_info
from outlast.core.replication.transport.packing import Packer
from outlast.core.replication.transport.rendezvous import Connections
from outlast.core.replication.transport.streams import Stream
from outlast.utils.background import DaemonThreadPool

ABORTED = "the process group was aborted"
CLOSED = "a connection between groups was closed"


class Swap:
    """A swap in flight. Once it has ended, with or without an `error`, no thread uses its buffers."""

    def __init__(self, num_transfers: int) -> None:
        self.error = ""
        self._remaining = num_transfers
        self._counting = threading.Lock()
        self._running = threading.Lock()  # which is much cheaper than an `Event`
        self._running.acquire()

    def end_transfer(self, error: str) -> None:
        """Record that one message has been sent or received, or why it hasn't."""
        with self._counting:
            self.error = self.error or error
            self._remaining -= 1
            if not self._remaining:
                self._running.release()

    def wait(self, timeout_s: float) -> bool:
        """Wait until the swap has ended, and return whether it has."""
        return not self._remaining or self._running.acquire(timeout=timeout_s)


_Queue = SimpleQueue[tuple[Swap, Callable[[], None]] | None]


class TcpGroup:
    """The connections of one member to all others. The first error ends all of them, so the peers fail too.

    Args:
        outgoing: The connections on which this member sends.
        incoming: The connections on which it receives.
        threads: Run the stripes of large messages.
        packer: Packs the messages to other hosts.
    """

    def __init__(self, outgoing: Connections, incoming: Connections, threads: DaemonThreadPool, packer: Packer) -> None:
        self.outgoing = {peer: Stream(connections, threads, packer) for peer, connections in outgoing.items()}
        self.incoming = {peer: Stream(connections, threads, packer) for peer, connections in incoming.items()}
        self.remote_peers = [peer for peer, stream in self.outgoing.items() if not stream.is_local]
        self._packer = packer
        self._num_swaps = 0
        self.error = ""
        """Why this group was aborted, if it was."""
        self.unreachable: Mapping[str, str] = {}
        """The members that have caused this; see `TransportError`."""
        self.aborted = threading.Event()
        self._lock = threading.RLock()
        """Keeps an abort from overlapping with the start of a swap, or with the closing of a descriptor."""
        self._queues = {stream: _Queue() for stream in (*self.outgoing.values(), *self.incoming.values())}
        self._threads = {
            stream: threading.Thread(target=self._work, args=(stream,), name="exchange", daemon=True)
            for stream in self._queues
        }
        for thread in self._threads.values():
            thread.start()

    def swap(
        self,
        messages: Mapping[int, memoryview],
        buffers: Mapping[int, memoryview],
        ready: Callable[[], None] | None = None,
    ) -> Swap:
        """Start sending a message to each peer, and receiving one from each.

        Args:
            messages: What to send, by peer.
            buffers: Where to receive, by peer. Each has the size of its message.
            ready: Blocks until the messages may be read.
        """
        remote = {id(messages[peer]): messages[peer] for peer in self.remote_peers}
        is_shared = len(remote) < len(self.remote_peers)
        packed = {key: self._packer.prepare(message, is_shared) for key, message in remote.items()}

        def send(stream: Stream, number: int, message: memoryview) -> None:
            if ready:
                ready()
            stream.send(number, message, None if stream.is_local else packed[id(message)])

        swap = Swap(len(messages) + len(buffers))
        with self._lock:
            self._num_swaps += 1
            for peer, message in messages.items():
                stream = self.outgoing[peer]
                self._enqueue(stream, swap, partial(send, stream, self._num_swaps, message))
            for peer, buffer in buffers.items():
                stream = self.incoming[peer]
                self._enqueue(stream, swap, partial(stream.receive, self._num_swaps, buffer))
        return swap

    def abort(self, reason: str = ABORTED, unreachable: Mapping[str, str] = {}) -> None:
        """Make all pending and later swaps fail, and let the threads end. Thread-safe."""
        with self._lock:
            if self.error:
                return
            self.unreachable = unreachable
            self.error = reason
            self.aborted.set()
            for stream, queue in self._queues.items():
                stream.shut_down()
                queue.put(None)

    def close(self) -> None:
        """Abort, and wait until nothing is written to any buffer, which a socket that is shut down doesn't delay."""
        self.abort()
        for stream in self.incoming.values():
            self._threads[stream].join()

    def _enqueue(self, stream: Stream, swap: Swap, transfer: Callable[[], None]) -> None:
        if self.error:
            swap.end_transfer(self.error)
        else:
            self._queues[stream].put((swap, transfer))

    def _work(self, stream: Stream) -> None:
        while task := self._queues[stream].get():
            swap = task[0]
            error = self.error or self._run(task[1])
            del task  # first, because a buffer is reused only when nothing refers to it
            swap.end_transfer(error)
        with self._lock:
            for connection in stream.connections:
                connection.close()

    def _run(self, transfer: Callable[[], None]) -> str:
        """Run a transfer, and return why it has failed, or "". An exception would keep its buffer alive."""
        try:
            transfer()
        except OSError as e:
            self.abort(CLOSED if e.errno else str(e))
        except Exception as e:  # such as a GPU's, which must reach the waiting thread too
            self.abort(f"{type(e).__name__}: {e}")
        else:
            return ""
        return self.error

    # What the kernel and the clocks show -----------------------------------------------------------

    def has_lost_peer(self) -> bool:
        """Return whether a peer has left, or this member has aborted, even if no swap is in flight."""
        return any(tcp_info.has_ended(stream.connections[0]) for stream in self.incoming.values())

    def sending(self, within_s: float) -> list[int]:
        """Return the peers on other hosts from which data has arrived within the last `within_s` seconds."""
        return [
            peer
            for peer in self.remote_peers
            if any(tcp_info.has_received(each, within_s) for each in self.incoming[peer].connections)
        ]

    def measure_links(self) -> dict[int, tuple[int, float]]:
        """Return what `SendingMeter.take` finds for each peer on another host, and tell the packer the rate to all."""
        if self.error or not self.remote_peers:
            return {}
        streams = {peer: self.outgoing[peer] for peer in self.remote_peers}
        by_peer = {peer: measured for peer, stream in streams.items() if (measured := stream.meter.take())}
        totals = list(by_peer.values()) or [stream.measure_writes() for stream in streams.values()]
        self._packer.record_link(sum(num_bytes for num_bytes, _ in totals), max(seconds for _, seconds in totals))
        return by_peer

    def is_limited_by_encryption(self) -> bool:
        """Return whether encrypted messages have kept a core busy for most of the time in which they arrived."""
        cpu_s = sum(stream.cpu_s for stream in self._queues if stream.is_encrypted)
        return cpu_s > max(stream.busy_s for stream in self.incoming.values()) / 2
