"""The codecs, compared with a reference written only from the tables in docs/reference/rounds.md."""

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from outlast.core.gradients.numerics.codec import CODECS, Codec

BLOCK = 64
BF16_MAX = np.array(0x7F7F0000, np.uint32).view(np.float32)
INTEGER_LEVELS = {name: np.arange(-top, top + 1) for name, top in (("int8", 127), ("int4", 7))}
POWERS = np.array([-64, -32, -16, -8, -4, -2, -1, 0, 1, 2, 4, 8, 16, 32, 64])
ALL_CODECS = pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)
SCALED_CODECS = pytest.mark.parametrize("codec", [c for c in CODECS.values() if c.block > 1], ids=lambda c: c.name)


def to_bf16(x: np.ndarray) -> np.ndarray:
    """Return the bf16 bit patterns of fp32 numbers, rounded to nearest, ties to even."""
    bits = x.view(np.uint32).astype(np.uint64)
    return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype("<u2")


def reference(name: str, x: np.ndarray) -> tuple[bytes, np.ndarray]:
    """Return the encoding of `x`, and its decoded values."""
    if name == "fp32":
        return x.tobytes(), x
    if name == "bf16":
        halves = to_bf16(np.clip(x, -BF16_MAX, BF16_MAX))
        return halves.tobytes(), (halves.astype(np.uint32) << 16).view(np.float32)
    levels = INTEGER_LEVELS.get(name, POWERS)
    top = len(levels) // 2
    # argmin resolves a tie to the first level, so put the even ones, or the larger powers, first.
    order = np.argsort(levels % 2 if name in INTEGER_LEVELS else -abs(levels), kind="stable")
    data, values = b"", [np.zeros(0, np.float32)]
    for block in (x[i : i + BLOCK] for i in range(0, len(x), BLOCK)):
        max_level = levels[-1]
        scale = np.abs(block).max() * np.float32(1 / max_level)
        half = to_bf16(np.clip(scale, np.float32(2.0**-120), np.float32(BF16_MAX / max_level)).reshape(1))
        scale = (half.astype(np.uint32) << 16).view(np.float32)
        distances = abs((block / scale).astype(np.float64)[:, None] - levels[order])
        found = order[distances.argmin(1)]
        values.append(levels[found].astype(np.float32) * scale)
        codes = found - top
        if name == "int8":
            packed = codes.astype(np.int8)
        else:
            low, high = np.append(codes + 8, [8] * (len(codes) % 2)).reshape(-1, 2).T
            packed = (low + 16 * high).astype(np.uint8)
        data += half.tobytes() + packed.tobytes()
    return data, np.concatenate(values)


@st.composite
def numbers(draw: st.DrawFn) -> np.ndarray:
    """Draw a little over three blocks at most: arbitrary finite numbers, or many that tie between two codes."""
    length = draw(st.integers(0, 3 * BLOCK + 3))
    if draw(st.booleans()):
        return draw(arrays(np.float32, length, elements=st.floats(width=32, allow_nan=False, allow_infinity=False)))
    max_level = draw(st.sampled_from([7, 64, 127]))
    halves = draw(arrays(np.int16, length, elements=st.integers(-2 * max_level, 2 * max_level)))
    halves[::BLOCK] = 2 * max_level
    return np.ldexp(halves.astype(np.float32), draw(st.integers(-149, 119)))


def check_errors(name: str, x: np.ndarray, decoded: np.ndarray) -> None:
    """Assert that the decoded values are finite, within the documented error bounds, and exact for zeros."""
    peaks = np.array([abs(x[i : i + BLOCK]).max() for i in range(0, len(x), BLOCK)]).repeat(BLOCK)[: len(x)]
    tiny = 2.0**-120
    bounds = {
        "fp32": 0 * x,
        "bf16": np.maximum(abs(x) / 256, 2.0**-134),
        "int8": np.maximum(peaks / 127, tiny) / 2,
        "int4": np.maximum(peaks / 7, tiny) / 2,
        "e3m0": np.maximum(abs(x) / 3, np.maximum(peaks / 64, tiny) / 2),
    }
    assert np.isfinite(decoded).all()
    assert not decoded[x == 0].any()
    assert (abs(decoded - x) <= bounds[name] * 1.005).all()  # a scale is rounded to 8 bits


