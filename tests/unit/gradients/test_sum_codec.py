"""Every encoding of gradient sums is lossless, and the compact ones are compact."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from outlast.gradients.accumulator import ExactAccumulator
from outlast.gradients.numerics import sum_codec
from outlast.gradients.numerics.sum_codec import PACKING_RATE, Encoding


def round_trip(sums: Tensor, encoding: Encoding) -> float:
    """Assert that the sums arrive unchanged in an oversized buffer, and return the bytes per element."""
    message = sum_codec.encode(sums, encoding, torch.tensor([7, 1, 0, 0]))
    received = sum_codec.receive_buffer(sums, encoding).fill_(0xA5)
    received[: len(message)] = message
    header = sum_codec.header_of(received).tolist()
    decoded = sum_codec.decode(received, encoding, header, sums)
    assert header[:2] == [7, 1]
    assert torch.equal(torch.zeros_like(sums) if decoded is None else decoded, sums)
    return len(message) / max(len(sums), 1)


@given(st.integers(0, 2**20), st.sampled_from([0, 1, 4096, 4099, 70_001]), st.integers(1, 63), st.floats(0, 1))
@settings(max_examples=60, deadline=None)
def test_packing_is_lossless_for_any_integers(seed: int, numel: int, bits: int, wide: float) -> None:
    g = torch.Generator().manual_seed(seed)
    full = torch.randint(-(2**63), 2**63 - 1, (numel,), generator=g) >> torch.randint(1, 64, (numel,), generator=g)
    sums = torch.where(torch.rand(numel, generator=g) < wide**3, full, full >> (63 - bits) << (63 - bits))
    sums[:6] = torch.tensor([0, -1, 2**62, -(2**62), 2**62 - 1, 2**53 + 1])[:numel]
    round_trip(sums, Encoding.PACKED)


@pytest.mark.parametrize(
    ("dtype", "microbatches", "factor", "link_rate", "most_bytes"),
    [
        (torch.float32, 0, 1.0, 1.0, 0),
        (torch.float32, 1, 0.3, 1.0, 4),
        (torch.float16, 1, 0.5, 1.0, 4),
        (torch.bfloat16, 1, 0.5, 1.0, 2),
        (torch.bfloat16, 1, 0.3, 1.0, 4),
        (torch.float64, 1, 1.0, 1.0, 8),
        (torch.float32, 4, 0.3, 1.0, 5.2),
        (torch.float32, 64, 0.3, 1.0, 6.1),
        (torch.float32, 4, 0.3, PACKING_RATE, 8),
    ],
)
def test_an_accumulator_chooses_a_lossless_encoding(
    dtype: torch.dtype, microbatches: int, factor: float, link_rate: float, most_bytes: float
) -> None:
    torch.manual_seed(0)
    p = nn.Parameter(torch.zeros(20_000, dtype=dtype))
    accumulator, scales = ExactAccumulator([p], 64, 1), 10 ** (2 - 16 * torch.rand(len(p)) ** 4)
    for unit in range(microbatches):
        p.grad = (torch.randn(len(p)) * scales).to(dtype)
        accumulator.add(unit, torch.ones(()), 1, factor=factor)
    buffer = accumulator.buffer
    assert most_bytes - 0.5 < round_trip(buffer.sums, buffer.encoding(link_rate)) < most_bytes + 0.01
