"""Tests of reading rows from JSON, CSV and Arrow files with various names, compressions and dialects."""

import gzip
import json
import shutil
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from cases import by_check, in_release
from pyarrow import feather, parquet

from outlast.errors import DataError
from outlast.trainer.corpus import Corpus, prepare, prepare_command
from outlast.trainer.corpus.readers import csv_file, json_file, sources
from outlast.trainer.corpus.tokenizer.vocabulary import ByteVocabulary, HFVocabulary, train_tokenizer

TEXTS = ["The café opens.", 'Two\nlines, a "quote"; and\ta tab.']
ROWS = [{"id": number, "text": text} for number, text in enumerate(TEXTS)]
LINES = "".join(json.dumps(row) + "\n" for row in ROWS)
ARRAY = json.dumps(ROWS, indent=1)
CSV = 'id,text\r\n1,The café opens.\r\n2,"Two\nlines, a ""quote""; and\ta tab."\r\n'


def documents(*paths: Path, column: str = "", encoding: str = "", split: str = "train") -> list[str]:
    """Prepare a corpus from the sources and return its documents."""
    out = paths[0].parent / "made"
    shutil.rmtree(out, ignore_errors=True)
    prepare(paths, out, column=column, encoding=encoding, split=split)
    tokens = Corpus(out).tokens
    ends = np.flatnonzero(tokens == ByteVocabulary.end_of_text)
    return [bytes(part[part < 256].tolist()).decode() for part in np.split(tokens, ends + 1)[:-1]]


def error_message(*paths: Path, column: str = "", encoding: str = "", split: str = "train") -> str:
    """Return the error message that preparing the sources raises."""
    with pytest.raises(DataError) as e:
        documents(*paths, column=column, encoding=encoding, split=split)
    return str(e.value)


def write(file: Path, content: str | bytes) -> Path:
    """Write a file, creating its parent directories."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    return file


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", LINES),
        ("a.JSONL", LINES),
        ("a.CSV.GZ", gzip.compress(("\ufeff" + CSV).encode(), mtime=0)),
        *in_release(
            ("a.ndjson", "\ufeff" + LINES.replace("\n", "\r\n")),
            ("a.json", LINES),
            ("a.json", ARRAY),
            ("a.json", json.dumps(TEXTS)),
            ("a.csv", CSV),
            ("a.CSV", "\ufeff" + CSV),
            ("a.csv", CSV.replace("id,text", "id; Text ").replace("1,", "1;").replace("2,", "2;") + ";\r\n\r\n"),
            ("a.csv", CSV.replace("id,", "id, ").replace("1,", "1, ").replace("2,", "2, ")),
            ("a.csv", "\r\n,\r\n" + CSV),
            ("a.tsv", CSV.replace("id,text", "id\ttext").replace("1,", "1\t").replace("2,", "2\t")),
            ("a.jsonl.gz", gzip.compress(LINES.encode(), mtime=0)),
        ),
    ],
)
def test_rows_are_read_from_every_supported_format(tmp_path: Path, name: str, content: str | bytes):
    assert documents(write(tmp_path / name, content)) == TEXTS
    assert documents(write(tmp_path / "folder" / name, content).parent) == TEXTS
    write(tmp_path / "mixed" / name, content)
    assert documents(write(tmp_path / "mixed" / "z.txt", "more").parent) == [*TEXTS, "more"]


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.csv", "a.tsv"])
@pytest.mark.parametrize(
    "texts", [["NA", "null", "None", "nan"], ["007", "1e3", "1.50"], ["2024-01-02"], ["True"], ["a; b|c", "#d", " e "]]
)
def test_text_that_looks_like_another_type_stays_text(tmp_path: Path, name: str, texts: list[str]):
    lines = [json.dumps({"text": text}) for text in texts] if "json" in name else ["text", *texts]
    assert documents(write(tmp_path / name, "\n".join(lines))) == texts


def test_a_single_tsv_column_may_contain_commas(tmp_path: Path):
    assert documents(write(tmp_path / "a.tsv", "text\none, two\nthree,\n")) == ["one, two", "three,"]


@pytest.mark.parametrize("row", ["1,a,b", "1", '1,"a"b'])
@pytest.mark.parametrize("position", range(5))
def test_a_malformed_csv_row_is_rejected_anywhere_in_a_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row: str, position: int
):
    monkeypatch.setattr(csv_file, "_BATCH_ROWS", 2)
    rows = ["1,a"] * 4
    rows.insert(position, row)
    assert "a.csv" in error_message(write(tmp_path / "a.csv", "\n".join(["id,text", *rows])))


@pytest.mark.parametrize("inner", [["E1"], [], [{"text": "E1"}]])
def test_row_that_has_a_list_is_still_a_row(tmp_path: Path, inner: list[object]):
    first = json.dumps({"id": 1, "data": inner, "text": "one"})
    assert documents(write(tmp_path / "a.json", first)) == ["one"]
    assert documents(write(tmp_path / "a.jsonl", first + '\n{"text": "two"}\n')) == ["one", "two"]


@pytest.mark.parametrize(
    ("name", "content"),
    [("a.json", json.dumps({"train": ROWS})), ("a.csv", "Our texts\n" + CSV), ("a.jsonl.zip", "PK\3\4")],
)
def test_unreadable_rows_beside_a_script_are_not_taken_for_code(tmp_path: Path, name: str, content: str):
    write(tmp_path / "set" / "load.py", "x = 1\n")
    assert name in error_message(write(tmp_path / "set" / name, content).parent)


@pytest.mark.parametrize(
    ("values", "texts"),
    [
        (['"Yes", he said', "no"], ['"Yes", he said', "no"]),
        (['"Stop it', "Go", 'now"'], ['"Stop it', "Go", 'now"']),
        (['5" pipe', '"No"'], ['5" pipe', '"No"']),
        (['"Yes"', '"He said ""hi"""'], ["Yes", 'He said "hi"']),
        (['"two\nlines"'], ["two\nlines"]),
    ],
)
@pytest.mark.parametrize("separator", "\t|")
def test_literal_and_delimiting_quotes_are_distinguished(
    tmp_path: Path, values: list[str], texts: list[str], separator: str
):
    lines = [f"{value}{separator}{number}\r\n" for number, value in enumerate(["text", *values])]
    assert documents(write(tmp_path / "a.tsv", "".join(lines))) == texts


