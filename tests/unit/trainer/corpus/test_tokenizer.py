"""Tests that a tokenizer's special tokens are respected in corpora, prompts and exports."""

import hashlib
import json
import random
from pathlib import Path
from typing import Any

import pytest
from tiny_runs import tiny_config
from tokenizer_builders import BOS, END, TURN, tokenizer_folder, tokenizer_json
from tokenizers import Tokenizer
from transformers import AutoTokenizer

from outlast.errors import DataError
from outlast.trainer.config import Data
from outlast.trainer.corpus import Corpus, open_corpus, prepare, token_store
from outlast.trainer.corpus.build import open_data
from outlast.trainer.corpus.tokenizer.load import load_tokenizer
from outlast.trainer.corpus.tokenizer.vocabulary import train_tokenizer
from outlast.trainer.marks import is_target, token

BYTE = tokenizer_json("<|begin|>", "<|im_end|>")
FIRST = tokenizer_json("<|begin|>", "<|im_end|>", first="<|begin|>")
PADDED = {"strategy": {"Fixed": 16}, "direction": "Right", "pad_to_multiple_of": None, "pad_id": 0, "pad_type_id": 0}
FIRST["padding"] = PADDED | {"pad_token": "!"}  # Many published tokenizers are saved with padding.
GEMMA = tokenizer_json("<eos>", plain=("</s>",))


def write_rows(folder: Path, *rows: Any) -> Path:
    """Write a JSON Lines file, wrapping plain strings as text rows."""
    folder.mkdir(exist_ok=True)
    file = folder / "rows.jsonl"
    file.write_text("".join(json.dumps(row if isinstance(row, dict) else {"text": row}) + "\n" for row in rows))
    return file


# --- EOS -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("spec", "files", "end", "stops"),
    [
        (GEMMA, {"tokenizer_config": {"eos_token": "<eos>"}}, 257, [257]),
        (GEMMA, {"tokenizer_config": {"eos_token": {"content": "<eos>", "lstrip": False}}}, 257, [257]),
        (GEMMA, {"special_tokens_map": {"eos_token": {"content": "<eos>"}}}, 257, [257]),
        (GEMMA, {"tokenizer_config": {}, "generation_config": {"eos_token_id": [257, 256]}}, 257, [257, 256]),
        (GEMMA, {"config": {"eos_token_id": 257}}, 257, [257]),
        (GEMMA, {"config": {"text_config": {"eos_token_id": 257}}}, 257, [257]),
        (GEMMA, {"config": ["another program's"]}, 256, [256]),
        (tokenizer_json("<done>"), {"tokenizer_config": {"eos_token": "<done>"}}, 257, [257]),
        # A chat model's end-of-turn token differs from its EOS token.
        (BYTE, {"tokenizer_config": {"eos_token": "<|im_end|>"}}, END, [END, TURN]),
        (BYTE, {"tokenizer_config": {"eos_token": "<|im_end|>"}, "config": {"eos_token_id": TURN}}, END, [END, TURN]),
        # Without config files: the post-processor's last token or a common EOS name, but never an HTML tag.
        (tokenizer_json("[SEP]", last="[SEP]"), {}, 256, [256]),
        (tokenizer_json(plain=("</s>",)), {}, 256, [256]),
    ],
)
def test_eos_and_stop_tokens_follow_the_tokenizer_config(
    spec: dict[str, Any], files: dict[str, Any], end: int, stops: list[int], tmp_path: Path
) -> None:
    folder = tokenizer_folder(tmp_path / "words", spec, **files)
    prepare([write_rows(tmp_path / "in", "ab</s>", "c")], tmp_path / "corpus", folder)
    corpus = Corpus(tmp_path / "corpus")
    assert (corpus.end_of_text, corpus.stops) == (end, stops)
    assert corpus.tokens[-2:].tolist() == [ord("c"), end] and (corpus.tokens == end).sum() == 2


def tokenizer_without_eos() -> dict[str, Any]:
    spec = tokenizer_json("<other>")
    spec["added_tokens"] = [t | {"content": t["content"].replace("<|endoftext|>", "<x>")} for t in spec["added_tokens"]]
    return spec