def random(length: int) -> torch.Tensor:
    """Return random numbers that span six orders of magnitude."""
    g = torch.Generator().manual_seed(0)
    return torch.randn(length, generator=g) * 10 ** (6 * torch.rand(length, generator=g) - 9)


@ALL_CODECS
@settings(max_examples=150, deadline=None)
@given(x=numbers())
@example(x=np.array([3.4028235e38, -3.4028235e38, 1e38, -1e-45, -0.0, 0.0], np.float32))
def test_bytes_and_values_match_the_documented_format(codec: Codec, x: np.ndarray) -> None:
    data = codec.encode(torch.from_numpy(x))
    expected, values = reference(codec.name, x)
    assert len(data) == codec.num_bytes(len(x))
    assert data.numpy().tobytes() == expected
    decoded = codec.decode(data, len(x))
    np.testing.assert_array_equal(decoded.numpy(), values)
    assert torch.equal(codec.encode(decoded), data), "re-encoding changed the bytes"
    check_errors(codec.name, x.astype(np.float64), values.astype(np.float64))


@ALL_CODECS
def test_a_long_tensor_encodes_as_the_concatenation_of_its_blocks(codec: Codec) -> None:
    """This also covers non-contiguous tensors and unaligned bytes."""
    x = random((1 << 17) + 5 * BLOCK + 3)
    data = codec.encode(x)
    expected, values = reference(codec.name, x.numpy())
    assert data.numpy().tobytes() == expected
    for length in (len(x), 1):
        strided = torch.stack((x, x), 1)[:length, 0]
        assert torch.equal(codec.encode(strided), codec.encode(x[:length]))
    unaligned = torch.cat((data[:1], data))[1:]
    np.testing.assert_array_equal(codec.decode(unaligned, len(x)).numpy(), values)
    boundary = 700 * codec.block
    assert torch.equal(torch.cat((codec.encode(x[:boundary]), codec.encode(x[boundary:]))), data)


def test_fp32_is_lossless() -> None:
    x = torch.tensor([-0.0, 0.0, 1e-45, -3.4028235e38, torch.inf, torch.nan])
    decoded = CODECS["fp32"].decode(CODECS["fp32"].encode(x), len(x))
    assert torch.equal(decoded.view(torch.int32), x.view(torch.int32))


@SCALED_CODECS
def test_a_block_of_zeros_among_others_stays_zero(codec: Codec) -> None:
    x = random(3 * BLOCK)
    x[BLOCK : 2 * BLOCK] = 0
    decoded = codec.decode(codec.encode(x), len(x))
    assert decoded[:BLOCK].any() and not decoded[BLOCK : 2 * BLOCK].any() and decoded[2 * BLOCK :].any()


def test_encoded_sizes() -> None:
    """A million elements: 4, 2, 1 and about half a byte each."""
    assert {name: c.num_bytes(10**6) for name, c in CODECS.items()} == {
        "fp32": 4_000_000,
        "bf16": 2_000_000,
        "int8": 1_031_250,
        "int4": 531_250,
        "e3m0": 531_250,
    }


@ALL_CODECS
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_a_gpu_produces_the_same_bytes(codec: Codec) -> None:
    x = random((1 << 17) + 3)
    data = codec.encode(x.cuda())
    assert data.is_cuda and torch.equal(data.cpu(), codec.encode(x))
    assert torch.equal(codec.decode(data, len(x)).cpu(), codec.decode(data.cpu(), len(x)))
