"""Bounded JSON parsing agrees with `json` within its limits, and raises `ValueError` beyond them."""

import json
import random
from pathlib import Path

import pytest
from random_json import depth_of, random_value

from outlast.utils.files import bounded_json
from outlast.utils.files.bounded_json import LimitError


def test_a_document_is_accepted_exactly_up_to_its_depth_and_size():
    rng = random.Random(0)
    for _ in range(500):
        value = [random_value(rng)]
        text = json.dumps(value, ensure_ascii=rng.random() < 0.5)
        data = rng.choice([text, text.encode(), text.encode("utf-16"), text.encode("utf-8-sig")])
        assert bounded_json.loads(data, max_bytes=len(data), max_depth=depth_of(value)) == value
        with pytest.raises(LimitError, match="nesting"):
            bounded_json.loads(data, max_depth=depth_of(value) - 1)
        with pytest.raises(LimitError, match="bytes"):
            bounded_json.loads(data, max_bytes=len(data) - 1)


@pytest.mark.parametrize("text", ["[" * 100_000, '{"a":' * 100_000, "9" * 5000], ids=["arrays", "objects", "digits"])
def test_extreme_documents_raise_a_limit_error(text):
    for max_depth in (bounded_json.MAX_DEPTH, 10**9):
        with pytest.raises(LimitError):
            bounded_json.loads(text, max_depth=max_depth)


def test_a_file_is_not_read_beyond_the_limit(tmp_path):
    file = tmp_path / "a.json"
    file.write_text("[1]")
    assert bounded_json.load(file, max_bytes=3) == [1]
    for large in (file, Path("/dev/zero")):
        with pytest.raises(LimitError):
            bounded_json.load(large, max_bytes=2)
