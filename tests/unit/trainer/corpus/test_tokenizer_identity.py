"""Tests that tokenizers are compared by the ids that they produce, not by their serialization."""

from pathlib import Path
from typing import Any

from tiny_runs import tiny_config
from tokenizer_builders import tokenizer_folder, tokenizer_json
from transformers import AutoTokenizer

from outlast.trainer.config import Data
from outlast.trainer.corpus import Corpus, open_corpus, prepare
from outlast.trainer.corpus.build import open_data
from outlast.trainer.models import check_tokenizer


def tokenizer_with_merges(*merges: str) -> dict[str, Any]:
    """Return a byte-level tokenizer with merges in the legacy format of one string per merge."""
    spec = tokenizer_json()
    spec["added_tokens"][0]["normalized"] = True
    spec["model"]["merges"] = list(merges)
    spec["model"]["vocab"] |= {merge.replace(" ", ""): 257 + i for i, merge in enumerate(merges)}
    return spec


def make_corpus(folder: Path, tokenizer: Path, text: str) -> Corpus:
    folder.with_suffix(".txt").write_text(text * 100)
    prepare([folder.with_suffix(".txt")], folder, tokenizer)
    return Corpus(folder)


def test_adding_a_chat_template_does_not_change_tokenizer_identity(tmp_path: Path) -> None:
    model = tokenizer_folder(tmp_path / "model", tokenizer_with_merges("t h", "th e"))
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.chat_template = "{% for message in messages %}{{ message['content'] }}{% endfor %}"
    tokenizer.add_special_tokens({"pad_token": "<|endoftext|>"})
    tokenizer(["the", "then"], padding=True, truncation=True, max_length=8)  # These settings are saved in the file.
    tokenizer.save_pretrained(tmp_path / "chat")

    new, old = (
        make_corpus(tmp_path / "new", tmp_path / "chat", "the one "),
        make_corpus(tmp_path / "old", model, "other "),
    )
    assert new.tokenizer_hash != old.tokenizer_hash, "the files differ"
    check_tokenizer(model, new)
    check_tokenizer(tmp_path / "chat", old)
    assert open_corpus(Data(path=str(new.path), tokenizer=str(model))).hash == new.hash
    mixed = {"path": "", "mix": (f"{new.path}=1", f"{old.path}=1")}
    assert open_data(tiny_config(tmp_path / "run", data=mixed)).corpus.hash == new.hash
