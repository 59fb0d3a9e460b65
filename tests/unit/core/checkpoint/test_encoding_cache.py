"""The encoding of a long collection is reused only where it is what encoding from scratch gives."""

import json
import random
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from outlast.core.checkpoint.encoding_cache import BLOCK, EncodingCache
from outlast.core.checkpoint.serialization import References, flatten, memory_of

LOOKALIKES = (0, 0.0, -0.0, False, np.float64(0), np.int64(0), bytes(8), bytearray(8), torch.zeros(1), "0", None)


@pytest.mark.parametrize("kind", [list, deque, dict])
def test_no_change_to_a_long_collection_is_missed(kind: type) -> None:
    rng, cache, earlier = random.Random(0), EncodingCache(), list[tuple[Any, str]]()
    rows: list[Any] = [{"loss": [0.0]} if i % 50 == 0 else i / 7 for i in range(2 * BLOCK + 1)]
    for _ in range(150):
        match rng.randrange(4):
            case 0:
                rows.append(rng.random())
            case 1:
                rows[BLOCK + 1] = rng.choice(LOOKALIKES)
            case 2:
                rows[50]["loss"][0] = rng.choice(LOOKALIKES)
            case _:
                rows.pop()
        value, tensors, expected_tensors = dict(enumerate(rows)) if kind is dict else kind(rows), {}, {}
        cache.end_capture()
        encoded, expected = flatten(value, "rows", tensors, cache=cache), flatten(value, "rows", expected_tensors)
        assert repr(encoded) == repr(expected) and tensors.keys() == expected_tensors.keys()
        earlier.append((encoded, json.dumps(expected)))
    assert all(json.dumps(encoded) == text for encoded, text in earlier)


def test_old_entries_are_not_encoded_again() -> None:
    cache, rows = EncodingCache(), [{"step": i} for i in range(BLOCK)]
    first = flatten(rows, "rows", {}, cache=cache)
    cache.end_capture()
    assert flatten([*rows, {"step": BLOCK}], "rows", {}, cache=cache)[0] is first[0]


EDITS: dict[str, Callable[[dict[str, Any], References], object]] = {
    "replaced": lambda state, _: state.update(m=torch.ones(2, 2)),
    "new data": lambda state, _: setattr(state["m"], "data", torch.ones(2, 2)),
    "other dtype": lambda state, _: setattr(state["m"], "data", state["m"].view(torch.int32)),
    "transposed": lambda state, _: state["m"].t_(),
    "resized": lambda state, _: state["m"].resize_(3),
    "expanded": lambda state, _: state.update(m=state["m"][:1].expand(2, 2)),
    "conjugated": lambda state, _: state.update(z=state["z"].conj()),
    "sparse": lambda state, _: state.update(m=state["m"].to_sparse()),
    "created late": lambda state, _: state.update(v=torch.ones(1)),
    "deleted": lambda state, _: state.pop("m"),
    "renamed": lambda state, _: state.update(w=state.pop("z")),
    "counted": lambda state, _: state.update(step=1),
    "trained": lambda state, references: references.set_parameters({"p": state["m"]}),
}


@pytest.mark.parametrize("edit", EDITS)
def test_no_change_to_the_tensors_of_an_optimizer_is_missed(edit: str) -> None:
    states = {i: {"step": 0, "m": torch.zeros(2, 2), "z": torch.ones(1, dtype=torch.complex64)} for i in range(BLOCK)}
    cache, references, nodes = EncodingCache(), References(), list[Any]()
    for step in range(4):
        if step == 2:
            EDITS[edit](states[7], references)
        tensors, expected = {}, {}
        encoded = flatten(states, "state", tensors, references, cache)
        cache.end_capture()
        assert json.dumps(encoded) == json.dumps(flatten(states, "state", expected, references))
        assert [*tensors] == [*expected]
        assert all(memory_of(t) == memory_of(expected[n]) or t.equal(states[7]["z"]) for n, t in tensors.items())
        assert all(t.equal(expected[name]) for name, t in tensors.items())
        nodes.append(encoded["dict"][0])
    assert nodes[0] is nodes[1]
