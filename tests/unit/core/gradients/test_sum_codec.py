"""Every encoding of gradient sums is lossless, and the compact ones are compact."""

import pytest
import torch
from torch import Tensor, nn

from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.numerics import sum_codec
from outlast.core.gradients.numerics.sum_codec import Encoding


def round_trip(sums: Tensor, encoding: Encoding) -> float:
    """Assert that the sums arrive unchanged, and return the bytes per element."""
    message = sum_codec.encode(sums, encoding, torch.tensor([7, 1]))
    received = sum_codec.receive_buffer(sums, encoding).fill_(0xA5)
    received[: len(message)] = message
    header = sum_codec.header_of(received).tolist()
    decoded = sum_codec.decode(received, encoding, sums)
    assert header == [7, 1]
    assert torch.equal(torch.zeros_like(sums) if decoded is None else decoded, sums)
    return len(message) / max(len(sums), 1)


@pytest.mark.parametrize(
    ("dtype", "microbatches", "factor", "most_bytes"),
    [
        (torch.float32, 0, 1.0, 0),
        (torch.float32, 1, 0.3, 4),
        (torch.float16, 1, 0.5, 4),
        (torch.bfloat16, 1, 0.5, 2),
        (torch.bfloat16, 1, 0.3, 4),
        (torch.float64, 1, 1.0, 8),
        (torch.float32, 4, 0.3, 8),
    ],
)
def test_an_accumulator_chooses_a_lossless_encoding(
    dtype: torch.dtype, microbatches: int, factor: float, most_bytes: float
) -> None:
    torch.manual_seed(0)
    p = nn.Parameter(torch.zeros(20_000, dtype=dtype))
    accumulator, scales = ExactAccumulator([p], 64, 1), 10 ** (2 - 16 * torch.rand(len(p)) ** 4)
    for unit in range(microbatches):
        p.grad = (torch.randn(len(p)) * scales).to(dtype)
        accumulator.add(unit, torch.ones(()), 1, factor=factor)
    buffer = accumulator.buffer
    assert most_bytes - 0.5 < round_trip(buffer.sums, buffer.encoding()) < most_bytes + 0.01