def test_database_null_is_not_read_as_text(tmp_path: Path):
    rows = ["id\ttext", "1\tone", "2\t\\N", "\\N\t$\\nabla$ is \\N"]
    assert documents(write(tmp_path / "a.tsv", "\n".join(rows))) == ["one", "$\\nabla$ is \\N"]


def test_arrow_and_parquet_variants_are_read(tmp_path: Path):
    table = pa.table({"id": [0, 1], "text": TEXTS})
    parquet.write_table(table, tmp_path / "a.PARQUET")
    write(tmp_path / "b.parquet.gz", gzip.compress((tmp_path / "a.PARQUET").read_bytes()))
    feather.write_feather(table, str(tmp_path / "c.arrow"))
    with pa.OSFile(str(tmp_path / "d.arrow"), "wb") as f, pa.ipc.new_stream(f, table.schema) as stream:
        stream.write_table(table)
    for name in ("a.PARQUET", "b.parquet.gz", "c.arrow", "d.arrow"):
        assert documents(tmp_path / name) == TEXTS, name


def test_directory_with_mixed_formats_is_one_dataset(tmp_path: Path):
    write(tmp_path / "s" / "train-0.jsonl.gz", gzip.compress(b'{"text": "a"}'))
    write(tmp_path / "s" / "train-1.csv", "text\nb\n")
    write(tmp_path / "s" / "test.json", '[{"text": "no"}]')
    assert documents(tmp_path / "s") == ["a", "b"]


def test_row_files_in_a_code_directory_are_read_as_text_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    files = {"a.py": "x = 1\n" * 100, "package.json": '{"name": "x"}', "rows.json": ARRAY, "table.csv": CSV}
    for name, content in files.items():
        write(tmp_path / "repo" / name, content)
    assert documents(tmp_path / "repo") == list(files.values())
    message = capsys.readouterr().err
    assert (
        "rows.json" in message
        and "table.csv: read as plain text, because its directory is mostly source code" in message
    )
    assert "package.json" not in message


def test_dataset_with_a_loading_script_is_read_as_rows(tmp_path: Path):
    files = {"load.py": "x = 1\n", "train.json": ARRAY}
    for name, content in files.items():
        write(tmp_path / "set" / name, content)
    assert documents(tmp_path / "set") == ["x = 1\n", *TEXTS]


