"""Groups divide items through a queue and get the same results. A quorum keeps only groups whose results agree."""

import random
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from outlast.core.replication.protocol import items
from outlast.core.replication.protocol.decisions import Attempt, Leave
from outlast.core.replication.protocol.effects import ApplyUpdate
from outlast.core.replication.protocol.items import ItemClient, ItemQueue, ItemReply, ItemRequest
from tests.unit.core.replication.protocol.test_protocol import (
    NAMES,
    decide_all,
    deliver_quorum,
    make_machine,
    make_member,
)

EXPIRY_S = 50.0
A, B, C = NAMES[:3]


class Groups:
    """Groups whose two threads each, and whose messages, advance in a random order. No two computations agree."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        names, self.count = NAMES[: rng.randint(1, 4)], rng.randint(1, 9)
        self.clients = {name: ItemClient(name, names, self.count) for name in names}
        self.queues = {name: ItemQueue(self.count, EXPIRY_S) for name in names}
        self.pending: dict[tuple[str, bool], Callable[[], None]] = {}
        """(Group, whether it is the thread that claims) -> the next event of its request in flight."""
        self.computed, self.now = Counter[int](), 0.0

    def run(self, kills: int = 0) -> None:
        """Run until all live groups have all results. A group is killed only while none is complete."""
        for tick in range(20_000):
            waiting = [name for name, client in self.clients.items() if not client.is_complete]
            if not waiting:
                return
            self.now = tick / 10
            name, claims = self.rng.choice(waiting), self.rng.random() < 0.5
            if kills and 1 < len(waiting) == len(self.clients) and self.rng.random() < 0.03:
                del self.clients[name]
                kills -= 1
            else:
                self.pending.pop((name, claims), partial(self.begin, name, claims))()
        raise AssertionError("the groups never finish")

    def begin(self, name: str, claims: bool) -> None:
        client = self.clients[name]
        if claims and client.current is not None:
            self.computed[client.current] += 1
            client.on_computed(f"{client.current} {self.computed[client.current]}".encode())
        else:
            self.pending[name, claims] = partial(self.arrive, name, claims, client.host, client.request(claims))

    def arrive(self, name: str, claims: bool, host: str, request: ItemRequest) -> None:
        client = self.clients[name]
        if host not in self.clients:
            client.on_failure(host)
        else:
            self.pending[name, claims] = partial(client.on_reply, host, self.queues[host].on_request(request, self.now))


def test_without_failures_each_item_is_computed_once_and_all_groups_get_it() -> None:
    for seed in range(100):
        (groups := Groups(seed)).run()
        expected = {item: f"{item} 1".encode() for item in range(groups.count)}
        assert all(client.results == expected for client in groups.clients.values()), f"seed {seed}"
        assert groups.computed.total() == groups.count, f"seed {seed}"


@pytest.mark.parametrize("max_reply_bytes", [items.MAX_REPLY_BYTES, 1])
def test_after_kills_each_group_has_the_results_of_its_last_host(
    max_reply_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(items, "MAX_REPLY_BYTES", max_reply_bytes)
    failovers = 0
    for seed in range(150):
        (groups := Groups(seed)).run(kills=2)
        for client in groups.clients.values():
            assert client.results == groups.queues[client.host].results, f"seed {seed}"
            assert [int(client.results[item].split()[0]) for item in range(groups.count)] == [*range(groups.count)]
            failovers += len(client.failed_hosts)
    assert failovers > 30


def claim(queue: ItemQueue, member: str, now: float = 0.0, left: str = "") -> int | None:
    """Return the item that a member gets, while the lighthouse reports the member `left` as absent."""
    return queue.on_request(ItemRequest(member, {}), now, lambda name: name == left).item


def test_an_item_is_free_again_only_when_its_group_is_silent() -> None:
    queue = ItemQueue(1, EXPIRY_S)
    assert claim(queue, A) == 0
    queue.on_request(ItemRequest(A, {}, current=0, num_received=0), EXPIRY_S - 1)
    assert claim(queue, B, EXPIRY_S) is None
    assert claim(queue, B, 2 * EXPIRY_S) == 0


def test_the_item_of_an_absent_group_is_taken_over_last() -> None:
    queue = ItemQueue(2, EXPIRY_S)
    assert claim(queue, A) == 0
    assert [claim(queue, B, left=A) for _ in range(3)] == [1, 0, None]


def test_the_first_result_of_an_item_is_final() -> None:
    queue = ItemQueue(1, EXPIRY_S)
    queue.on_request(ItemRequest(A, {0: b"first"}), 0.0)
    assert queue.on_request(ItemRequest(B, {0: b"second"}, num_received=0), 0.0).results == {0: b"first"}


def test_a_new_host_learns_the_results_and_the_current_item() -> None:
    client, queue = ItemClient(C, [A, B, C], 3), ItemQueue(3, EXPIRY_S)
    client.on_reply(A, ItemReply(1, {0: b"zero"}))
    client.on_failure(A)
    client.on_failure(A)  # the other thread's request
    client.on_reply(A, ItemReply(results={2: b"late"}))
    assert client.host == B
    queue.on_request(client.request(claims=False), 0.0)
    assert queue.results == {0: b"zero"} and claim(queue, B) == 2


def test_a_late_group_gets_the_adopted_results_in_replies_of_limited_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(items, "MAX_REPLY_BYTES", 8)
    queue, results = ItemQueue(3, EXPIRY_S), dict.fromkeys(range(3), b"four")
    queue.complete(results)
    assert claim(queue, B) is None
    assert [[*queue.on_request(ItemRequest(B, {}, num_received=n), 0.0).results] for n in (0, 2)] == [[0, 1], [2]]


# --- The quorum ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hashes", "healed", "leaving"),
    [
        (("x", "y", "y"), "", {A}),
        (("x", "y", None), "", {B}),
        (("x", "y", None), A, {A}),
        (("x", "y", "z"), "", {B, C}),
        (("x", "x", ""), "", {C}),
        (("x", None, None), "", set()),
    ],
)
def test_only_groups_with_the_most_common_results_continue(
    hashes: tuple[str | None, ...], healed: str, leaving: set[str]
) -> None:
    """A group that hasn't begun its microbatches has no vote. In a tie, one that has just healed loses."""
    members = [
        make_member(name, 2, items_hash=items_hash, untried=name == healed, held=frozenset([i] if items_hash else []))
        for i, (name, items_hash) in enumerate(zip(NAMES, hashes, strict=False))
    ]
    decisions = decide_all(members)
    assert {name for name, decision in decisions.items() if isinstance(decision, Leave)} == leaving
    for name in decisions.keys() - leaving:
        assert isinstance(plan := decisions[name], Attempt)
        assert plan.assignment.keys() == decisions.keys() - leaving and not plan.drop


@pytest.mark.parametrize("nondeterminism", ["", "it takes results from a server"])
def test_other_results_are_retryable_only_if_they_may_vary(nondeterminism: str) -> None:
    members = [make_member(A, 2, items_hash="x"), make_member(B, 2, items_hash="y")]
    decision = decide_all(members, nondeterminism=nondeterminism)[B]
    assert isinstance(decision, Leave) and decision.retryable == bool(nondeterminism)


def test_groups_with_different_results_dont_commit_together() -> None:
    a, b = make_machine(A), make_machine(B)
    for p, peer in ((a, b), (b, a)):
        deliver_quorum(p, [peer])
    a.items_hash, b.items_hash = "x", "y"
    assert not isinstance(a.on_all_reduced(a.seal + b.seal, "bits"), ApplyUpdate)


def test_groups_that_have_finished_the_items_host_them() -> None:
    a, b, c = make_machine(A), make_machine(B), make_machine(C)
    b.items_hash = "x"
    deliver_quorum(a, [c, b])
    assert [*a.peers] == [B, A, C]
