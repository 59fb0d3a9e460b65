"""Each format of values round-trips, and has the bytes that earlier releases wrote, hashed or sent."""

import hashlib
import json
import math
import random
import zlib
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from outlast.core.gradients import side_values
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.indexed_loader import Batches, batches
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.programs.state import value_encoding
from outlast.utils.stored_types import class_path, find_class

NUMPY_DTYPES = (torch.float64, torch.float32, torch.float16, torch.int64, torch.uint8, torch.bool, torch.complex64)
SHAPES = ((), (0,), (1,), (2, 0), (1, 1), (2, 3), (3, 100))


def draw_tensor(rng: random.Random, dtypes: tuple[torch.dtype, ...]) -> torch.Tensor:
    shape = rng.choice(SHAPES)
    t = (torch.arange(2 * math.prod(shape)) % rng.randrange(2, 9)).to(rng.choice(dtypes)).view(*shape, 2)[..., 1]
    return rng.choice([t, t.clone(), t.t(), t.expand(2, *shape)])


def draw(rng: random.Random, is_stream: bool, depth: int = 3) -> Any:
    """Return a nested value. A stream's state holds only tensors that NumPy has, and plain dictionaries."""
    if not depth or rng.random() < 0.3:
        tensor = draw_tensor(rng, NUMPY_DTYPES if is_stream else (*NUMPY_DTYPES, torch.bfloat16, torch.complex128))
        plain = [None, True, -0.0, math.inf, rng.random(), 1 << 70, "é\n", b"\0\xff", {1, 2}, np.float32(0.1)]
        lazy = [] if is_stream else [torch.tensor([1 + 2j, 3j]).conj(), torch.tensor([1 + 2j, 3j]).conj().imag]
        return rng.choice([tensor, tensor, draw_tensor(rng, NUMPY_DTYPES).numpy(), rng.choice(plain + lazy)])
    items = [draw(rng, is_stream, depth - 1) for _ in range(rng.randrange(4))]
    kind = rng.choice([list, tuple, deque, dict, dict if is_stream else OrderedDict])
    return kind(zip(["a", 1, (2, "b")], items, strict=False) if issubclass(kind, dict) else items)


def values(is_stream: bool = False) -> list[Any]:
    return [draw(random.Random(seed), is_stream) for seed in range(300)]


def describe(value: Any) -> Any:
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        return type(value), value.dtype, value.shape, value.tolist()
    if isinstance(value, list | tuple | deque | dict):
        return type(value), [*map(describe, value.items() if isinstance(value, dict) else value)]
    return repr(value)


ROUND_TRIPS: dict[str, Callable[[Any], Any]] = {
    "stream": lambda value: decode_state(encode_state(value)),
    "side values": lambda value: side_values.decode(side_values.encode({"x": value}))["x"],
    "tracked": lambda value: value_encoding.decode(value_encoding.encode(value)),
    "text": lambda value: value_encoding.decode(json.loads(json.dumps(value_encoding.encode(value, math.inf)))),
}
RELEASED: dict[str, tuple[Callable[[Any], bytes], str]] = {
    "stream": (lambda value: zlib.decompress(encode_state(value)), "9b387df20b2fef9f"),
    "side values": (lambda value: side_values.encode({"x": value}), "5d162acfdc067d23"),
    "tracked": (lambda value: value_encoding.encode(value).text.encode(), "d845e0172e9bbc1e"),
    "batch hash": (lambda value: hash_batch(value).to_bytes(8), "049d285b0bf8212a"),
}
"""How to encode a value, and the hash of what commit 76dd1728 made of `values`."""


@pytest.mark.parametrize("name", ROUND_TRIPS)
def test_values_round_trip(name: str) -> None:
    for value in values(name == "stream"):
        assert describe(ROUND_TRIPS[name](value)) == describe(value)


@pytest.mark.parametrize("name", RELEASED)
def test_values_have_the_released_bytes(name: str) -> None:
    encode, expected = RELEASED[name]
    assert hashlib.sha256(b"".join(map(encode, values(name == "stream")))).hexdigest()[:16] == expected


def test_a_tracked_result_of_batches_has_the_class_path_of_earlier_releases() -> None:
    path = class_path(batches(torch.utils.data.TensorDataset(torch.ones(4))))
    assert path == "outlast.data.indexed_loader:Batches"
    assert find_class(path, object, lambda _: True) is Batches
