"""With shares, float accumulation gives the same bits whichever groups compute the terms, and whichever fail."""

import math
import random
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import torch
from cases import by_check
from fake_network import FakeExchange, FakeNetwork
from torch import Tensor, nn

from outlast.core.checkpoint import host_buffer
from outlast.core.gradients.exact import sum_buffer
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.float import term_exchange
from outlast.core.gradients.float.share_accumulator import ShareAccumulator
from outlast.core.gradients.float.shares import divide
from outlast.core.gradients.float.terms import add_in_order
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.numerics.fixed_point_ranges import OutOfRangeError
from outlast.core.gradients.watcher import Expected

MICROBATCHES = 12
ONE_AT_A_TIME = threading.Lock()
"""A microbatch replaces `Tensor.grad`, which the groups share here because they are threads."""


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setitem(sum_buffer.PIECE_BYTES, "cpu", 2000)


class Model(nn.Module):
    """Its parameters aren't in the order of the backward pass. One is seldom used, one never, and one is sparse."""

    def __init__(self, dtype):
        super().__init__()
        torch.manual_seed(0)
        self.head, self.rare, self.unused = nn.Linear(50, 3), nn.Linear(3, 3), nn.Linear(2, 2)
        self.first, self.middle, self.table = nn.Linear(4, 50), nn.Linear(50, 50), nn.Embedding(9, 4, sparse=True)
        self.to(dtype).head.float()
        self.rare.float()

    def forward(self, number):
        generator = torch.Generator().manual_seed(number)
        x = torch.randn(3, 4, generator=generator) * 10.0 ** (number % 3) + self.table(torch.tensor([number % 5] * 3))
        y = self.head(self.middle(self.first(x.to(self.first.weight.dtype)).tanh()).tanh().float())
        return (self.rare(y) if number == 7 else y).square().mean()


def plain(model, number):
    (loss := model(number)).backward()
    return loss


def twice(model, number):
    """Two backward passes, whose sum rounds differently in `p.grad` than in a separate buffer."""
    model(number + 100).backward()
    return plain(model, number)


def clips_late(model, number):
    loss = twice(model, number)
    if number == 10:
        nn.utils.clip_grad_value_(model.middle.parameters(), 1e-3)
    return loss


class Group:
    """A model with its accumulator, driven as the coordinator drives it."""

    is_watched = True

    def __init__(self, terms, body=plain, dtype=torch.float32, weights=(1,) * MICROBATCHES, announces=True, codec=""):
        self.model, self.body, self.weights, self.announces = Model(dtype), body, weights, announces
        self.sums = ShareAccumulator(list(self.model.parameters()), MICROBATCHES, 1, codec=codec)
        self.sums.shares = divide(MICROBATCHES, terms, 1)
        self.held, self.computed = list[int](), Counter[int]()

    def microbatches_of(self, terms):
        size = self.sums.shares.term_size
        return [term * size + i for term in sorted(terms) for i in range(size)]

    def compute(self, terms, background=None):
        numbers = self.microbatches_of(terms)
        for number in numbers:
            self.sums.allow_overlap(background if number == numbers[-1] else None)
            weight = self.weights[number]
            with ONE_AT_A_TIME, self.sums.computing(is_watched=self.is_watched, slot=number):
                if self.announces and weight:
                    self.sums.change_factor(None, float(weight))
                expected = Expected(number, float(weight), weight) if self.announces else None
                with self.sums.backward_pass(lambda: expected):  # noqa: B023
                    loss = self.body(self.model, number) if weight or not self.announces else torch.zeros(())
            self.sums.add(number, loss.detach() * weight, weight, factor=float(weight))
            self.computed[number] += 1
        self.sums.join()

    def attempt(self, exchange, terms, leave=lambda: None, overlaps=True) -> Totals | None:
        def submit(work: Callable[[Any], Any]) -> Future[Any]:
            future = pool.submit(work, exchange)
            future.add_done_callback(lambda done: done.exception() and leave())
            return future

        self.held += terms
        with ThreadPoolExecutor(1) as pool:
            self.compute(terms, Background(submit, 30.0) if exchange and overlaps else None)
            while True:
                try:
                    self.sums.always_hashes = True
                    return self.sums.settle(exchange)
                except OutOfRangeError as e:
                    if self.sums.rescale(e.limits):
                        self.compute(self.held)
                except ConnectionError:
                    leave()
                    self.sums.reduction.abort()
                    self.sums.drop()
                    return None

    def gradients(self, totals):
        self.sums.commit(totals)
        self.sums.hand_out()
        return [p.grad for p in self.model.parameters()]