def test_single_json_object_without_known_columns_is_plain_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    file = write(tmp_path / "settings.json", '{\n "theme": "dark"\n}\n')
    assert documents(file) == ['{\n "theme": "dark"\n}\n']
    assert "settings.json: read as plain text: one JSON object" in capsys.readouterr().err
    assert "found theme; expected body" in error_message(file, column="body")


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("a.json", '[{"body": "x"}]', ["row 1: found body; expected", "--column"]),
        ("a.json", ARRAY[:-9], ["not JSON"]),
        ("a.json", '[{"text": "a"}, 5]', ["row 2: not a JSON object"]),
        ("a.json", '[{"text": "a"}] x', ["line 1: not JSON (Extra data at 'x')"]),
        ("a.json", "\n".join(json.dumps(row, indent=2) for row in ROWS), ["line 5: not JSON", "one object per line"]),
        ("a.jsonl", '{"text": "a"}\n{"text": "b\n{"text": "c"}\n', ["line 2: not JSON"]),
        ("a.jsonl", '{"text": "a"}\n{"text": "b"\n{"text": "c"}\n', ["line 2: not JSON"]),
        ("a.jsonl", '{"text": "b"\n{"text": "c"}\n', ["line 1: not JSON"]),
        ("a.json", json.dumps({"train": ROWS, "test": ROWS}), ["found a list under 'train' in one object"]),
        ("a.json", json.dumps({"data": TEXTS}), ["found a list under 'data' in one object"]),
        ("a.json", '[{"text": "a"},\n{"text": "b"}', ["line 2: not JSON", "truncated"]),
        ("a.jsonl", json.dumps(ROWS), ["line 1: not a JSON object", "must be named .json"]),
        ("a.json", '[{"text": "a"},\n]', ["line 1: not JSON (Illegal trailing comma"]),
        ("a.json", '[{"text": "a"}, // Ours\n{"text": "b"}]', ["line 1: not JSON", "at '// Ours"]),
        ("a.csv", "Ours, 2024\nid,text\n1,x\n", ["line 1: found columns 'Ours, 2024'", "if line 2 is the header"]),
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 9\n", ["a git-lfs pointer"]),
        ("a.csv", "id;body\n1;x\n", ["line 1: found columns 'id;body'; expected"]),
        ("a.csv", "id,text\n1,a\n2,b, c\n", ["Expected 2 fields in line 3, saw 3", "quotes"]),
        ("a.csv", "id,text\n1\n", ["row 2: 1 values for 2 columns"]),
        ("a.csv", 'id,text\n1,"a\n2,b\n', ["rows 1 to 256", "unexpected end of data", "in quotes"]),
        ("a.csv", "text,Text\na,b\n", ["two columns are named text"]),
        (
            "a.csv",
            "id,text\n1,café\n".encode("cp1252"),
            ["0xE9", "as UTF-8, specify its encoding", "--encoding cp1252"],
        ),
        ("a.jsonl.gz", gzip.compress(LINES.encode(), mtime=0)[:-9], ["a.jsonl.gz: can't be decompressed"]),
    ],
)
def test_unreadable_rows_are_rejected_with_their_location(
    tmp_path: Path, name: str, content: str | bytes, words: list[str]
):
    message = error_message(write(tmp_path / name, content))
    for word in [str(tmp_path / name), *words]:
        assert word in message