def test_missing_eos_token_logs_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tokenizer_folder(tmp_path / "words", tokenizer_without_eos())
    prepare([write_rows(tmp_path / "in", "a", "b")], tmp_path / "two", folder)
    assert (
        "has no EOS token, so 2 documents are concatenated without a separator; set eos_token"
        in capsys.readouterr().err
    )
    (folder / "tokenizer_config.json").write_text('{"eos_token": "<x>"}')
    prepare([write_rows(tmp_path / "in", "a", "b")], tmp_path / "fixed", folder)
    assert Corpus(tmp_path / "fixed").tokens.tolist() == [ord("a"), 256, ord("b"), 256]
    assert not capsys.readouterr().err


def test_config_that_names_an_unknown_token_is_rejected(tmp_path: Path) -> None:
    folder = tokenizer_folder(tmp_path / "words", BYTE, tokenizer_config={"eos_token": "<gone>"})
    with pytest.raises(DataError, match="config sets eos_token to <gone>, which isn't in the vocabulary"):
        prepare([write_rows(tmp_path / "in", "a")], tmp_path / "corpus", folder)


# --- BOS -------------------------------------------------------------------------------------------


def test_fine_tuning_examples_start_with_bos(tmp_path: Path) -> None:
    folder = tokenizer_folder(tmp_path / "words", FIRST)
    prepare([write_rows(tmp_path / "in", {"prompt": "a", "completion": "b"})], tmp_path / "corpus", folder)
    marked = Corpus(tmp_path / "corpus").marked(0, 9)
    assert token(marked).tolist() == [BOS, ord("a"), ord("b"), END]
    assert is_target(marked).tolist() == [False, False, True, True]


def write_legacy_corpus(folder: Path, rows: Path, place: Path) -> None:
    """Write a corpus in the format that predates BOS tokens."""
    bare = json.loads((folder / "tokenizer.json").read_text()) | {"post_processor": None}
    prepare([rows], place, tokenizer_folder(folder.parent / "bare", bare))
    content = (folder / "tokenizer.json").read_bytes()
    (place / "tokenizer.json").write_bytes(content)
    stored = json.loads((place / "manifest.json").read_text())
    del stored["start_of_text"], stored["stops"]
    stored["tokenizer_sha256"] = hashlib.sha256(content).hexdigest()
    (place / "manifest.json").write_text(json.dumps(stored))
    stored["hash"] = token_store.Manifest(**stored).content_hash()
    (place / "manifest.json").write_text(json.dumps(stored))


# --- Tokenizer training ----------------------------------------------------------------------------


def test_long_words_are_split_during_tokenizer_training() -> None:
    """Training on a line of DNA therefore takes linear time, not quadratic."""
    dna = "".join(random.Random(1).choices("ACGT", k=4500))
    parts = [dna[at : at + 1000] for at in range(0, len(dna), 1000)]
    assert train_tokenizer([dna], 400) == train_tokenizer(parts, 400) != train_tokenizer([dna[:1000]], 400)


def test_smaller_vocabulary_than_requested_logs_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "text").write_text("hello hello")
    for size, warning in [
        (50_000, "the tokenizer has 261 tokens, not 50,000: every pair that occurs twice"),
        (260, ""),
    ]:
        manifest = prepare([tmp_path / "text"], tmp_path / str(size), vocab_size=size)
        err = capsys.readouterr().err
        assert warning in err and bool(warning) == ("tokens, not" in err) and manifest.vocab_size == min(size, 261)


# --- Loading ---------------------------------------------------------------------------------------