class FailingExchange(FakeExchange):
    fails_at = -1

    def begin(self, give, take, others):
        if self.calls == self.fails_at:
            raise ConnectionError("this group has failed")
        return super().begin(give, take, others)


def attempt(groups, terms, rng, victim=0, fails_at=-1, network=None):
    """Give each term to a random group, and return each group's totals."""
    network, owners = network or FakeNetwork(len(groups)), [rng.randrange(len(groups)) for _ in terms]
    overlaps = [rng.random() < 0.7 for _ in groups]

    def run(rank):
        exchange = FailingExchange(network, rank, len(groups))
        exchange.fails_at = fails_at if rank == victim else -1
        own = [term for term, owner in zip(terms, owners, strict=True) if owner == rank]
        return groups[rank].attempt(exchange, own, network.leave, overlaps[rank])

    with ThreadPoolExecutor(len(groups)) as pool:
        return list(pool.map(run, range(len(groups))))


def bits(grads: Sequence[Tensor | None]):
    """Return everything that an optimizer can see of gradients, including the sign of zeros."""
    return [
        None if g is None else (g.dtype, g.layout, g.to_dense().contiguous().view(torch.uint8).tolist()) for g in grads
    ]


def alone(terms, **options):
    group = Group(terms, **options)
    totals = group.attempt(None, list(range(terms)))
    return totals, group.gradients(totals)


def check_identity(seed, codec=""):
    rng = random.Random(seed)
    terms = rng.choice([1, 2, 3, 4, 6, 12])
    options = {
        "body": rng.choice([plain, plain, twice, clips_late]),
        "dtype": rng.choice([torch.float32, torch.bfloat16, torch.float64]),
        "weights": rng.choice([[1] * MICROBATCHES, [rng.choice([0, 1, 3, 7]) for _ in range(MICROBATCHES)]]),
        "announces": rng.random() < 0.7,
        "codec": codec,
    }
    expected, gradients = alone(terms, **options)
    groups, missing = [Group(terms, **options) for _ in range(rng.randint(1, 4))], list(range(terms))
    for _ in range(len(groups) - 1 if seed % 3 else 0):
        victim = rng.randrange(len(groups))
        assert attempt(groups, missing, rng, victim, fails_at=rng.randrange(8))[victim] is None
        missing = groups.pop(victim).held
        groups += [Group(terms, **options)] * (rng.random() < 0.3)
    for group, totals in zip(groups, attempt(groups, missing, rng), strict=True):
        assert (totals.hash, totals.loss) == (expected.hash, expected.loss), "the groups' sum differs"
        assert bits(group.gradients(totals)) == bits(gradients)
        if options["body"] is not clips_late and options["announces"]:
            assert set(group.computed.values()) <= {1}, "a failure loses no survivor's work"


@pytest.mark.parametrize("seed", range(by_check(1, release=10, full=40)))
def test_failures_and_the_assignment_of_terms_change_no_bit(seed):
    check_identity(seed)


def test_an_addition_out_of_order_is_caught(monkeypatch):
    def own_part_last(parts, factors, out):
        return add_in_order([*parts[1:], parts[0]], [*factors[1:], factors[0]])

    monkeypatch.setattr(term_exchange, "add_in_order", own_part_last)
    with pytest.raises(AssertionError, match="the groups' sum differs"):
        for seed in range(10):
            check_identity(seed)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("body", [plain, twice])
def test_one_share_is_autograds_own_sum_in_its_own_memory(body, dtype):
    model = Model(dtype)
    for number in range(MICROBATCHES):
        body(model, number)
    group, addresses = Group(1, body, dtype), set()
    group.model.middle.weight.register_post_accumulate_grad_hook(lambda p: addresses.add(p.grad.data_ptr()))
    for number in range(MICROBATCHES):
        with group.sums.computing(is_watched=True):
            loss = body(group.model, number)
        group.sums.add(number, loss, 1, factor=float(MICROBATCHES))
    gradients = group.gradients(group.sums.settle())
    assert bits(gradients) == bits([p.grad for p in model.parameters()])
    assert addresses == {group.model.middle.weight.grad.data_ptr()}


