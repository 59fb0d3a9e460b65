"""Tests of document packing, document masking, corpus mixtures, and sample order after a resume."""

import dataclasses
import hashlib
import itertools
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.errors import ConfigError, DataError
from outlast.trainer.config import Config, Data, Training, check_config
from outlast.trainer.corpus import Corpus, token_store
from outlast.trainer.corpus.build import RunData, open_data
from outlast.trainer.corpus.prefetch import Prefetcher
from outlast.trainer.corpus.sampler import stack_samples
from outlast.trainer.corpus.sequences import PackedDocuments, TokenWindows
from outlast.trainer.corpus.tokenizer.vocabulary import ByteVocabulary, train_tokenizer
from outlast.trainer.marks import LAST, is_last
from outlast.trainer.models import IGNORE, LlamaArgs, check_keeps_documents_apart, read_batch, token_loss
from outlast.trainer.models.llama import Llama

END = 0


def make_corpus(
    directory: Path, ids: np.ndarray, dtype: str = "uint32", end: int = END, tokenizer: bytes = b""
) -> Corpus:
    """Write and open a corpus that contains the given ids."""
    directory.mkdir()
    key = hashlib.sha256(tokenizer).hexdigest() if tokenizer else ByteVocabulary.sha256
    (directory / token_store.TOKENIZER).write_bytes(tokenizer)
    with token_store.TokenWriter(directory, dtype) as writer:
        writer.write(ids)
        blocks = writer.finish()
    m = token_store.Manifest(
        1, [], "bytes", key, 1 << 20, end, dtype, len(ids), 1, 1, 0, writer.block_bytes, blocks, ""
    )
    token_store.write_manifest(directory, dataclasses.replace(m, hash=m.content_hash()))
    return Corpus(directory)


def documents(lengths: Sequence[int], end: bool = True) -> np.ndarray:
    """Return documents of the given lengths with distinct tokens, each followed by `END` if `end` is set."""
    ids = np.arange(1, sum(lengths) + 1)
    parts = np.split(ids, np.cumsum(lengths)[:-1])
    return np.concatenate([np.append(part, END) if end else part for part in parts])


lengths = st.lists(st.integers(1, 40), min_size=1, max_size=30)


# --- Document packing ------------------------------------------------------------------------------


@given(lengths, st.integers(1, 16))
@settings(max_examples=60, deadline=None)
def test_each_token_is_predicted_once_and_only_from_its_document(lengths: list[int], seq_len: int):
    """The first token of a document is the exception, because nothing precedes it."""
    ids = documents(lengths)
    with tempfile.TemporaryDirectory() as folder:
        corpus = make_corpus(Path(folder) / "c", ids)
        packed = PackedDocuments(corpus, seq_len)
        batch = torch.from_numpy(np.stack([packed[i] for i in range(len(packed))]))
        assert batch.shape == (len(packed), seq_len + 1)
        tokens, targets, numbers = read_batch(batch, document_mask=True)
        counted = targets != IGNORE
        pairs = Counter(zip(tokens[counted].tolist(), targets[counted].tolist(), strict=True))
        assert numbers is not None
        expected = Counter((int(a), int(b)) for a, b in itertools.pairwise(ids) if a != END)
        assert pairs == expected
        # A document that fits into a sequence is never split.
        short = [n + 1 for n in lengths if n <= seq_len]
        assert sum(int(is_last(row).sum()) for row in batch[:, :]) >= len(short)


def test_windows_mark_document_ends(tmp_path: Path):
    corpus = make_corpus(tmp_path / "c", documents([3, 2, 4]))
    assert is_last(TokenWindows(corpus, 10, mark=True)[0]).nonzero()[0].tolist() == [3, 6]
    assert TokenWindows(corpus, 10)[0].tolist() == corpus.tokens[:11].tolist()
    _, targets, numbers = read_batch(torch.from_numpy(TokenWindows(corpus, 10, mark=True)[0])[None], True)
    assert numbers is not None
    assert numbers.tolist() == [[0, 0, 0, 0, 1, 1, 1, 2, 2, 2]]
    assert targets.tolist() == [[2, 3, 0, IGNORE, 5, 0, IGNORE, 7, 8, 9]]


@torch.no_grad()
def test_packed_documents_match_separate_forward_passes():
    model = Llama(LlamaArgs(dim=24, n_layers=2, n_heads=4, n_kv_heads=2, ffn_dim=20, vocab_size=50, seq_len=32))
    model.init_weights(3)
    for p in model.parameters():
        p.mul_(8 if p.dim() > 1 else 1)
    g = torch.Generator().manual_seed(0)
    alone = [torch.randint(1, 50, (n,), generator=g) for n in (5, 1, 9, 7)]
    marked = torch.cat([torch.cat((ids[:-1], ids[-1:] | LAST)) for ids in alone])
    batch = torch.cat((marked, torch.tensor([~LAST, ~LAST])))[None]  # padding
    tokens, targets, numbers = read_batch(batch, document_mask=True)
    logits = model(tokens, numbers)
    assert torch.allclose(logits[0, :22], torch.cat([model(ids[None])[0] for ids in alone]), rtol=1e-4, atol=1e-5)
    assert not torch.allclose(logits[0, 6:22], model(tokens)[0, 6:22], rtol=1e-2, atol=1e-2)
    loss, count = token_loss(logits, targets)
    parts = [token_loss(model(ids[None, :-1]), ids[None, 1:]) for ids in alone if len(ids) > 1]
    assert count == sum(n for _, n in parts) == 4 + 8 + 6
    assert loss.item() == pytest.approx(sum(part.item() for part, _ in parts), rel=1e-5)


