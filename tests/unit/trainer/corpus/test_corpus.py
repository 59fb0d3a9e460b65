"""Tests of corpus preparation and validation, and of the deterministic sample order."""

import dataclasses
import errno
import json
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tokenizers
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.errors import ConfigError, DataError, StorageError, UserError
from outlast.trainer.config import Config, Data, Training, Validation
from outlast.trainer.corpus import Corpus, open_corpus, prepare, prepare_command, token_store, token_writer
from outlast.trainer.corpus.build import RunData, open_data
from outlast.trainer.corpus.readers import sources
from outlast.trainer.corpus.sampler import Samples, stack_samples
from outlast.trainer.corpus.sequences import RemainingSequences, TokenWindows, apportion, evenly_spaced
from outlast.trainer.corpus.tokenizer.vocabulary import ByteVocabulary

END = ByteVocabulary.end_of_text


def make_store(folder: Path, tokens: np.ndarray, vocab_size: int, block_bytes: int = token_store.BLOCK_BYTES) -> Path:
    """Write a token store that contains the given ids."""
    folder.mkdir()
    dtype = token_store.dtype_for(vocab_size)
    with token_store.TokenWriter(folder, dtype, block_bytes) as writer:
        writer.write(tokens)
        blocks = writer.finish()
    m = token_store.Manifest(
        1, [], "bytes", ByteVocabulary.sha256, vocab_size, -1, dtype, len(tokens), 1, 1, 0, block_bytes, blocks, ""
    )
    token_store.write_manifest(folder, dataclasses.replace(m, hash=m.content_hash()))
    return folder


def counting_corpus(num_tokens: int) -> Corpus:
    """Return a corpus whose token i has id i."""
    with tempfile.TemporaryDirectory() as folder:
        return Corpus(make_store(Path(folder) / "c", np.arange(num_tokens), max(num_tokens, 1)))


@pytest.fixture
def text(tmp_path: Path) -> Path:
    """A directory of text files, including binary, hidden, empty and non-UTF-8 ones."""
    folder = tmp_path / "text"
    (folder / "b" / ".git").mkdir(parents=True)
    (folder / "a.txt").write_text("first\n")
    (folder / "z.md").write_bytes("läst\r\n".encode())
    (folder / "b" / "c.py").write_text("inner = 1\n")
    (folder / "b" / "photo.png").write_bytes(b"\x89PNG\r\n\0\xff")
    (folder / "b" / "old.txt").write_bytes("é".encode("latin-1"))
    (folder / "b" / ".git" / "HEAD").write_text("hidden")
    (folder / "b" / "empty.txt").write_text("")
    return folder


@pytest.fixture
def corpus_dir(text: Path, tmp_path: Path) -> Path:
    """A corpus prepared from `text`."""
    prepare([text], tmp_path / "made")
    return tmp_path / "made"


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A small Hugging Face tokenizers file, byte-level BPE."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    t = Tokenizer(models.BPE())
    t.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    t.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=300, special_tokens=["<|endoftext|>"], initial_alphabet=alphabet, show_progress=False
    )
    t.train_from_iterator(["the quick brown fox jumps over the lazy dog " * 20], trainer)
    t.enable_truncation(4)  # Some published files enable this; it must not lose text.
    file = tmp_path_factory.mktemp("tokenizer") / "small.json"
    t.save(str(file))
    return file


def error_message(action: Callable[[], object], kind: type[UserError] = DataError) -> str:
    """Return the one-line error message that an action raises."""
    with pytest.raises(kind) as e:
        action()
    line = str(e.value)
    assert "\n" not in line
    return line


# --- Order -----------------------------------------------------------------------------------------


@given(windows=st.integers(1, 300), seq_len=st.integers(1, 9), spare=st.integers(0, 8), seed=st.integers(0, 2**40))
@settings(max_examples=25, deadline=None)
def test_each_epoch_reads_every_window_once(windows: int, seq_len: int, spare: int, seed: int):
    sequences = TokenWindows(counting_corpus(windows * seq_len + 1 + spare % seq_len), seq_len)
    assert len(sequences) == windows
    samples = Samples([sequences], seed)
    for epoch in range(2):
        read = [samples[epoch * windows + i] for i in range(windows)]
        assert all(s.dtype == np.int64 and (s == s[0] + np.arange(seq_len + 1)).all() for s in read)
        assert sorted(int(s[0]) for s in read) == [w * seq_len for w in range(windows)]


