"""The fallback from Triton to eager PyTorch, the range check and the hash."""

from types import SimpleNamespace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.core.gradients.numerics import fixed_point, tensor_hash


def test_falls_back_to_eager_pytorch_if_triton_cannot_build_its_launcher(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def load_driver() -> None:
        raise RuntimeError("Failed to find C compiler.")

    monkeypatch.setattr(
        "outlast.core.gradients.numerics.triton_kernels", SimpleNamespace(load_driver=load_driver), raising=False
    )
    assert fixed_point.triton_kernels.__wrapped__() is None
    assert "(Failed to find C compiler.): falling back to eager PyTorch" in capsys.readouterr().err


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf"), 1025.0, -1025.0])
def test_out_of_range_element_is_detected_at_any_position(value: float) -> None:
    for position in (0, 2499):
        g, peaks, total = torch.ones(2500), torch.zeros(2), torch.zeros(2500, dtype=torch.int64)
        g[position] = value
        fixed_point.add(total, g, peaks[:1], 1.0, 48, False)
        torch.ops.outlast.add_to_grid(total, g, peaks[1], 1.0, 48, False)
        assert repr(peaks.tolist()) == repr([abs(value)] * 2)


@given(st.integers(1, 70), st.data())
@settings(max_examples=60, deadline=None)
def test_hash_depends_on_every_bit_and_its_position(size: int, data: st.DataObject) -> None:
    """Includes two flipped signs, which a plain sum of products would miss, and two swapped values."""
    buffer = torch.randn(size + 1)
    t = buffer[1:]  # not aligned to a 64-bit word
    before = tensor_hash.device_hash(t).tolist()
    assert tensor_hash.device_hash(t.clone()).tolist() == before
    i, j = (data.draw(st.integers(0, size - 1)) for _ in range(2))
    other = t.clone()
    other.view(torch.int32)[i] ^= 1 << data.draw(st.integers(0, 30))
    assert tensor_hash.device_hash(other).tolist() != before
    if i != j:
        other = t.clone()
        other[i], other[j] = -t[i], -t[j]
        assert tensor_hash.device_hash(other).tolist() != before
        other[i], other[j] = t[j], t[i]
        assert tensor_hash.device_hash(other).tolist() != before


def test_hash_depends_on_the_length() -> None:
    sizes = [tensor_hash.device_hash(torch.zeros(size, dtype=torch.uint8)).tolist() for size in range(20)]
    assert len({tuple(h) for h in sizes}) == 20