def test_document_features_require_an_eos_token(tmp_path: Path):
    corpus = make_corpus(tmp_path / "c", documents([30]), end=-1)
    for settings_ in ({"document_mask": True}, {"whole_documents": True}):
        with pytest.raises(DataError, match="has no EOS token"):
            open_with(str(corpus.path), **settings_)
    assert open_with(str(corpus.path))


def test_model_without_document_masking_is_rejected():
    with pytest.raises(ConfigError, match="Linear doesn't support document masking"):
        check_keeps_documents_apart(torch.nn.Linear(1, 1))


# --- Resuming --------------------------------------------------------------------------------------


@pytest.mark.parametrize("data", [{}, {"document_mask": True}, {"whole_documents": True}, {"mix": True}])
def test_samples_are_identical_after_resuming_with_other_group_counts(tmp_path: Path, data: dict[str, Any]):
    """Resumes within the first epoch, at its exact end, and in the second. Each group reopens the data."""
    is_packed = "whole_documents" in data
    one, two = (make_corpus(tmp_path / f"{n}", documents([n] * (13 - is_packed))) for n in (5, 3))
    data_settings: dict[str, Any] = {"path": str(one.path), **data}
    if "mix" in data:
        data_settings = {"mix": (f"{one.path}=2", f"{two.path}=1")}
    assert len((PackedDocuments if is_packed else TokenWindows)(one, 6)) == 12, (
        "two steps of three microbatches of two samples"
    )

    def read(step: int, units: Sequence[int]) -> dict[int, list[list[int]]]:
        samples = open_with(seq_len=6, **data_settings).samples
        return {unit: stack_samples(samples, 6 * (step - 1) + 2 * unit, 2).tolist() for unit in units}

    straight = open_with(seq_len=6, **data_settings).samples
    for step, groups in [(1, 1), (2, 3), (3, 2), (4, 1), (5, 3)]:
        found = {unit: part for group in range(groups) for unit, part in read(step, range(group, 3, groups)).items()}
        expected = [straight[i].tolist() for i in range(6 * (step - 1), 6 * step)]
        assert [sample for unit in range(3) for sample in found[unit]] == expected


def test_prefetcher_returns_the_requested_range():
    """The result doesn't depend on what was announced, and errors reach the caller."""

    def read(samples: range) -> int:
        return 10 // samples.start

    prefetcher = Prefetcher(read)
    prefetcher.expect([range(i, i + 1) for i in (1, 2, 5, 0)])
    assert [prefetcher.get(range(i, i + 1)) for i in (1, 5, 3, 2)] == [10, 2, 3, 5]
    with pytest.raises(ZeroDivisionError):
        prefetcher.get(range(1))
    prefetcher.expect([range(4, 5)])
    assert prefetcher.get(range(4, 5)) == 2


# --- Mixtures --------------------------------------------------------------------------------------


def open_with(path: str = "", seq_len: int = 4, **data: Any) -> RunData:
    """Open the data of a config with the given `[data]` settings."""
    config = Config(data=Data(path=path, **data), training=Training(seq_len=seq_len))
    config.data.check()
    return open_data(config)


def test_mixture_fingerprint_depends_on_contents_and_weights_not_paths(tmp_path: Path):
    one, two = (make_corpus(tmp_path / name, documents([40 + i])) for i, name in enumerate(["one", "two=2"]))
    mix = open_with(mix=(f"{one.path}=0.7", f"{two.path}=0.3"))
    assert mix.metadata["corpus"] == f"0.7*{one.hash} 0.3*{two.hash}"
    assert open_with(mix=(f"{one.path}=0.6", f"{two.path}=0.3")).metadata != mix.metadata
    assert open_with(str(one.path)).metadata["corpus"] == one.hash
    other = make_corpus(tmp_path / "other", documents([40]), tokenizer=train_tokenizer(["other"], 260))
    with pytest.raises(DataError, match="prepare both with the same --tokenizer"):
        open_with(mix=(f"{one.path}=0.6", f"{other.path}=0.3"))


@pytest.mark.parametrize(
    ("data", "expected_error"),
    [
        ({"mix": ("a",)}, "expected PATH=WEIGHT"),
        ({"mix": ("a=0",)}, "expected PATH=WEIGHT"),
        ({"mix": ("a=-1", "b=2")}, "expected PATH=WEIGHT"),
        ({"mix": ("a=inf",)}, "expected PATH=WEIGHT"),
        ({"mix": ("a=nan",)}, "expected PATH=WEIGHT"),
        ({"mix": ("a=x",)}, "expected PATH=WEIGHT"),
        ({"mix": ("=1",)}, "expected PATH=WEIGHT"),
        ({"mix": ("a=1", "a=2")}, "each path once"),
        ({"mix": ("a=1",), "path": "b"}, "are both set"),
    ],
)
def test_invalid_mixture_is_rejected(data: dict[str, Any], expected_error: str):
    with pytest.raises(ConfigError, match=expected_error):
        check_config(Config(data=Data(**data)))
