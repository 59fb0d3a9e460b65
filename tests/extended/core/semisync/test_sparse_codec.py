"""Properties of the top-k codec, and a decoder written only from the description in docs/reference/rounds.md."""

import numpy as np
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from outlast.core.semisync.sparse_codec import TopKCodec
from tests.unit.core.semisync.test_sparse_codec import BLOCK, CODECS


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