def test_tokenizer_loads_from_a_directory_the_hub_cache_or_legacy_files(tmp_path: Path) -> None:
    settings = {"eos_token": "<|im_end|>"}
    snapshots = tmp_path / "models--org--name" / "snapshots"
    tokenizer_folder(snapshots / "old", GEMMA)
    folder = tokenizer_folder(snapshots / "new", BYTE, tokenizer_config=settings)
    (snapshots.parent / "refs").mkdir()
    (snapshots.parent / "refs" / "main").write_text("new")
    found = [load_tokenizer(place) for place in (snapshots.parent, snapshots, folder, folder / "tokenizer.json")]
    assert {(loaded.content, loaded.directory) for loaded in found} == {
        ((folder / "tokenizer.json").read_bytes(), folder)
    }

    model = Tokenizer.from_file(str(folder / "tokenizer.json")).model
    (tmp_path / "older").mkdir()
    model.save(str(tmp_path / "older"))  # vocab.json and merges.txt, as GPT-2 was published
    (tmp_path / "older" / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer"}')
    older = load_tokenizer(tmp_path / "older").vocabulary()
    assert older.encode(["as it was"])[0].tolist() == [*b"as it was"]
    (tmp_path / "none").mkdir()
    with pytest.raises(DataError, match=r"no tokenizer.json in this directory; give the path"):
        load_tokenizer(tmp_path / "none")


def test_tokens_listed_only_in_the_config_are_added(tmp_path: Path) -> None:
    listed = {"257": {"content": "<eos>", "special": True}}
    folder = tokenizer_folder(
        tmp_path / "words", tokenizer_json(), tokenizer_config={"eos_token": "<eos>", "added_tokens_decoder": listed}
    )
    prepare([write_rows(tmp_path / "in", "a<eos>b")], tmp_path / "corpus", folder)
    corpus = open_corpus(Data(path=str(tmp_path / "corpus"), tokenizer=str(folder)))
    assert corpus.tokens.tolist() == [ord("a"), 257, ord("b"), 257]


def test_files_with_a_byte_order_mark_are_read(tmp_path: Path) -> None:
    folder = tokenizer_folder(tmp_path / "words", FIRST)
    for name, content in (
        ("tokenizer.json", json.dumps(FIRST)),
        ("tokenizer_config.json", '{"eos_token": "<|im_end|>"}'),
    ):
        (folder / name).write_bytes(content.encode("utf-8-sig"))
    prepare([write_rows(tmp_path / "in", "a")], tmp_path / "corpus", folder)
    assert Corpus(tmp_path / "corpus").stops == [END, TURN]


def test_corpora_with_different_bos_tokens_cannot_be_mixed(tmp_path: Path) -> None:
    folder, rows = tokenizer_folder(tmp_path / "words", FIRST), write_rows(tmp_path / "in", *["some words"] * 60)
    write_legacy_corpus(folder, rows, tmp_path / "old")
    prepare([write_rows(tmp_path / "other", *["more of them"] * 60)], tmp_path / "new", folder)
    both = tiny_config(tmp_path / "run", data={"path": "", "mix": (f"{tmp_path}/old=1", f"{tmp_path}/new=1")})
    with pytest.raises(DataError, match="different BOS or EOS tokens, because one of them was prepared by an earlier"):
        open_data(both)


# --- Using a trained tokenizer ---------------------------------------------------------------------


NAMES = "{% for m in messages %}{{ m.role }}: {{ m.content }}END{% endfor %}\n"


def test_trained_tokenizer_needs_only_a_template_for_chats(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The corpus's tokenizer config names the EOS token, so that a template can use it."""
    prepare([write_rows(tmp_path / "in", "Tea and milk. " * 20)], tmp_path / "corpus", vocab_size=260)
    assert AutoTokenizer.from_pretrained(tmp_path / "corpus").eos_token == "<|endoftext|>"
    chat = [{"role": "user", "content": "Tea?"}, {"role": "assistant", "content": "Yes."}]
    rows = write_rows(tmp_path / "chats", {"messages": chat})
    capsys.readouterr()
    for end, warned in (("{{ eos_token }}", 0), (".\n", 1)):
        (tmp_path / "corpus" / "chat_template.jinja").write_text(NAMES.replace("END", end))
        prepare([rows], tmp_path / f"chats{warned}", tmp_path / "corpus")
        assert capsys.readouterr().err.count("a model won't learn where to stop") == warned
    corpus = Corpus(tmp_path / "chats0")
    assert token(corpus.read(corpus.num_tokens - 1, corpus.num_tokens)).tolist() == [corpus.end_of_text]
