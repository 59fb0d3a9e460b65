"""The weighted average over groups, and the splitting of a model into fragments."""

from unittest import mock

import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from in_process_groups import ThreadExchange, ThreadWorld
from torch import Tensor

from outlast.core.gradients.numerics.codec import CODECS
from outlast.core.semisync import average


@settings(max_examples=40, deadline=None)
@given(
    name=st.sampled_from(sorted(CODECS)),
    weights=st.lists(st.integers(0, 2**28), min_size=1, max_size=9).filter(any),
    numel=st.integers(0, 700),
    seed=st.integers(0, 2**32),
)
@example(name="fp32", weights=[1, 9], numel=0, seed=0)
@example(name="fp32", weights=[3, 0, 5], numel=2, seed=0)  # fewer elements than groups
@example(name="int4", weights=[1] * 9, numel=700, seed=0)
def test_all_groups_get_a_bitwise_identical_mean(name: str, weights: list[int], numel: int, seed: int) -> None:
    """With either all-gather or reduce-scatter, it is the weighted mean of the decoded values, rounded once."""
    codec, generator = CODECS[name], torch.Generator().manual_seed(seed)
    inputs = [
        torch.randn(numel, generator=generator) * 10 ** (4 * torch.rand(numel, generator=generator)) for _ in weights
    ]
    decoded = [codec.decode(codec.encode(x), numel) for x in inputs]
    expected = torch.zeros(numel, dtype=torch.float64)
    for x, weight in zip(decoded, weights, strict=True):
        expected += x.double() * weight
    expected = (expected / sum(weights)).float()

    def run_group(exchange: ThreadExchange) -> tuple[Tensor, Tensor, int]:
        flat, residual = inputs[exchange.rank].clone(), torch.full((numel,), torch.nan)
        average.average_(flat, weights, [(numel, codec)], exchange, residual)
        return flat, residual, exchange.sent_bytes

    with mock.patch.object(average, "CHUNK_NUMEL", 128):  # forces several chunks
        means = ThreadWorld(len(weights)).run(run_group)
    for (mean, residual, _), x, sent_values in zip(means, inputs, decoded, strict=True):
        assert torch.equal(mean, expected)
        assert torch.equal(residual, x - sent_values)
    others = len(weights) - 1
    all_gather_bytes = len(weights) * others * codec.num_bytes(numel)
    assert sum(sent for _, _, sent in means) <= all_gather_bytes
