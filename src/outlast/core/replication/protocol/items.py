"""How groups divide the *items* of one `step.map` or evaluation, without I/O.

The first of `StepStateMachine.peers` *hosts* a queue. Every group claims one item at a time from it, returns the
result, and receives the others' results as they arrive. The first result of an item is final. If the host fails, the
next group takes over, and each group sends it the results that it has.

Groups that disagree on the host may end with different results. The seal of the step's all-reduce and the lineage cover
those of `step.map`, so such groups never commit together.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice

MAX_REPLY_BYTES = 64 << 20
"""A reply takes no further result once it has this size, which bounds its copies and the time to build it."""


@dataclass(frozen=True)
class ItemRequest:
    """A group's message to the host of a queue.

    Attributes:
        member: The group's name.
        results: The results that it hasn't sent to this host yet.
        current: The item that it is computing.
        num_received: How many results it has from this host, to ask for the rest. None claims an item instead.
        preferred: The items whose data it prefetches. If it has some, but none is free, it gets the last free item,
            which another group is the least likely to have prefetched.
    """

    member: str
    results: Mapping[int, bytes]
    current: int | None = None
    num_received: int | None = None
    preferred: Sequence[int] = ()


@dataclass(frozen=True)
class ItemReply:
    """The host's answer: the claimed item, unless none is free, or the next results that the group lacks."""

    item: int | None = None
    results: Mapping[int, bytes] = field(default_factory=dict)


class ItemQueue:
    """The host's record of who computes each item, and of the results.

    Args:
        count: The number of items.
        expiry_s: The items of a group that has been silent for this long are free again.

    Attributes:
        results: Item -> result, in the order of arrival.
    """

    def __init__(self, count: int, expiry_s: float) -> None:
        self.results: dict[int, bytes] = {}
        self._claimants = dict.fromkeys(range(count), "")
        """Unfinished item -> the group that has claimed it."""
        self._expires_at: dict[str, float] = {}
        self._expiry_s = expiry_s

    def on_request(
        self, request: ItemRequest, now: float, has_left: Callable[[str], bool] = lambda _: False
    ) -> ItemReply:
        """Record a group's results, and return the answer to its request.

        A hung group may still send requests. So if no item is free, a claim takes one from a group that `has_left`.
        """
        member = request.member
        claimants = self._claimants
        self._expires_at[member] = now + self._expiry_s
        for item, result in request.results.items():
            if claimants.pop(item, None) is not None:
                self.results[item] = result
        if request.current is not None and claimants.get(request.current) == "":  # an earlier host assigned it
            claimants[request.current] = member
        if request.num_received is not None:
            return ItemReply(results=self._results_from(request.num_received))
        order = chain(request.preferred, reversed(claimants)) if request.preferred else claimants
        free = (item for item in order if item in claimants and self._expires_at.get(claimants[item], now) <= now)
        overdue = (item for item, claimant in claimants.items() if claimant != member and has_left(claimant))
        if (claimed := next(chain(free, overdue), None)) is not None:
            claimants[claimed] = member
        return ItemReply(claimed)

    def _results_from(self, start: int) -> dict[int, bytes]:
        results = dict[int, bytes]()
        num_bytes = 0
        for item, result in islice(self.results.items(), start, None):
            if num_bytes >= MAX_REPLY_BYTES:
                break
            num_bytes = num_bytes + len(result)
            results[item] = result
        return results

    def complete(self, results: Mapping[int, bytes]) -> None:
        """Adopt the results with which this group has continued, for groups that come later."""
        self.results.update(results)
        self._claimants.clear()


class ItemClient:
    """A group's side of a queue. One claim and one request for results may be in flight at the same time.

    Args:
        member: This group's name.
        peers: The groups that have the current state, in the order in which they become the host.
        count: The number of items.
        preferred: See `ItemRequest`.

    Attributes:
        results: The results that this group knows. Its own are provisional until the host has returned them.
        current: The item that this group is computing.
        failed_hosts: The hosts that didn't answer.
    """

    def __init__(self, member: str, peers: Sequence[str], count: int, preferred: Sequence[int] = ()) -> None:
        self._member = member
        self._hosts = [*peers, member]
        self._count = count
        self._preferred = [*preferred]
        self.results: dict[int, bytes] = {}
        self.current: int | None = None
        self.failed_hosts: list[str] = []
        self._unsent = set[int]()
        self._num_received = 0

    @property
    def host(self) -> str:
        """The group to which requests go. That may be this one, which never fails."""
        return self._hosts[len(self.failed_hosts)]

    @property
    def is_complete(self) -> bool:
        """Whether the host has sent the results of all items."""
        return self._num_received == self._count

    def request(self, claims: bool) -> ItemRequest:
        """Return the next request to `host`, which claims an item or else asks for results."""
        results, self._unsent = {item: self.results[item] for item in sorted(self._unsent)}, set()
        return ItemRequest(self._member, results, self.current, None if claims else self._num_received, self._preferred)

    def on_reply(self, host: str, reply: ItemReply) -> None:
        """Record the answer of `host`, unless another has taken over meanwhile."""
        if host == self.host:
            self.results.update(reply.results)
            self._num_received += len(reply.results)
            self.current = self.current if reply.item is None else reply.item

    def on_failure(self, host: str) -> None:
        """Continue with the next host, because `host` didn't answer."""
        if host == self.host and not self.is_complete:
            self.failed_hosts.append(host)
            self._unsent = {*self.results}
            self._num_received = 0

    def on_computed(self, result: bytes) -> None:
        """Record the result of the current item."""
        assert self.current is not None
        self.results.setdefault(self.current, result)
        self._unsent.add(self.current)
        self.current = None
