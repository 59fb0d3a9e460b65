"""A value keeps its type in a checkpoint, in the tracked values and in the position of a stream."""

import dataclasses
import enum
import json
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import PosixPath
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.core.checkpoint.serialization import flatten, unflatten
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.programs.state import value_encoding


class Phase(enum.Enum):
    WARMUP = 1
    DECAY = "decay"


class Pair(NamedTuple):
    first: Any
    second: Any


@dataclasses.dataclass
class Record:
    value: Any


def through_a_checkpoint(value):
    plain = flatten(value, "value", tensors := {})
    return unflatten(json.loads(json.dumps(plain)), tensors)


ROUND_TRIPS = {
    "checkpoint": through_a_checkpoint,
    "tracked": lambda value: value_encoding.decode(value_encoding.encode(value)),
    "stream": lambda value: decode_state(encode_state(value)),
}

small = st.integers(-9, 9)
keys = st.one_of(small, st.text(max_size=3), st.binary(max_size=3), st.tuples(small, small), st.sampled_from(Phase))
dtypes = st.sampled_from([torch.float32, torch.bfloat16, torch.int64, torch.bool])
leaves = st.one_of(
    keys,
    st.none(),
    st.booleans(),
    st.floats(),
    st.complex_numbers(allow_nan=False),
    st.fractions(),
    st.decimals(allow_nan=False),
    st.dates(),
    st.times().map(lambda time: time.replace(fold=0)),
    st.datetimes().map(lambda time: time.replace(fold=0)),
    st.timedeltas(),
    st.uuids(),
    st.binary(max_size=3).map(bytearray),
    st.builds(range, small),
    st.just(PosixPath("a/b")),
    dtypes,
    st.lists(st.integers(0, 9)).map(torch.Size),
    small.map(np.float32),
    st.lists(small).map(lambda numbers: np.array(numbers, np.int16)),
    st.builds(lambda numbers, dtype: torch.tensor(numbers).to(dtype), st.lists(small), dtypes),
    st.sets(keys),
    st.frozensets(keys),
    st.lists(keys).map(Counter),
)


def containers(inner):
    lists, mappings = st.lists(inner, max_size=3), st.dictionaries(keys, inner, max_size=3)
    return st.one_of(
        lists,
        lists.map(tuple),
        lists.map(lambda items: deque(items, 5)),
        mappings,
        mappings.map(OrderedDict),
        mappings.map(lambda items: defaultdict(list, items)),
        st.builds(Pair, inner, inner),
        st.builds(Record, inner),
    )


def description(value):
    """Return the types and contents of a value and of all its parts."""
    match value:
        case dict():
            parts = [getattr(value, "default_factory", None), *map(description, value.items())]
        case list() | tuple() | deque():
            parts = [getattr(value, "maxlen", None), *map(description, value)]
        case set() | frozenset():
            parts = sorted(map(repr, value))
        case Record():
            parts = description(value.value)
        case torch.Tensor() | np.ndarray():
            parts = [value.dtype, value.tolist()]
        case _:
            parts = repr(value)
    return type(value), parts


@pytest.mark.parametrize("encoding", ROUND_TRIPS)
@settings(max_examples=150)
@given(value=st.recursive(leaves, containers, max_leaves=6))
def test_a_value_comes_back_with_its_types(encoding, value):
    assert description(ROUND_TRIPS[encoding](value)) == description(value)


@pytest.mark.parametrize("encoding", ["tracked", "stream"])
@pytest.mark.parametrize(
    "contents",
    ["a", 1, 0.5, b"a", (1,), frozenset([1]), [1], {1}, deque([1], 2), {1: 2}, OrderedDict(a=1), Counter("aa")],
    ids=lambda contents: type(contents).__name__,
)
def test_a_subclass_of_a_built_in_type_comes_back_with_its_attributes(encoding, contents):
    kind = type(f"Own{type(contents).__name__}", (type(contents),), {})
    value = kind(contents, 2) if isinstance(contents, deque) else kind(contents)
    value.unit = "m"
    found = ROUND_TRIPS[encoding](value)
    assert description(found) == description(value) and vars(found) == {"unit": "m"}


def test_a_restored_state_is_pickled_to_the_same_bytes() -> None:
    """So a file in which a resumed script saves its optimizer equals that of an undisturbed one."""
    state = {index: {"step": 1.0, "exp_avg": 0.5} for index in range(2)}
    assert pickle.dumps(through_a_checkpoint(state)) == pickle.dumps(state)