def test_each_epoch_and_seed_has_a_distinct_order():
    n = 50
    c = counting_corpus(n * 4 + 1)
    orders = {
        (seed, epoch): tuple(int(Samples([TokenWindows(c, 4)], seed)[epoch * n + i][0]) for i in range(n))
        for seed in (0, 1, 2)
        for epoch in (0, 1, 2, 1000)
    }
    assert len(set(orders.values())) == len(orders)


def test_sample_order_matches_earlier_releases():
    """If the order changed (with a new grain version, for example), a resumed run would repeat and skip samples."""
    for windows, expected in [
        (1000, [782, 198, 720, 724, 566, 852]),
        (100_000, [76561, 31017, 59780, 58974, 52745, 54425]),
    ]:
        samples = Samples([TokenWindows(counting_corpus(windows * 10 + 1), 10)], seed=7)
        read = [int(samples[i][0]) // 10 for i in (0, 1, 2, windows - 1, windows, 10**12)]
        assert read == expected


def test_microbatch_stacks_its_samples_in_order():
    samples = Samples([TokenWindows(counting_corpus(101), 5)], 0)
    batch = stack_samples(samples, 18, 4)  # across the end of an epoch
    assert batch.shape == (4, 6)
    assert batch.dtype == np.int64
    assert batch.tolist() == [samples[i].tolist() for i in range(18, 22)]


@given(count=st.integers(0, 300), wanted=st.integers(0, 40))
def test_held_out_and_remaining_sequences_partition_the_corpus(count: int, wanted: int):
    out = evenly_spaced(count, wanted)
    others = RemainingSequences(np.arange(count), out)  # type: ignore[arg-type]
    kept = [int(others[i]) for i in range(len(others))]
    assert len(out) == min(count, wanted)
    assert kept == sorted(kept)
    assert sorted([*kept, *out.tolist()]) == list(range(count))


@given(st.integers(0, 1000), st.lists(st.floats(0.01, 100), min_size=1, max_size=6))
def test_apportioned_counts_add_up_and_follow_the_weights(wanted: int, weights: list[float]):
    got = apportion(wanted, weights)
    assert sum(got) == wanted
    assert all(abs(n - wanted * w / sum(weights)) < 1 + 1e-6 for n, w in zip(got, weights, strict=True))


def test_validation_samples_are_never_trained_on(corpus_dir: Path, text: Path, tmp_path: Path):
    def open_with(**validation: Any) -> RunData:
        training = Training(seq_len=3, steps=1)
        return open_data(
            Config(data=Data(str(corpus_dir)), training=training, validation=Validation(True, **validation))
        )

    held = open_with(samples=3)
    assert len(held.validation) == 3
    assert held.metadata["samples held out"] == 3
    epoch = sorted([*(held.samples[i].tolist() for i in range(5)), *(v.tolist() for v in held.validation)])
    sequences = TokenWindows(Corpus(corpus_dir), 3)
    assert epoch == sorted(sequences[i].tolist() for i in range(8))
    assert "holds out 5 of its 8 samples" in error_message(lambda: open_with(samples=5))

    prepare([text / "b"], tmp_path / "other")
    other = open_with(samples=100, path=str(tmp_path / "other"))  # The corpus has fewer, so all are used.
    other_windows = TokenWindows(Corpus(tmp_path / "other"), 3)
    assert [v.tolist() for v in other.validation] == [other_windows[i].tolist() for i in range(3)]
    assert other.metadata["samples held out"] == 0 and not other.notes
    assert "contains the training text" in open_with(samples=3, path=str(corpus_dir)).notes[0]
    shutil.copytree(corpus_dir, tmp_path / "copy")
    duplicates = Data(mix=(f"{corpus_dir}=1", f"{tmp_path / 'copy'}=2"))
    assert "contain the same text" in error_message(
        lambda: open_data(Config(data=duplicates, training=Training(seq_len=3)))
    )


def test_corpus_shorter_than_one_window_is_rejected():
    line = error_message(lambda: Samples([TokenWindows(counting_corpus(8), 8)], 0))
    assert "8 tokens" in line
    assert "= 9" in line
    with pytest.raises(IndexError):
        Samples([TokenWindows(counting_corpus(9), 8)], 0)[-1]


# --- Corpus contents -------------------------------------------------------------------------------


def test_documents_in_a_directory_are_concatenated_in_sorted_order(corpus_dir: Path):
    c = Corpus(corpus_dir)
    documents = [b"first\n", "läst\r\n".encode(), b"inner = 1\n"]
    assert c.tokens.tolist() == [i for d in documents for i in [*d, END]]
    assert c.tokens.dtype == np.uint16
    assert (c.vocab_size, c.num_tokens) == (257, sum(map(len, documents)) + 3)
    m = c.manifest
    assert (m.num_documents, m.num_bytes, m.num_skipped) == (3, sum(map(len, documents)), 2)
    with pytest.raises(ValueError):
        c.tokens[0] = 1


def test_json_lines(tmp_path: Path):
    file = tmp_path / "x.jsonl"
    file.write_text('{"text": "a\\nb", "id": 1}\n\n{"text": ""}\n{"text": "é"}\n')
    prepare([file], tmp_path / "c")
    assert Corpus(tmp_path / "c").tokens.tolist() == [*b"a\nb", END, *"é".encode(), END]


def test_long_document_is_not_split_into_several(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sources, "PIECE_CHARS", 10)
    monkeypatch.setattr(token_writer, "PIECE_CHARS", 10)
    content = "".join(f"line {i} é\r\n" for i in range(40)) + "x" * 35
    (tmp_path / "long.txt").write_bytes(content.encode())
    prepare([tmp_path / "long.txt"], tmp_path / "c")
    assert Corpus(tmp_path / "c").tokens.tolist() == [*content.encode(), END]


def test_hash_depends_on_content_not_location(corpus_dir: Path, text: Path, tmp_path: Path):
    shutil.copytree(text, tmp_path / "elsewhere")
    prepare([tmp_path / "elsewhere"], tmp_path / "second")
    assert Corpus(tmp_path / "second").hash == Corpus(corpus_dir).hash
    (text / "a.txt").write_text("First\n")
    prepare([text], tmp_path / "third")
    assert Corpus(tmp_path / "third").hash != Corpus(corpus_dir).hash


@given(st.text())
def test_bytes_round_trip(s: str):
    c = ByteVocabulary()
    ids = c.encode([s])[0].tolist()
    assert c.decode(ids) == s
    assert c.decode([*ids, END, 300, -1]) == s  # A model with a padded vocabulary can produce these ids.


def test_hugging_face_round_trip(tokenizer: Path, text: Path, tmp_path: Path):
    prepare([text], tmp_path / "c", tokenizer)
    c = open_corpus(Data(path=str(tmp_path / "c"), tokenizer=str(tokenizer)))
    s = "the quick brown fox, läst over the lazy dog\n"
    assert c.decode(c.encode(s)) == s
    assert len(c.encode(s)) < len(s)
    assert c.tokens.tolist() == [i for d in ("first\n", "läst\r\n", "inner = 1\n") for i in [*c.encode(d), 0]]
    assert c.decode([*c.encode(s), 0, 10_000]) == s
    assert c.vocab_size <= 300
    assert c.tokenizer_hash != ByteVocabulary.sha256


def test_invalid_vocab_size_is_rejected(text: Path, tokenizer: Path, tmp_path: Path):
    out_args = ["--out", str(tmp_path / "c"), str(text)]
    for size in ("256", "-1", "9999999999999"):
        assert "expected 257" in error_message(lambda size=size: prepare_command([*out_args, f"--vocab-size={size}"]))
    assert "'many'" in error_message(lambda: prepare_command([*out_args, "--vocab-size=many"]), ConfigError)
    both = [*out_args, "--vocab-size=300", f"--tokenizer={tokenizer}"]
    assert "not allowed with" in error_message(lambda: prepare_command(both), ConfigError)
    assert not (tmp_path / "c").exists()


def test_a_large_vocabulary_is_stored_in_32_bits(tmp_path: Path):
    ids = np.array([0, 70_000, 131_071])
    c = Corpus(make_store(tmp_path / "c", ids, 131_072))
    assert (c.tokens.dtype, c.tokens.tolist()) == (np.uint32, ids.tolist())


def test_prepare_command_prints_a_summary(text: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    assert prepare_command(["--out", str(tmp_path / "c"), str(text)]) == 0
    out = capsys.readouterr().out
    assert out.count("\n") == 1
    for word in ("26 tokens", "3 documents", "23 bytes", str(tmp_path / "c"), "2 files skipped"):
        assert word in out
    assert "--out" in error_message(lambda: prepare_command([str(text)]), ConfigError)


# --- Invalid input ---------------------------------------------------------------------------------


def edit_manifest(corpus_dir: Path, **values: object) -> None:
    file = corpus_dir / "manifest.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def flip_bit(file: Path, at: int) -> None:
    data = bytearray(file.read_bytes())
    data[at] ^= 1
    file.write_bytes(data)


def truncate_tokens(corpus_dir: Path) -> None:
    os.truncate(corpus_dir / "tokens.bin", 50)


def drop_key(corpus_dir: Path) -> None:
    values = json.loads((corpus_dir / "manifest.json").read_text())
    del values["num_tokens"], values["blocks"]
    (corpus_dir / "manifest.json").write_text(json.dumps(values))


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (shutil.rmtree, ["no such directory", "outlast prepare"]),
        (lambda corpus_dir: (corpus_dir / "manifest.json").unlink(), ["no manifest.json"]),
        (lambda corpus_dir: (corpus_dir / "manifest.json").write_text('{"form'), ["manifest.json isn't valid JSON"]),
        (lambda corpus_dir: (corpus_dir / "manifest.json").write_text("[]"), ["manifest.json lacks", "num_tokens"]),
        (drop_key, ["manifest.json lacks num_tokens, blocks"]),
        (lambda corpus_dir: edit_manifest(corpus_dir, format_version=2), ["format version 2", "reads version 1"]),
        (lambda corpus_dir: edit_manifest(corpus_dir, vocab_size=300), ["manifest.json was altered"]),
        (lambda corpus_dir: edit_manifest(corpus_dir, blocks="x"), ["wrong type for blocks"]),
        (lambda corpus_dir: (corpus_dir / "tokens.bin").unlink(), ["tokens.bin can't be read", "No such file"]),
        (truncate_tokens, ["tokens.bin has 50 bytes, expected 52"]),
        (lambda corpus_dir: flip_bit(corpus_dir / "tokens.bin", 7), ["tokens.bin was altered", "bytes 0 to 51"]),
    ],
)
def test_damaged_corpus_is_rejected(corpus_dir: Path, damage: Callable[[Path], object], words: list[str]):
    damage(corpus_dir)
    line = error_message(lambda: open_corpus(Data(path=str(corpus_dir))))
    for word in [str(corpus_dir), *words]:
        assert word in line


