"""The row readers agree with the standard library's parsers, and reject input beyond their limits with one line."""

import csv
import io
import json
import random
from pathlib import Path
from typing import Any

import pytest
from random_json import random_string, random_value

from outlast.errors import DataError
from outlast.trainer.corpus import chat_messages, prepare
from outlast.trainer.corpus.readers import csv_file, json_file
from outlast.trainer.corpus.readers.source_file import SourceFile
from outlast.trainer.corpus.readers.sources import Sources


def rows_of(text: str, file: Path) -> list[Any]:
    file.write_bytes(text.encode())
    read_rows = csv_file.csv_rows if file.suffix == ".csv" else json_file.json_rows
    return [row for row, _ in read_rows(SourceFile(file), "")]


def random_document(rng: random.Random) -> tuple[str, list[Any]]:
    """Return a JSON document in one of the supported layouts, and its rows."""
    rows = [{"n": random_value(rng, 0), "text": random_string(rng), "x": random_value(rng, 3)} for _ in range(3)]
    ensure_ascii = rng.random() < 0.5
    if rng.random() < 0.5:
        return rng.choice(["\n", "\r\n"]).join(json.dumps(row, ensure_ascii=ensure_ascii) for row in rows), rows
    return json.dumps(rows, indent=rng.choice([None, 0, 2]), ensure_ascii=ensure_ascii), rows


def test_json_rows_equal_those_that_json_wrote(tmp_path: Path):
    rng = random.Random(0)
    for _ in range(200):
        text, rows = random_document(rng)
        assert rows_of(text, tmp_path / "a.json") == rows, text


def test_csv_rows_equal_those_that_csv_wrote(tmp_path: Path):
    rng = random.Random(2)
    for _ in range(200):
        rows = [{"id": str(number), "text": random_string(rng)} for number in range(4)]
        writer = csv.DictWriter(out := io.StringIO(newline=""), ["id", "text"], delimiter=rng.choice(",;|"))
        writer.writeheader()
        writer.writerows(rows)
        assert rows_of(out.getvalue(), tmp_path / "a.csv") == rows


ROW = '{"text": "a"}\n'
EXTREME = {
    "deep.jsonl": (ROW + '{"text": "a", "x": ' + "[" * 100_000, "levels of nesting"),
    "deep.json": ("[" * 100_000, "levels of nesting"),
    "nested.jsonl": ('{"text": "a", "x": ' + "[" * 500 + "]" * 500 + "}", "levels of nesting"),
    "digits.jsonl": (ROW + '{"text": "a", "x": ' + "9" * 5000 + "}", "line 2: .*a number of more than"),
    "deep-chat.jsonl": (json.dumps({"messages": "[" * 500}), "levels of nesting"),
    "long-chat.jsonl": (json.dumps({"messages": [{"role": "user", "content": "a"}] * 11}), "11 messages"),
    "tools.jsonl": (json.dumps({"messages": [{"role": "user", "content": "a"}], "tools": "9" * 5000}), "digits"),
    "header.csv": ("x" * 200_000 + "\n", "found columns"),
}


@pytest.mark.parametrize("name", EXTREME)
def test_an_extreme_row_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str):
    monkeypatch.setattr(chat_messages, "MAX_MESSAGES", 10)
    text, words = EXTREME[name]
    (tmp_path / name).write_text(text)
    with pytest.raises(DataError, match=words) as e:
        list(Sources([tmp_path / name]).pieces())
    assert len(str(e.value)) < 2000


@pytest.mark.parametrize("name", ["a.json", "a.jsonl", "a.csv"])
def test_the_first_row_is_yielded_long_before_the_file_has_been_read(tmp_path: Path, name: str):
    rows = [json.dumps({"text": "word " * 100})] * 20_000
    contents = {
        "a.json": "\n".join(rows),
        "a.jsonl": "\n".join(rows),
        "a.csv": "text" + f"\n{'a' * 500}" * 20_000,
    }
    (tmp_path / name).write_text(contents[name])
    sources = Sources([tmp_path / name])
    assert next(sources.pieces())
    assert 0 < sources.done_bytes < sources.total_bytes() / 5


@pytest.mark.parametrize(
    ("name", "tail", "remedy"), [("a.csv", "\0" * 4096, "damaged"), ("a.jsonl", '{"text": "cut', "truncated")]
)
def test_a_damaged_end_of_a_file_is_rejected(tmp_path: Path, name: str, tail: str, remedy: str) -> None:
    rows = "text\n" + "some words\n" * 20_000 if name == "a.csv" else '{"text": "some words"}\n' * 20_000
    (tmp_path / name).write_text(rows + tail)
    with pytest.raises(DataError, match=remedy):
        prepare([tmp_path / name], tmp_path / "corpus")
