"""A share that several groups compute has the bits of one that autograd adds up, or is rejected by all of them."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from cases import by_check
from fake_network import FakeNetwork
from torch import nn
from torch.utils.checkpoint import checkpoint

from outlast.core.gradients.float import term_exchange
from outlast.core.gradients.float.pieces import CannotSplitError, Obstacle
from tests.unit.core.gradients.float.test_shares import (
    MICROBATCHES,
    Group,
    Model,
    alone,
    attempt,
    bits,
    plain,
    small_chunks,  # noqa: F401
    twice,
)


class PieceGroup(Group):
    """A group that is given single microbatches instead of terms."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.sums.allows_pieces = True

    def microbatches_of(self, terms):
        return sorted(terms)


def dense(model, number):
    """The seldom used layer gets gradients of -0.0, which adding 0.0 for another microbatch would change."""
    model.table.sparse = False
    hook = model.rare.bias.register_hook(lambda grad: torch.full_like(grad, -0.0))
    loss = plain(model, number)
    hook.remove()
    return loss


def clips(model, number):
    loss = dense(model, number)
    if number == 10:
        nn.utils.clip_grad_value_(model.middle.parameters(), 1e-3)
    return loss


def draw_options(rng, codec):
    return {
        "body": rng.choice([dense, dense, dense, clips]),
        "dtype": rng.choice([torch.float32, torch.bfloat16, torch.float64]),
        "weights": rng.choice([[1] * MICROBATCHES, [rng.choice([0, 1, 3, 7]) for _ in range(MICROBATCHES)]]),
        "announces": rng.random() < 0.7,
        "codec": codec,
    }


def check_identity(seed, codec=""):
    rng = random.Random(seed)
    terms = rng.choice([1, 1, 2, 3, 4, 6])
    options = draw_options(rng, codec)
    whole = Group(terms, **options)
    expected = whole.attempt(None, list(range(terms)))
    gradients = whole.gradients(expected)
    groups, missing = [PieceGroup(terms, **options) for _ in range(rng.randint(2, 4))], list(range(MICROBATCHES))
    for _ in range(len(groups) - 1 if seed % 3 else 0):
        victim = rng.randrange(len(groups))
        assert attempt(groups, missing, rng, victim, fails_at=rng.randrange(8))[victim] is None
        missing = groups.pop(victim).held
        groups += [PieceGroup(terms, **options)] * (rng.random() < 0.3)
    for group, totals in zip(groups, attempt(groups, missing, rng), strict=True):
        assert (totals.hash, totals.loss) == (expected.hash, expected.loss), "the groups' sum differs"
        assert bits(group.gradients(totals)) == bits(gradients)
        assert group.sums.adds_separately == whole.sums.adds_separately
        if not whole.sums.adds_separately:
            assert set(group.computed.values()) <= {1}, "a failure loses no survivor's work"


@pytest.mark.parametrize("seed", range(by_check(3, release=12, full=100)))
def test_failures_and_the_assignment_of_microbatches_change_no_bit(seed):
    check_identity(seed)


def test_pieces_that_are_added_in_higher_precision_are_caught(monkeypatch):
    monkeypatch.setattr(term_exchange, "add_piece", lambda total, multiplier, part: total.double() * multiplier + part)
    with pytest.raises(AssertionError, match="the groups' sum differs"):
        check_identity(0)


def split_in_two(groups):
    """Give the first group a share's first five microbatches, and return each group's totals or error."""
    network, microbatches = FakeNetwork(2), [range(5), range(5, MICROBATCHES)]
    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(groups[i].attempt, network.exchange_of(i), [*microbatches[i]]) for i in range(2)]
    return [future.exception() or future.result() for future in futures]


def test_a_zero_keeps_its_sign_whether_some_pieces_or_all_lack_its_gradient():
    groups = [PieceGroup(1, dense) for _ in range(2)]
    expected, _ = alone(1, body=dense)
    totals = split_in_two(groups)[0]
    groups[0].gradients(totals)
    assert groups[0].model.rare.bias.grad.signbit().all() and groups[0].model.unused.weight.grad is None
    assert totals.hash == expected.hash


def reusing_a_layer(use_reentrant):
    def body(model, number):
        x = model.first(torch.full((2, 4), number / 7))
        for _ in range(2):
            x = checkpoint(model.middle, x, use_reentrant=use_reentrant).tanh()
        (loss := x.square().mean()).backward()
        return loss

    return body


def test_a_layer_that_is_used_twice_in_one_backward_pass_can_be_split():
    body = reusing_a_layer(use_reentrant=False)
    groups = [PieceGroup(1, body) for _ in range(2)]
    assert bits(groups[1].gradients(split_in_two(groups)[1])) == bits(alone(1, body=body)[1])


def test_without_peers_a_share_is_added_in_the_order_in_which_it_is_computed():
    model, group = Model(torch.float32), Group(1, twice)
    for number in reversed(range(MICROBATCHES)):
        twice(model, number)
        with group.sums.computing(slot=number):
            loss = twice(group.model, number)
        group.sums.add(number, loss, 1, factor=float(MICROBATCHES))
    assert bits(group.gradients(group.sums.settle())) == bits([p.grad for p in model.parameters()])


def two_passes(model, number):
    model.table.sparse = False
    return twice(model, number)


def reads_in_backward(model, number):
    hook = model.first.weight.register_hook(lambda grad: model.head.weight.grad.norm() * grad)
    loss = dense(model, number)
    hook.remove()
    return loss


@pytest.mark.parametrize(
    ("body", "obstacle"),
    [
        (two_passes, Obstacle.ADDS_TWICE),
        (reusing_a_layer(use_reentrant=True), Obstacle.ADDS_TWICE),
        (clips, Obstacle.USES_GRADIENT),
        (reads_in_backward, Obstacle.USES_GRADIENT),
        (plain, Obstacle.UNUSUAL_GRADIENT),
    ],
)
def test_all_groups_reject_pieces_that_autograd_would_add_in_another_way(body, obstacle):
    groups = [PieceGroup(1, body) for _ in range(2)]
    for group in groups:
        group.is_watched = False  # as in a framework, where `p.grad` always holds the share's sum
    assert [(type(error), str(error)) for error in split_in_two(groups)] == [(CannotSplitError, obstacle.value)] * 2


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_weight_that_changes_within_a_later_piece_is_rejected(when):
    def body(model, number):
        sums = next(group.sums for group in groups if group.model is model)
        if when == "before":
            sums.change_factor(1.0, 3.0)
            sums.change_factor(3.0, 1.0)
        loss = dense(model, number)
        sums.change_factor(None if when == "after" else 1.0, 1.0)
        return loss

    groups = [PieceGroup(1, body, announces=when == "before") for _ in range(2)]
    assert [*map(str, split_in_two(groups))] == [Obstacle.CHANGES_WEIGHT.value] * 2