@pytest.mark.parametrize("announces", [True, False])
@pytest.mark.parametrize("terms", [1, 3])
def test_weighted_microbatches_give_the_weighted_mean(terms, announces):
    weights, model = [5, 0, 1, 9, 2, 2, 0, 4, 7, 1, 1, 3], Model(torch.float64)
    sum(model(number) * weight / sum(weights) for number, weight in enumerate(weights)).backward()
    _, gradients = alone(terms, dtype=torch.float64, weights=weights, announces=announces)
    for found, p in zip(gradients, model.parameters(), strict=True):
        assert (found is None) == (p.grad is None)
        if found is not None:
            torch.testing.assert_close(found.to_dense(), p.grad.to_dense(), rtol=1e-4, atol=1e-7)


def test_a_program_that_uses_its_gradients_sees_only_those_of_the_microbatch():
    expected = Model(torch.float64)
    total = torch.zeros_like(expected.middle.weight)
    for number in range(MICROBATCHES):
        expected.zero_grad()
        clips_late(expected, number)
        total += expected.middle.weight.grad / MICROBATCHES
    group = Group(2, clips_late, torch.float64)
    group.gradients(group.attempt(None, [0, 1]))
    torch.testing.assert_close(group.model.middle.weight.grad, total)
    assert group.sums.adds_separately


@pytest.mark.parametrize("change", [None, "data", "replace"])
def test_a_gradient_that_changes_after_it_was_sent_is_sent_again(change):
    def body(model, number):
        loss = plain(model, number)
        if change == "data":
            model.head.weight.grad.data.mul_(2)
        elif change == "replace":
            model.head.weight.grad = torch.ones_like(model.head.weight)
        return loss

    groups, network = [Group(12, body) for _ in range(2)], FakeNetwork(2)
    with ThreadPoolExecutor(2) as pool:
        results = [*pool.map(lambda i: groups[i].attempt(network.exchange_of(i), [*range(i, 12, 2)]), range(2))]
    assert bits(groups[0].gradients(results[0])) == bits(alone(12, body=body)[1])
    num_swaps = 2 * sum(math.ceil(6 * chunk.size / chunk.capacity) for chunk in groups[0].sums.reduction.layout.own)
    assert max(call for call, _, _ in network.sent) + 1 == 2 + num_swaps * (2 if change else 1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_each_group_sends_what_a_ring_all_reduce_sends(dtype):
    groups, network = [Group(3, dtype=dtype) for _ in range(3)], FakeNetwork(3)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda i: groups[i].attempt(network.exchange_of(i), [i], overlaps=False), range(3)))
    sent = sum(t.nbytes for t in network.sent.values() if t.dtype is not torch.int64)  # not the counters
    stamps = 8 * 6 * groups[0].sums.reduction.layout.num_chunks
    assert sent - stamps == 2 * (3 - 1) * sum(p.nbytes for p in groups[0].model.parameters())


@pytest.mark.parametrize("terms", [1, 4])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_group_that_missed_the_step_replays_the_same_gradients(terms, dtype):
    donor, joiner = Group(terms, dtype=dtype, weights=range(MICROBATCHES)), Group(terms, dtype=dtype)
    totals = donor.attempt(None, list(range(terms)))
    exported = donor.sums.export_mean()
    gradients = donor.gradients(totals)
    expected = bits(gradients)
    gradients[0].zero_()  # as clipping would change it
    replayed = joiner.sums.replay(Totals(**{**vars(totals), "grad": exported}))
    assert bits(joiner.gradients(replayed)) == expected


def test_means_need_no_new_memory_while_the_previous_ones_are_kept_for_peers(monkeypatch):
    monkeypatch.setattr(host_buffer, "allocate_buffer", lambda _: pytest.fail("a temporary buffer was allocated"))
    group, kept = Group(2), torch.empty(0)
    for _ in range(3):
        group.attempt(None, [0, 1])
        assert group.sums.export_mean().data_ptr() != kept.data_ptr()
        kept = group.sums.export_mean()
        group.sums.clear()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_a_mean_is_computed_in_float32_and_converted_last(dtype):
    terms = torch.randn(3, 1001).to(dtype)
    schedule = term_exchange.TermSchedule([0, 1, 2], [None] * 3, [1.0] * 3, False, 1 / 7)
    mean = schedule.mean([*terms], torch.empty_like(terms[0]))
    assert torch.equal(mean, (sum(terms.float()) * (1 / 7)).to(dtype))
