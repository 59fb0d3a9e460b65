"""Tests that tokenizers are compared by the ids that they produce, not by their serialization."""

from pathlib import Path

import pytest
from forked import outlast
from tokenizer_builders import tokenizer_folder

from outlast.errors import DataError
from outlast.trainer.config import Data
from outlast.trainer.corpus import open_corpus
from tests.unit.trainer.corpus.test_tokenizer_identity import make_corpus, tokenizer_with_merges


def test_mismatched_tokenizer_is_rejected_before_anything_is_created(tmp_path: Path) -> None:
    model = tokenizer_folder(tmp_path / "model", tokenizer_with_merges("t h", "th e"))
    (model / "model.safetensors").write_bytes(b"never read")
    corpus = make_corpus(
        tmp_path / "corpus", tokenizer_folder(tmp_path / "words", tokenizer_with_merges("h e", "t he")), "the one "
    )
    files_before = sorted(tmp_path.iterdir())
    args = (f"--data.path={corpus.path}", "--model.name=hf", "--model.path=model")
    for command in ("launch", "train"):
        result = outlast(command, *args, cwd=tmp_path)
        assert result.returncode == 2 and result.stdout == ""
        assert "prepared with a different tokenizer than model/tokenizer.json, so its token ids" in result.stderr
        assert result.stderr.count("\n") == 1 and sorted(tmp_path.iterdir()) == files_before
    with pytest.raises(DataError, match=r"prepared with tokenizer tokenizer.json .*, but data.tokenizer is"):
        open_corpus(Data(path=str(corpus.path), tokenizer=str(model)))