def test_legacy_encodings_are_read_only_when_specified(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    write(tmp_path / "s" / "a.txt", "café".encode("cp1252"))
    write(tmp_path / "s" / "b.txt", "café")
    write(tmp_path / "s" / "c.csv", "text\nnaïf\n".encode("cp1252"))
    assert documents(tmp_path / "s", encoding="cp1252") == ["café", "café", "naïf"]
    (tmp_path / "s" / "c.csv").unlink()
    assert documents(tmp_path / "s") == ["café"]
    assert "a.txt: skipped: not UTF-8 text; save it as UTF-8, specify its encoding" in capsys.readouterr().err
    for name in ("cp9999", "utf-7", "base64"):
        assert f"encoding {name}: expected" in error_message(tmp_path / "s", encoding=name)
    assert prepare_command(["--out", str(tmp_path / "c"), "--encoding=cp1252", str(tmp_path / "s" / "a.txt")]) == 0


def test_long_row_is_tokenized_in_pieces_up_to_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    text = "A line.\n  And more of it, in words.\n" * 40 + "x" * 200
    monkeypatch.setattr(sources, "PIECE_CHARS", 50)
    rows = json.dumps([{"text": text}, {"text": "b", "n": -12.5e3}, {"text": text}])
    assert documents(write(tmp_path / "a.json", rows)) == [text, "b", text]
    assert max(map(len, sources.split_text(text))) <= 50
    monkeypatch.setattr(json_file, "MAX_ROW_CHARS", 1000)
    monkeypatch.setattr(json_file, "MAX_DOCUMENT_CHARS", 1000)
    assert "write one object per line" in error_message(tmp_path / "a.json")
    long_row = write(tmp_path / "c.jsonl", '{"text": "' + "x" * 5000)
    assert "move such a text to a separate .txt file" in error_message(long_row)


def test_a_csv_value_may_be_longer_than_the_default_limit_of_csv(tmp_path: Path):
    text = "word " * 30_000
    assert documents(write(tmp_path / "a.csv", f"text\n{text}\n")) == [text]


def test_long_example_is_tokenized_in_pieces(monkeypatch: pytest.MonkeyPatch):
    words = " ".join(f"word {number}" for number in range(200))
    vocabulary = HFVocabulary(train_tokenizer([words], 300), Path("small.json"))
    spans = [(0, 7), (300, 900)]
    unsplit = vocabulary.encode_spans(words, spans)
    monkeypatch.setattr(sources, "PIECE_CHARS", 50)
    assert vocabulary.encode_spans(words, spans).tolist() == unsplit.tolist()


EXTRA_FILES = [
    "requirements.txt",
    "readme.md",
    "README_zh.md",
    "LICENCE",
    "NOTICE",
    "CITATION.cff",
    "logo.png",
    "my_data.py",
]
EXTRA_FILES += ["dataset_info.json", "checksums.md5", "notes.txt"]


@pytest.mark.parametrize(
    "extra_files", by_check([["requirements.txt"]], release=[*([name] for name in EXTRA_FILES), EXTRA_FILES])
)
def test_splits_stay_separate_despite_extra_files(tmp_path: Path, extra_files: list[str]):
    directory = write(tmp_path / "set" / "train.jsonl", LINES).parent
    write(directory / "test.jsonl", '{"text": "no"}')
    for name in extra_files:
        write(directory / name, '{"about": "it"}\n' * 20 if name.endswith("json") else "About it.\n" * 20)
    assert documents(directory) == TEXTS
    assert documents(directory, split="test") == ["no"]
    assert "no split valid" in error_message(directory, split="valid")


@pytest.mark.parametrize("extra_files", [["load.py"], ["a.txt", "b.txt"]])
def test_training_on_a_file_named_test_logs_a_warning(
    extra_files: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    write(tmp_path / "s" / "test.jsonl", '{"text": "yes"}')
    for name in extra_files:
        write(tmp_path / "s" / name, "About it.\n" * 20)
    prepare([tmp_path / "s"], tmp_path / "corpus")
    message = capsys.readouterr().err
    assert message.count("\n") == 1
    assert "s/test.jsonl: included with its directory, although it is named like test data" in message


def test_directory_of_text_files_has_no_splits(tmp_path: Path):
    for name in ("a.txt", "b.txt", "c.txt"):
        write(tmp_path / "s" / name, name * 100)
    write(tmp_path / "s" / "test.jsonl", '{"text": "yes"}')
    write(tmp_path / "s" / "train.jsonl", LINES)
    assert len(documents(tmp_path / "s")) == 6
    assert "split test: not found in any source" in error_message(tmp_path / "s" / "a.txt", split="test")


def test_symlinked_directory_is_read_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    directory = write(tmp_path / "s" / "b" / "b.txt", "b").parent.parent
    far = write(tmp_path / "far" / "c.txt", "c").parent
    hidden = write(directory / ".store" / "d.txt", "d").parent
    links = {
        "a": directory / "b",
        "c": far,
        "d": hidden,
        "e": far,
        "up": tmp_path,
        "b/loop": directory,
        "gone": far / "no",
        "lost": far / "no",
    }
    for name, target in links.items():
        (directory / name).symlink_to(target)
    (far / "back").symlink_to(directory)
    assert documents(directory) == ["b", "c", "d"]
    assert f"outlast: {directory}/gone, {directory}/lost: skipped: broken symlink\n" in capsys.readouterr().err


def test_unnamed_csv_columns_are_ignored(tmp_path: Path):
    assert documents(write(tmp_path / "a.csv", ",text,\n0,one,\n")) == ["one"]
