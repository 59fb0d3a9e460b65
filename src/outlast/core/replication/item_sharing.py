"""The threads and requests with which groups divide items. `protocol/items.py` makes the decisions."""

import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, NamedTuple

from outlast.config.timeouts import Timeouts
from outlast.core.gradients import side_values
from outlast.core.replication.protocol.items import ItemClient, ItemQueue, ItemReply, ItemRequest
from outlast.core.replication.transfer.requests import PeerRequests
from outlast.core.replication.transport.rank_network import RankNetwork

MAX_EARLIER_BYTES = 1 << 30
"""The size of the results that are kept for peers which are behind."""


class Key(NamedTuple):
    """Identifies a queue.

    Attributes:
        step: The step in which the items are computed.
        name: Identifies the items and the weights.
        num_items: The number of items.
        is_window: Whether they are a window of an evaluation, whose results may be dropped before the step ends.
    """

    step: int
    name: str
    num_items: int
    is_window: bool = False


class ItemSharing:
    """Hosts this group's queues, and takes items from its peers'. Peers reach only those of rank 0.

    Args:
        name: This group's member name. On another rank than 0, `/RANK` follows it.
        timeouts: The job's timeouts.
        committed_step: Returns the number of committed steps.
        has_left: Returns whether the lighthouse has reported a member as absent.
        network: This rank's listener. None if the groups have no connections, and so divide nothing.
    """

    def __init__(
        self,
        name: str,
        timeouts: Timeouts,
        committed_step: Callable[[], int],
        has_left: Callable[[str], bool],
        network: RankNetwork | None = None,
    ) -> None:
        self._name = name
        self._timeouts = timeouts
        self._committed_step = committed_step
        self._has_left = has_left
        self._queues: dict[Key, ItemQueue] = {}
        self._dropped: set[Key] = set()
        self._current: Key | None = None
        self._changed = threading.Condition()
        """Guards the queues and the client."""
        self._requests = PeerRequests(network, "items", self.serve, timeouts) if network else None

    def close(self) -> None:
        """Close the connections to peers."""
        if self._requests:
            self._requests.close()

    def forget(self, step: int, first_kept_step: int | None) -> None:
        """Drop the results from before a committed step, unless a peer may replay their update and they are small."""
        with self._changed:
            earlier_bytes = 0
            self._dropped = {key for key in self._dropped if key.step > step}
            for key in sorted((key for key in self._queues if key.step < step), reverse=True):
                earlier_bytes += sum(map(len, self._queues[key].results.values()))
                if first_kept_step is None or key.step < first_kept_step or earlier_bytes > MAX_EARLIER_BYTES:
                    del self._queues[key]

    def divide(
        self, key: Key, peers: Mapping[str, str], results: dict[int, bytes], preferred: Sequence[int] = ()
    ) -> Generator[int | None]:
        """Yield the items that this group computes; see `Coordinator.divide`. `peers` maps names to addresses."""
        client = ItemClient(self._name, [*peers], key.num_items, preferred)
        is_over = threading.Event()
        self._current = key

        def receive() -> None:
            while not (client.is_complete or is_over.is_set()):
                self._exchange(key, client, peers, claims=False)

        (receiver := threading.Thread(target=receive, name="item results", daemon=True)).start()
        try:
            while not client.is_complete:
                if not (receiver.is_alive() or client.is_complete):
                    raise RuntimeError("the thread that receives the results of items has failed")
                self._exchange(key, client, peers, claims=True)
                with self._changed:
                    if (item := client.current) is None:
                        self._changed.wait_for(lambda: client.is_complete, self._timeouts.heartbeat_interval)
                    elif key.is_window:
                        results.update(client.results)
                yield item
                if item is not None:
                    with self._changed:
                        client.on_computed(results[item])
        finally:
            is_over.set()
        results.update(client.results)
        with self._changed:
            self._queue(key).complete(client.results)
            if "/" in self._name:  # no peer asks this rank
                del self._queues[key]
        # A host that was only paused would otherwise compute the rest alone, while its peers wait for it.
        for host in client.failed_hosts if client.host == self._name else ():
            threading.Thread(target=self._send_all, args=(key, host, peers[host], client.results), daemon=True).start()

    def _exchange(self, key: Key, client: ItemClient, peers: Mapping[str, str], claims: bool) -> None:
        with self._changed:
            host = client.host
            request = client.request(claims)
        reply = self._answer(key, request) if host == self._name else self._ask(key, host, peers[host], request)
        with self._changed:
            client.on_reply(host, reply) if reply else client.on_failure(host)
            self._changed.notify_all()

    def _send_all(self, key: Key, host: str, address: str, results: Mapping[int, bytes]) -> None:
        self._ask(key, host, address, ItemRequest(self._name, results, num_received=len(results)))

    def _ask(self, key: Key, host: str, address: str, request: ItemRequest) -> ItemReply | None:
        """Send a request to a peer, and return its answer, or None if there is none."""
        assert self._requests is not None
        message = _encode({**vars(request), "key": [*key]})
        answer = self._requests.send(host, address, message, lambda: self._has_left(host))
        return ItemReply(**_decode(answer)) if answer else None

    # As the host -----------------------------------------------------------------------------------

    def serve(self, message: bytes) -> bytes | None:
        """Answer a peer's request. Return None if the results are gone."""
        fields = _decode(message)
        key = Key(*fields.pop("key"))
        with self._changed:
            if key in self._dropped or (key not in self._queues and key.step <= self._committed_step()):
                return None
            reply = self._answer(key, ItemRequest(**fields))
        return _encode(vars(reply))

    def _answer(self, key: Key, request: ItemRequest) -> ItemReply:
        """Return a queue's answer. A request for results waits briefly for a new one."""
        with self._changed:
            queue = self._queue(key)
            known = request.num_received
            reply = queue.on_request(request, time.monotonic(), lambda name: self._has_left(name.partition("/")[0]))
            self._changed.notify_all()
            if known is None or reply.results:
                return reply
            self._changed.wait_for(lambda: len(queue.results) > known, self._timeouts.heartbeat_interval)
            return queue.on_request(request, time.monotonic())

    def _queue(self, key: Key) -> ItemQueue:
        if key not in self._queues:  # a peer may reach the items before this group does
            self._drop_old_windows()
            self._queues[key] = ItemQueue(key.num_items, 2 * self._timeouts.heartbeat)
        return self._queues[key]

    def _drop_old_windows(self) -> None:
        """Bound the memory of a long evaluation. A peer that is so far behind computes the dropped results itself."""
        num_bytes = 0
        for key in [key for key in reversed(self._queues) if key.is_window and key != self._current]:
            num_bytes += sum(map(len, self._queues[key].results.values()))
            if num_bytes > MAX_EARLIER_BYTES:
                self._dropped.add(key)
                del self._queues[key]


def _encode(fields: Mapping[str, Any]) -> bytes:
    results = fields["results"]
    return side_values.join([side_values.encode({**fields, "results": [*results]}), *results.values()])


def _decode(message: bytes) -> dict[str, Any]:
    header, *results = side_values.split(message)
    fields = side_values.decode(header)
    return fields | {"results": dict(zip(fields["results"], results, strict=True))}
