"""A codec rounds each term and the mean once, whichever groups compute the terms."""

import math
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from cases import by_check
from fake_network import FakeNetwork
from torch import nn

from outlast.core.gradients.exchange.interface import AttemptInfo
from outlast.core.gradients.float.share_accumulator import ShareAccumulator
from outlast.core.gradients.float.shares import divide
from tests.unit.core.gradients.float import test_pieces, test_shares
from tests.unit.core.gradients.float.test_shares import small_chunks  # noqa: F401

BOTH = pytest.mark.parametrize("codec", ["bf16", "int8"])


def all_reduce(terms, codec, part_weights=()):
    """Give each group one list of gradients. Return the means, and the messages other than the step counters."""
    network = FakeNetwork(len(terms))

    def run(rank):
        params = [nn.Parameter(torch.zeros_like(grad)) for grad in terms[rank]]
        sums = ShareAccumulator(params, len(terms), 1, codec=codec)
        sums.shares = divide(len(terms), len(terms), 1)
        sums.reduction.begin_attempt(AttemptInfo(part_weights=part_weights))
        for p, grad in zip(params, terms[rank], strict=True):
            p.grad = grad.clone()
        sums.add(rank, torch.zeros(()), 1)
        sums.settle(network.exchange_of(rank))
        sums.hand_out()
        return [p.grad for p in params]

    with ThreadPoolExecutor(len(terms)) as pool:
        means, *_ = pool.map(run, range(len(terms)))
    return means, [message for message in network.sent.values() if message.dtype is not torch.int64]


def rounded(values, codec):
    if codec == "bf16":
        return values.bfloat16().float()
    blocks = []
    for block in values.split(64):
        scale = (block.abs().max() * (1 / 127)).bfloat16().float()
        blocks.append((block / scale).round() * scale)
    return torch.cat(blocks)


@BOTH
@pytest.mark.parametrize("seed", range(by_check(2, release=10, full=40)))
@pytest.mark.parametrize("tests", [test_shares, test_pieces], ids=["terms", "pieces"])
def test_failures_and_the_assignment_change_no_bit(tests, seed, codec):
    tests.check_identity(seed, codec)


@BOTH
@pytest.mark.parametrize("groups", [1, 3])
def test_each_parameter_gets_the_rounded_mean_of_its_rounded_terms(groups, codec):
    terms = [[torch.randn(3) * 1e4, torch.randn(1500) * 1e-4, torch.randn(65)] for _ in range(groups)]
    means, _ = all_reduce(terms, codec)
    for mean, *grads in zip(means, *terms, strict=True):
        total = sum(rounded(grad, codec) for grad in grads)
        assert torch.equal(mean, rounded(total * (1 / groups), codec))


@pytest.mark.parametrize(("codec", "bytes_per_element"), [("bf16", 2), ("int8", 66 / 64)])
def test_terms_and_means_travel_in_the_codecs_format(codec, bytes_per_element):
    _, messages = all_reduce([[torch.randn(256)] for _ in range(2)], codec)
    stamps = 2 * 8
    assert sum(message.nbytes for message in messages) - stamps == 2 * 256 * bytes_per_element


@pytest.mark.parametrize("codec", ["", "bf16", "int8"])
@pytest.mark.parametrize("weights", [(16, 5, 1), (0, 1, 1), (1, 0, 1), (1, 0, 0), (0, 0, 1)])
def test_unequal_parts_change_the_messages_but_no_bit(codec, weights):
    terms = [[torch.randn(3) * 1e4, torch.randn(1500) * 1e-4, torch.randn(65)] for _ in range(3)]
    expected, equal_messages = all_reduce(terms, codec)
    means, messages = all_reduce(terms, codec, weights)
    assert all(map(torch.equal, means, expected))
    assert max(message.nbytes for message in messages) > max(message.nbytes for message in equal_messages)


@BOTH
@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_a_non_finite_element_reaches_the_mean(value, codec):
    terms = [[torch.randn(200), torch.randn(5)] for _ in range(2)]
    terms[0][0][[0, -1]] = value
    means, _ = all_reduce(terms, codec)
    assert not means[0][[0, -1]].isfinite().any()
    assert means[1].isfinite().all()


def test_without_a_codec_a_sum_is_divided_after_it_has_travelled():
    terms = [[torch.randint(9, (300,)).float()] for _ in range(3)]
    (mean,), messages = all_reduce(terms, "")
    assert torch.equal(mean, sum(grad for (grad,) in terms) * (1 / 3))
    sums = torch.cat([message for message in messages if message.dtype is torch.float32])
    assert torch.equal(sums, sums.round())