def test_error_for_raw_text_does_not_advise_removing_it(tmp_path: Path):
    (tmp_path / "a.txt").write_text("hello")
    for path in (tmp_path, tmp_path / "a.txt"):
        line = error_message(lambda path=path: open_corpus(Data(path=str(path))))
        assert f"`outlast prepare --out corpus {path}`" in line and "remove" not in line


def test_empty_corpus_is_rejected(tmp_path: Path):
    line = error_message(lambda: Corpus(make_store(tmp_path / "c", np.arange(0), 257)))
    assert "empty" in line


@given(at=st.integers(0, 199))
@settings(max_examples=30, deadline=None)
def test_flipped_byte_is_detected_and_its_block_is_named(at: int):
    with tempfile.TemporaryDirectory() as folder:
        corpus_dir = make_store(Path(folder) / "c", np.arange(100), 257, block_bytes=16)
        flip_bit(corpus_dir / "tokens.bin", at)
        line = error_message(lambda: Corpus(corpus_dir))
        assert f"bytes {at // 16 * 16} to {min(at // 16 * 16 + 15, 199)} " in line


def test_large_store_is_checked_at_evenly_spaced_blocks(tmp_path: Path):
    corpus_dir = make_store(tmp_path / "c", np.arange(80), 257, block_bytes=16)  # 10 blocks
    m = token_store.read_manifest(corpus_dir)
    found = []
    for block in range(10):
        flip_bit(corpus_dir / "tokens.bin", block * 16)
        try:
            token_store.open_tokens(corpus_dir, m, max_blocks=4)
        except DataError:
            found.append(block)
        flip_bit(corpus_dir / "tokens.bin", block * 16)
    assert found == [0, 3, 6, 9]


