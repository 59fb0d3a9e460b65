"""The encoding of a long collection is reused only where it is what encoding from scratch gives."""

import json
import random
from collections import deque
from typing import Any

import numpy as np
import pytest
import torch

from outlast.state.checkpoint.encoding_cache import BLOCK, EncodingCache
from outlast.state.checkpoint.serialization import flatten

LOOKALIKES = (0, 0.0, -0.0, False, np.float64(0), np.int64(0), bytes(8), bytearray(8), torch.zeros(1), "0", None)


@pytest.mark.variations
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
        cache.begin_capture()
        encoded, expected = flatten(value, "rows", tensors, cache=cache), flatten(value, "rows", expected_tensors)
        assert repr(encoded) == repr(expected) and tensors.keys() == expected_tensors.keys()
        earlier.append((encoded, json.dumps(expected)))
    assert all(json.dumps(encoded) == text for encoded, text in earlier)


def test_old_entries_are_not_encoded_again() -> None:
    cache, rows = EncodingCache(), [{"step": i} for i in range(BLOCK)]
    first = flatten(rows, "rows", {}, cache=cache)
    cache.begin_capture()
    assert flatten([*rows, {"step": BLOCK}], "rows", {}, cache=cache)[0] is first[0]
