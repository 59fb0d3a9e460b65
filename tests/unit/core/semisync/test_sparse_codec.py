"""Properties of the top-k codec, and a decoder written only from the description in docs/reference/rounds.md."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from outlast.core.semisync.sparse_codec import TopKCodec
from outlast.trainer.config import FaultTolerance

BLOCK = 4096
CODECS = st.sampled_from([1e-9, 0.005, 0.02, 0.5]).map(TopKCodec)


@settings(max_examples=100, deadline=None)
@given(CODECS, st.integers(0, 2 * BLOCK), st.binary(min_size=1, max_size=300))
def test_any_bytes_decode_to_finite_values(codec: TopKCodec, numel: int, pattern: bytes) -> None:
    data = torch.from_numpy(np.resize(np.frombuffer(pattern, np.uint8), codec.num_bytes(numel)).copy())
    x = codec.decode(data, numel)
    assert x.shape == (numel,) and x.isfinite().all()
    assert all((block != 0).sum() <= codec.k and len(block.abs().unique()) <= 3 for block in x.split(BLOCK))


def test_the_earlier_element_wins_a_tie() -> None:
    codec, x = TopKCodec(0.02), torch.tensor([1.0, -1.0]).repeat(BLOCK // 2)
    assert torch.equal(codec.decode(codec.encode(x), BLOCK), x * (torch.arange(BLOCK) < 82))


def test_torch_and_numpy_select_the_same_elements(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU takes the path through torch."""
    codec, x = TopKCodec(0.02), torch.randn(3 * BLOCK, generator=torch.Generator().manual_seed(0)).bfloat16().float()
    expected = codec.encode(x)
    monkeypatch.setattr(Tensor, "is_cpu", False)
    assert torch.equal(codec.encode(x), expected)


def test_the_default_density_takes_105_bytes_per_block_and_rounds_to_10_percent() -> None:
    codec = TopKCodec(FaultTolerance().density)
    x = torch.randn(codec.cpu_chunk + BLOCK, generator=torch.Generator().manual_seed(0))
    data = codec.encode(x)
    sent = codec.decode(data, len(x))
    assert len(data) == 105 * len(x) // BLOCK
    assert (x - sent)[sent != 0].norm() < 0.1 * x[sent != 0].norm()