def test_mismatched_data_tokenizer_is_rejected(corpus_dir: Path, tokenizer: Path, tmp_path: Path):
    line = error_message(lambda: open_corpus(Data(path=str(corpus_dir), tokenizer=str(tokenizer))))
    assert "tokenizer bytes" in line
    assert str(tokenizer) in line
    line = error_message(lambda: open_corpus(Data(path=str(corpus_dir), tokenizer=str(tmp_path / "none.json"))))
    assert "none.json: No such file" in line


def test_altered_corpus_tokenizer_is_rejected(text: Path, tokenizer: Path, tmp_path: Path):
    prepare([text], tmp_path / "c", tokenizer)
    with (tmp_path / "c" / "tokenizer.json").open("a") as f:
        f.write(" ")
    assert "tokenizer.json was altered" in error_message(lambda: Corpus(tmp_path / "c"))
    (tmp_path / "c" / "tokenizer.json").unlink()
    assert "tokenizer.json: No such file" in error_message(lambda: Corpus(tmp_path / "c"))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('{"body": "x"}', ["found body", "expected"]),
        ('{"text": 5}', ["text is int"]),
        ('"text"', ["not a JSON object"]),
        ("{text", ["not JSON"]),
        ('{"text": "\\ud800"}', ["surrogate"]),
    ],
)
def test_json_line_without_text_is_rejected(tmp_path: Path, line: str, words: list[str]):
    file = tmp_path / "x.jsonl"
    file.write_text('{"text": "a"}\n' + line + "\n")
    message = error_message(lambda: prepare([file], tmp_path / "c"))
    for word in [f"{file}, line 2", *words]:
        assert word in message
    assert os.listdir(tmp_path) == ["x.jsonl"]


