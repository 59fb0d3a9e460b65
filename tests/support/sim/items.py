"""A simulated replica group whose steps begin with `step.map`. It models `core/replication/item_sharing.py`."""

from collections.abc import Callable, Iterator

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.items import ItemClient, ItemQueue, ItemReply, ItemRequest
from sim.custom_loop import CustomLoopReplica
from sim.model import Snapshot, mix
from sim.process import SimCoroutine
from sim.scenario import draw_with_items
from sim.world import World

Key = tuple[int, str, int]
"""The step of a queue, a name that identifies its items and the weights, and the number of items."""


class QueueReplica(CustomLoopReplica):
    """A custom loop that hosts queues of items, and takes items from its peers'."""

    def __init__(self, world: World, group: int, uid: int, name: str) -> None:
        super().__init__(world, group, uid, name)
        self.queues: dict[Key, ItemQueue] = {}

    def update(self, effect: effects.ApplyUpdate) -> SimCoroutine:
        """Apply an update, and drop the results that no peer can need any more."""
        applied = yield from super().update(effect)
        first_kept = min(self.cached_from or self.step, self.step)
        self.queues = {key: queue for key, queue in self.queues.items() if key[0] >= first_kept}
        return applied

    def take_items(self, key: Key, client: ItemClient, compute: Callable[[int], SimCoroutine]) -> SimCoroutine:
        """Claim and compute items until a second thread has received the results of all, and return those."""
        w = self.world

        def receive() -> Iterator[float]:
            while not client.is_complete:
                yield from self._exchange(key, client, claims=False)
                yield 0.0 if client.is_complete else w.between(0.0, w.times.beat)

        self._run_thread(receive())
        while not client.is_complete:
            yield from self._exchange(key, client, claims=True)
            if client.current is None:
                yield w.times.beat
            else:
                client.on_computed((yield from compute(client.current)))
        self._queue(key).complete(client.results)
        return [client.results[item] for item in range(key[2])]

    def _run_thread(self, thread: Iterator[float]) -> None:
        """Advance a second thread, which pauses with its process but not with a stalled main thread."""
        w = self.world
        if not self.dead and (seconds := w.silence(self, self) or next(thread, None)) is not None:
            w.after(seconds, self._run_thread, thread)

    def _exchange(self, key: Key, client: ItemClient, claims: bool) -> SimCoroutine:
        """Send one request to the host. The request or the reply may be lost."""
        w = self.world
        name = client.host
        request = client.request(claims)
        host = self if name == self.name else w.by_address(self.protocol.peers[name])
        assert isinstance(host, QueueReplica)
        if host is self:
            return client.on_reply(name, self._answer(key, request))
        yield w.delay() + min(w.silence(self, host), w.between(w.times.heartbeat, w.times.exchange))
        reply = None if host.dead or w.silence(self, host) else host.serve_items(key, request)
        yield w.delay()
        if reply and not w.unlucky(w.scenario.transport_p / 10):
            return client.on_reply(name, reply)
        w.log(self, f"gets no answer from {name} about the items of step {key[0]}")
        w.event_counts["item host failed"] += 1
        return client.on_failure(name)

    def serve_items(self, key: Key, request: ItemRequest) -> ItemReply | None:
        """Answer a peer's request. Return None if its step is over, and the results are gone."""
        is_over = key not in self.queues and key[0] <= self.step
        return None if is_over else self._answer(key, request)

    def _answer(self, key: Key, request: ItemRequest) -> ItemReply:
        w = self.world
        return self._queue(key).on_request(request, w.now, lambda n: all(p.name != n for p in w.alive if w.beats(p)))

    def _queue(self, key: Key) -> ItemQueue:
        if key not in self.queues:
            self.queues[key] = ItemQueue(key[2], 2 * self.world.times.heartbeat)
        return self.queues[key]


class ItemReplica(QueueReplica):
    """A custom loop whose microbatches and update depend on the results of items, which the groups divide."""

    draw = staticmethod(draw_with_items)

    def __init__(self, world: World, group: int, uid: int, name: str) -> None:
        super().__init__(world, group, uid, name)
        self.results: list[bytes] = []
        """The results of the current step, once all have arrived. Each begins with the weights that produced it."""
        self._replayed_lineage = ""

    @property
    def inputs(self) -> int:
        """The number on which the gradients of the current step depend: the weights and the results."""
        return mix(self.state, *map(int, b" ".join(self.results).split()))

    def exchange_summaries(self, effect: effects.ExchangeSummaries) -> SimCoroutine:
        """Exchange the summaries of the step's batches, after its items."""
        yield from self.divide(self.protocol.lineage)
        self.protocol.record_items(f"{self.inputs:x}")
        return (yield from super().exchange_summaries(effect))

    def compute(self, effect: effects.Compute) -> SimCoroutine:
        """Compute the given microbatches, after the step's items unless this is a retry."""
        yield from self.divide(self.protocol.lineage)
        self.protocol.record_items(f"{self.inputs:x}")
        return (yield from super().compute(effect))

    def receive_update(self, effect: effects.FetchUpdate) -> SimCoroutine:
        """Fetch a missed update from a peer, and note the lineage that it continues."""
        self._replayed_lineage = effect.lineage
        return (yield from super().receive_update(effect))

    def update(self, effect: effects.ApplyUpdate) -> SimCoroutine:
        """Check the step's results, add them to the state, and apply the update. A replayed step fetches them first."""
        yield from self.divide(self._replayed_lineage)
        if any(int(result.split()[0]) != self.state for result in self.results):
            self.world.fail("items", f"{self.name} commits step {self.step + 1} with results of other weights")
        applied = yield from super().update(effect)
        self.results = []
        return applied

    def install(self, snapshot: Snapshot) -> None:
        """Replace the training state with a snapshot, and drop the results of the step that it ends."""
        super().install(snapshot)
        self.results = []

    def divide(self, lineage: str) -> SimCoroutine:
        """Get the results of the step's items, unless this group has them."""
        if self.results:
            return
        w = self.world
        c = self.world.scenario

        def compute_item(item: int) -> SimCoroutine:
            yield self.microbatch_s * w.between(0.2, 3.0)
            w.event_counts["item"] += 1
            return f"{self.state} {item} {0 if c.is_reproducible else w.rng.getrandbits(30)}".encode()

        client = ItemClient(self.name, [*self.protocol.peers], c.items)
        self.results = yield from self.take_items((self.step + 1, lineage, c.items), client, compute_item)
