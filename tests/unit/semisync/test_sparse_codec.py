"""Properties of the top-k codec, and a decoder written only from the description in docs/semi-sync.md."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from outlast.semisync.sparse_codec import TopKCodec
from outlast.trainer.config import FaultTolerance

BLOCK = 4096
CODECS = st.sampled_from([1e-9, 0.005, 0.02, 0.5]).map(TopKCodec)


@st.composite
def tensors(draw: st.DrawFn) -> Tensor:
    """Draw up to three blocks, of any scale: smooth or heavy-tailed values, ties, or mostly zeros."""
    numel = draw(st.sampled_from([0, 1, 81, 83, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK]))
    x = torch.randn(numel, generator=torch.Generator().manual_seed(draw(st.integers(0, 2**32))))
    shapes = [x, x**5, x.round(), x.sign(), x * (x > 2.5), x * 0, x.abs().sort().values]
    x = shapes[draw(st.integers(0, len(shapes) - 1))] * draw(st.sampled_from([1e-42, 1e-20, 1e-3, 1.0, 3e38]))
    return x.nan_to_num()


def plain_decode(data: bytes, k: int, numel: int) -> Tensor:
    size, x = 4 + k + -(-(k + 64) // 8), torch.zeros(numel)
    for number, start in enumerate(range(0, len(data), size)):
        levels = (np.frombuffer(data, "<u2", 2, start).astype("<u4") << 16).view("<f4").tolist()
        bits = int.from_bytes(data[start + 4 + k : start + size], "little")
        ones = [bit for bit in range(bits.bit_length()) if bits >> bit & 1]
        for i, (one, entry) in enumerate(zip(ones, data[start + 4 : start + 4 + k], strict=False)):
            x[number * BLOCK + 64 * (one - i) + entry % 64] = levels[entry >> 7] * (-1 if entry & 64 else 1)
    return x


@pytest.mark.full
@settings(max_examples=150, deadline=None)
@given(CODECS, tensors())
def test_each_block_keeps_its_largest_elements_at_two_levels(codec: TopKCodec, x: Tensor) -> None:
    before = x.clone()
    data = codec.encode(x)
    decoded = codec.decode(data, len(x))
    assert torch.equal(x, before) and len(data) == codec.num_bytes(len(x)) and decoded.isfinite().all()
    assert torch.equal(decoded, plain_decode(data.numpy().tobytes(), codec.k, len(x)))
    assert torch.equal(data, torch.cat([codec.encode(block) for block in x.split(BLOCK)])), "blocks are independent"
    for block, sent in zip(x.double().split(BLOCK), decoded.double().split(BLOCK), strict=True):
        is_kept = sent != 0
        assert is_kept.sum() == min(codec.k, int((block.abs() >= 2.0**-120).sum()))
        assert torch.equal(sent[is_kept].sign(), block[is_kept].sign()) and len(sent[is_kept].abs().unique()) <= 2
        if is_kept.any():
            assert (block * ~is_kept).abs().max() <= block[is_kept].abs().min() * (1 + 2**-11)
            assert (block - sent)[is_kept].norm() < block[is_kept].norm(), "so the error buffer can't grow by itself"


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