def test_sources_without_text_are_rejected(tmp_path: Path):
    (tmp_path / "photo.png").write_bytes(b"\0\xff")
    out = tmp_path / "c"
    assert f"{tmp_path / 'nothing'}: no such file" in error_message(lambda: prepare([tmp_path / "nothing"], out))
    assert "photo.png: not UTF-8 text" in error_message(lambda: prepare([tmp_path / "photo.png"], out))
    assert "1 files aren't UTF-8 text" in error_message(lambda: prepare([tmp_path], out))
    (tmp_path / "a.txt").touch()
    assert "a.txt (it is empty)" in error_message(lambda: prepare([tmp_path / "a.txt"], out))
    bad = error_message(lambda: prepare([tmp_path], out, tmp_path / "photo.png"))
    assert "photo.png: not a Hugging Face tokenizers JSON" in bad
    assert not out.exists()


def test_tokenizer_that_cannot_encode_the_text_is_rejected(text: Path, tmp_path: Path):
    few = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0, "<eos>": 1}))  # It has no unknown token.
    few.save(str(tmp_path / "few.json"))
    message = error_message(lambda: prepare([text], tmp_path / "c", tmp_path / "few.json"))
    assert "tokenizer few.json can't encode this text (WordLevel error: Missing [UNK] token" in message
    assert not (tmp_path / "c").exists()


def test_prepare_never_overwrites(corpus_dir: Path, text: Path, tokenizer: Path):
    before = (corpus_dir / "tokens.bin").stat().st_mtime_ns
    prepare([text], corpus_dir)  # An identical corpus is kept.
    assert (corpus_dir / "tokens.bin").stat().st_mtime_ns == before
    assert "a different corpus already exists" in error_message(lambda: prepare([text / "a.txt"], corpus_dir))
    assert "a different corpus already exists" in error_message(lambda: prepare([text], corpus_dir, tokenizer))
    (text / "a.txt").write_text("changed\n")
    assert "a different corpus already exists" in error_message(lambda: prepare([text], corpus_dir))
    assert "isn't a corpus" in error_message(lambda: prepare([text / "a.txt"], text))
    assert "is a file" in error_message(lambda: prepare([text], text / "a.txt"))
    assert sorted(p.name for p in corpus_dir.parent.iterdir()) == ["made", "text"]


def test_unwritable_output_is_reported(text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    out = text / "a.txt" / "c"
    assert f"can't be written to {out}: Not a directory" in error_message(lambda: prepare([text], out))
    monkeypatch.setenv("OUTLAST_CACHE", str(text / "a.txt"))
    line = error_message(lambda: open_corpus(Data()))
    assert "Not a directory" in line
    assert "OUTLAST_CACHE" in line

    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    assert "No space left on device" in error_message(lambda: prepare([text], tmp_path / "c"), StorageError)
    assert os.listdir(tmp_path) == ["text"]
