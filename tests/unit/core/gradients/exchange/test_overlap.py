"""Folding, in-place means and overlap give the bits of a lone accumulator without them, whatever fails when."""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
import torch
from cases import by_check
from fake_network import FakeExchange, FakeNetwork
from torch import Tensor, nn

from outlast.core.gradients.exact import sum_buffer
from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.exchange.interface import AttemptInfo, Wait
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.numerics.fixed_point_ranges import GradientRanges, OutOfRangeError
from outlast.core.gradients.watcher import Expected

UNITS = 6


class Group:
    """A model with its accumulator. Its parameters aren't in the order of the backward pass, and one is seldom used."""

    def __init__(self, in_place: bool, scale: float = 1.0) -> None:
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(*shape) for shape in [(50, 3), (3, 3), (4, 50), (50, 50)])
        params = dict(self.layers.named_parameters())
        with mock.patch.object(sum_buffer, "chunk_size", lambda *_: 400):
            self.sums = ExactAccumulator(
                list(params.values()), UNITS, 4, None, 0, GradientRanges(params, UNITS, "tracking"), in_place
            )
        self.scale = scale
        self.held: list[int] = []
        self.computed = Counter[int]()
        self.twice: int | None = None
        """A microbatch with a second backward pass."""

    def compute(self, units: Sequence[int], background: Background | None = None) -> None:
        head, rare, first, middle = self.layers
        for unit in units:
            self.sums.allow_overlap(background if unit == units[-1] else None)
            x, factor = torch.randn(unit + 1, 4, generator=torch.Generator().manual_seed(unit)), (unit + 1) / 4
            y = head(middle(first(x).tanh()).tanh())
            loss = (rare(y) if unit == 2 else y).square().mean() * self.scale
            with self.sums.folder.folding(Expected(unit, factor, len(x))):
                loss.backward()
                if unit == self.twice:
                    first(x).mean().backward()
            self.sums.add(unit, loss.detach() * len(x), len(x), factor=factor)
            self.computed[unit] += 1

    def attempt(self, exchange: Any, units: Sequence[int], leave: Callable[[], None]) -> Totals | None:
        """Add some microbatches and all-reduce as the coordinator does. Return None after a failure."""

        def submit(work: Callable[[Any], Any]) -> Future[Any]:
            future = pool.submit(work, exchange)
            future.add_done_callback(lambda done: done.exception() and leave())
            return future

        self.held += units
        with ThreadPoolExecutor(1) as pool:
            self.compute(units, Background(submit, 30.0) if exchange else None)
            while True:
                try:
                    return self.sums.settle(exchange)
                except OutOfRangeError as e:
                    if self.sums.rescale(e.limits):
                        self.compute(self.held)
                except ConnectionError:
                    leave()
                    self.sums.reduction.abort()
                    return None


class FailingExchange(FakeExchange):
    """Fails on one group only, which thereby falls behind its peers by some chunks."""

    fails_at = -1

    def begin(self, give: Sequence[Tensor], take: Sequence[Tensor], others: Sequence[int]) -> Wait:
        if self.calls == self.fails_at:
            raise ConnectionError("this group has failed")
        return super().begin(give, take, others)


def attempt(groups: Sequence[Group], units: Sequence[int], victim: int = 0, fails_at: int = -1) -> list[Any]:
    network, num_threads = FakeNetwork(len(groups)), torch.get_num_threads()

    def run(rank: int) -> Totals | None:
        exchange = FailingExchange(network, rank, len(groups))
        exchange.fails_at = fails_at if rank == victim else -1
        return groups[rank].attempt(exchange, list(units[rank :: len(groups)]), network.leave)

    # MKL's thread count affects rounding, and a new thread starts with the default instead of the process's setting.
    with ThreadPoolExecutor(len(groups), initializer=torch.set_num_threads, initargs=(num_threads,)) as pool:
        return list(pool.map(run, range(len(groups))))


def alone(twice: int | None = None, **options: Any) -> Tensor:
    group = Group(in_place=False, **options)
    group.twice = twice
    totals = group.attempt(None, range(UNITS), lambda: None)
    assert totals
    return totals.grad


@pytest.mark.parametrize("seed", range(by_check(1, release=6, full=24)))
def test_survivors_keep_their_work_through_two_failures(seed: int) -> None:
    rng = random.Random(seed)
    options: dict[str, Any] = {"scale": 1e9 if seed % 6 == 4 else 1.0}
    groups, units = [Group(True, **options) for _ in range(4)], rng.sample(range(UNITS), UNITS)
    for _ in range(2):
        victim = rng.randrange(len(groups))
        assert attempt(groups, units, victim, fails_at=rng.randrange(1, 16))[victim] is None
        units = groups.pop(victim).held
        if rng.random() < 0.3:
            groups.append(Group(True, **options))
    one, *others = attempt(groups, units)
    assert all(other.hash == one.hash for other in others)
    torch.testing.assert_close(one.grad, alone(**options), rtol=0, atol=0)
    if seed % 6 != 4:  # there the range changes
        assert all(count == 1 for group in groups for count in group.computed.values())


@pytest.mark.parametrize("fails_at", [-1, 12, 17])
@pytest.mark.parametrize("survivor_folds", [True, False])
def test_an_incomplete_gradient_is_never_kept(fails_at: int, survivor_folds: bool) -> None:
    """The group that sends it may die before it finds out, and whoever takes over may not fold."""
    groups = [Group(True), Group(True)]
    for group in groups:
        group.twice = 5
    results = attempt(groups, range(UNITS), victim=1, fails_at=fails_at)
    if fails_at >= 0:
        assert groups[0].sums.buffer.final
        groups[0].sums.folder.is_enabled = survivor_folds
        results = attempt(groups[:1], groups[1].held)
    assert all(torch.equal(totals.grad, alone(twice=5)) for totals in results)


def test_final_chunks_are_discarded_once_a_host_is_quarantined() -> None:
    groups = [Group(True), Group(True, scale=1.5)]
    attempt(groups, range(UNITS), victim=1, fails_at=12)
    assert groups[0].sums.buffer.final
    groups[0].sums.reduction.begin_attempt(AttemptInfo(num_rollbacks=1))
    assert torch.equal(attempt(groups[:1], groups[1].held)[0].grad, alone())


def test_a_group_that_sends_nan_and_dies_leaves_no_finite_garbage() -> None:
    groups = [Group(True), Group(True, scale=torch.nan)]
    attempt(groups, range(UNITS), victim=1, fails_at=12)
    grad = attempt(groups[:1], groups[1].held)[0].grad
    assert grad.isnan().any() and torch.equal(grad[~grad.isnan()], alone()[~grad.isnan()])


def test_no_chunk_is_sent_early_between_groups_with_different_seals() -> None:
    groups = [Group(True), Group(True, scale=1.5)]
    for seal, group in enumerate(groups, 1):
        group.sums.reduction.begin_attempt(AttemptInfo(expected_seal=2 * seal, seal=seal))
    attempt(groups, range(UNITS))
    assert not any(group.sums.buffer.final for group in groups)
