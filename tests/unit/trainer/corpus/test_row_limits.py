"""The row readers agree with the standard library's parsers, and reject input beyond their limits with one line."""

import csv
import gzip
import io
import json
import random
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import parquet
from random_json import random_string, random_value

from outlast.errors import DataError
from outlast.trainer.corpus import chat_messages, prepare
from outlast.trainer.corpus.readers import expansion, json_csv
from outlast.trainer.corpus.readers.sources import Sources
from outlast.utils.files import bounded_json


def rows_of(text: str, name: str = "a.json") -> list[Any]:
    return [row for row, _ in json_csv.read_rows(Path(name), io.StringIO(text, newline=""), "")]


def random_document(rng: random.Random) -> tuple[str, list[Any]]:
    """Return a JSON document in one of the supported layouts, and its rows."""
    rows = [{"n": random_value(rng, 0), "text": random_string(rng), "x": random_value(rng, 3)} for _ in range(3)]
    options: dict[str, Any] = {"indent": rng.choice([None, 0, 2]), "ensure_ascii": rng.random() < 0.5}
    if rng.random() < 0.3:
        return rng.choice(["\n", "\r\n", " ", ""]).join(json.dumps(row, **options) for row in rows), rows
    wrapper = {
        "a": rng.gauss() * 1e-9,
        "b": [random_value(rng, 2)],
        "c": [],
        rng.choice(["data", "ours"]): rows,
        "d": 1.5,
    }
    return json.dumps(rng.choice([rows, wrapper]), **options), rows


def test_json_rows_equal_those_of_json_wherever_the_buffer_ends(monkeypatch: pytest.MonkeyPatch):
    rng = random.Random(0)
    for _ in range(600):
        monkeypatch.setattr(json_csv, "_BUFFER_CHARS", rng.choice([rng.randint(1, 40), 1 << 20]))
        text, rows = random_document(rng)
        assert rows_of(text) == rows, text


def test_a_damaged_json_array_is_rejected_exactly_if_json_rejects_it(monkeypatch: pytest.MonkeyPatch):
    rng = random.Random(1)
    for _ in range(1500):
        monkeypatch.setattr(json_csv, "_BUFFER_CHARS", rng.randint(1, 40))
        text = json.dumps([{"text": random_string(rng), "x": random_value(rng, 2)} for _ in range(2)])
        at = rng.randrange(1, len(text))
        text = text[:at] + rng.choice(["", *'[]{}",:\\1e.']) + text[at + rng.choice([0, 1, 5, 1000]) :]
        try:
            expected = [{"text": row} if isinstance(row, str) else row for row in json.loads(text)]
        except ValueError:
            expected = [None]
        if all(isinstance(row, dict) for row in expected):
            assert rows_of(text) == expected, text
        else:
            with pytest.raises(DataError):
                rows_of(text)


def test_csv_rows_equal_those_that_csv_wrote():
    rng = random.Random(2)
    for _ in range(200):
        rows = [{"id": str(number), "text": random_string(rng)} for number in range(4)]
        writer = csv.DictWriter(out := io.StringIO(newline=""), ["id", "text"], delimiter=rng.choice(",;|"))
        writer.writeheader()
        writer.writerows(rows)
        assert rows_of(out.getvalue(), "a.csv") == rows


ROW, MANY = '{"text": "a"}\n', "[" + "[]," * 2000 + "0]"
EXTREME = {
    "deep.jsonl": (ROW + '{"text": "a", "x": ' + "[" * 100_000, "nested too deeply"),
    "nested.jsonl": ('{"text": "a", "x": ' + "[" * 500 + "]" * 500 + "}", "levels of nesting"),
    "digits.jsonl": (ROW + '{"text": "a", "x": ' + "9" * 5000 + "}", "line 2: found a number of more than"),
    "values.jsonl": (f'{ROW}{{"text": "a", "x": {MANY}}}', "1,000 values"),
    "keys.json": (json.dumps({str(i): [] for i in range(2000)}), "1,000 values"),
    "list.json": (f'{{"x": {MANY}, "data": []}}', "1,000 values"),
    "deep-chat.jsonl": (json.dumps({"messages": "[" * 500}), "levels of nesting"),
    "wide-chat.jsonl": (json.dumps({"messages": MANY}), "1,000 values"),
    "long-chat.jsonl": (json.dumps({"messages": [{"role": "user", "content": "a"}] * 11}), "11 messages"),
    "tools.jsonl": (json.dumps({"messages": [{"role": "user", "content": "a"}], "tools": "9" * 5000}), "digits"),
    "wide.csv": ("text\n" + "," * 2000, "1,000 values"),
    "tall.csv": ("id,text\n" + '"\n",' * 2000, "1,000 values"),
    "header.csv": ("x" * 200_000 + "\n", "found columns"),
}


@pytest.mark.parametrize("name", EXTREME)
def test_an_extreme_row_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str):
    monkeypatch.setattr(bounded_json, "MAX_VALUES", 1000)
    monkeypatch.setattr(chat_messages, "MAX_MESSAGES", 10)
    monkeypatch.setattr(json_csv, "_BUFFER_CHARS", 100)
    text, words = EXTREME[name]
    (tmp_path / name).write_text(text)
    with pytest.raises(DataError, match=words) as e:
        list(Sources([tmp_path / name]).pieces())
    assert len(str(e.value)) < 2000


def test_a_small_file_that_expands_too_far_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    text = "a" * (2 << 20)
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(text.encode()))
    parquet.write_table(pa.table({"text": [text]}), tmp_path / "a.parquet", compression="zstd")
    for file in tmp_path.iterdir():
        assert "".join(filter(None, Sources([file]).pieces())) == text  # type: ignore[arg-type]
    monkeypatch.setattr(expansion, "MAX_UNCHECKED_BYTES", 1 << 20)
    for file in tmp_path.iterdir():
        with pytest.raises(DataError, match="compressed bytes expand to"):
            list(Sources([file]).pieces())
    (tmp_path / "b.txt.gz").write_bytes(gzip.compress(random.Random(0).randbytes(1 << 20).hex().encode(), 1))
    assert list(Sources([tmp_path / "b.txt.gz"]).pieces())


@pytest.mark.parametrize(
    ("name", "tail", "remedy"), [("a.csv", "\0" * 4096, "damaged"), ("a.jsonl", '{"text": "cut', "truncated")]
)
def test_a_damaged_end_of_a_file_is_rejected(tmp_path: Path, name: str, tail: str, remedy: str) -> None:
    rows = "text\n" + "some words\n" * 20_000 if name == "a.csv" else '{"text": "some words"}\n' * 20_000
    (tmp_path / name).write_text(rows + tail)
    with pytest.raises(DataError, match=remedy):
        prepare([tmp_path / name], tmp_path / "corpus")
