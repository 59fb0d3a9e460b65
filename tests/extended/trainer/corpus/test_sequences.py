"""Tests of document packing, document masking, corpus mixtures, and sample order after a resume."""

import os
import signal
import tempfile
from pathlib import Path

import numpy as np
import pytest
import runs
from hypothesis import given, settings
from hypothesis import strategies as st
from tiny_runs import tiny_trainer

from outlast.errors import DataError
from outlast.trainer.config import load_config
from outlast.trainer.corpus import prepare, token_store
from outlast.trainer.corpus.sampler import Samples
from outlast.trainer.corpus.sequences import PackedDocuments
from outlast.trainer.marks import LAST, is_target, token
from tests.unit.trainer.corpus.test_sequences import END, documents, lengths, make_corpus


@given(lengths, st.integers(2, 16), st.data())
@settings(max_examples=40, deadline=None)
def test_examples_are_kept_intact_or_truncated(lengths: list[int], seq_len: int, data: st.DataObject):
    ids = documents(lengths, end=False)
    ends = np.cumsum(lengths)
    marked = ids.copy()
    marked[ends - 1] |= LAST
    prompts = [data.draw(st.integers(0, n)) for n in lengths]
    for end, length, prompt in zip(ends, lengths, prompts, strict=True):
        marked[end - length : end - length + prompt] ^= -1
    with tempfile.TemporaryDirectory() as folder:
        corpus = make_corpus(Path(folder) / "c", marked, token_store.MARKED_DTYPE)
        assert corpus.has_examples
        expected: list[int] = []
        num_truncated = num_dropped = 0
        for end, length, prompt in zip(ends, lengths, prompts, strict=True):
            num_truncated += length > seq_len + 1
            if length > seq_len + 1 and prompt >= seq_len + 1:
                num_dropped += 1
                continue
            expected += ids[end - length : end][: seq_len + 1].tolist()
        if not expected:
            with pytest.raises(DataError, match="no completion begins"):
                PackedDocuments(corpus, seq_len)
            return
        packed = PackedDocuments(corpus, seq_len)
        read = np.concatenate([packed[i] for i in range(len(packed))])
        assert [i for i in token(read).tolist() if i != END] == expected
        assert (packed.num_truncated, packed.num_dropped) == (num_truncated, num_dropped)
        assert is_target(read).tolist().count(True) <= sum(is_target(marked))


def test_packed_mixture_resumes_bitwise_identically_on_other_group_counts(tmp_path: Path):
    """Trains in a single process, then on two groups until SIGTERM, then on three groups."""
    for name, words in [("one", "squares and cubes"), ("two", "a few other words")]:
        folder = tmp_path / name
        folder.mkdir()
        for i in range(40):
            (folder / f"{i:02}.txt").write_text(f"{i} {words} {i * i}" * (1 + i % 3))
        prepare([folder], tmp_path / f"{name}.corpus")
    mix = f"{tmp_path}/one.corpus=0.7,{tmp_path}/two.corpus=0.3"
    data = {"data__path": "", "data__mix": mix, "data__document_mask": "true", "data__whole_documents": "true"}
    overrides = {**data, "training__steps": 30}  # The first launch is stopped long before this.

    config = load_config(None, [*runs.settings(**overrides), f"--job.run_dir={tmp_path}/run"])
    trainer = tiny_trainer(config)
    trainer.begin()
    while trainer.step < 5:
        trainer.train_step()
    trainer.finish()

    run = runs.TrainerLaunch(tmp_path / "run", 2, training__min_unit_ms=60, **overrides)
    run.wait_step(8)
    os.kill(run.pid, signal.SIGTERM)
    run.end_in_order(143)
    runs.TrainerLaunch(tmp_path / "run", 3, **overrides).same_bits(**overrides)


@given(st.lists(st.tuples(st.integers(1, 30), st.floats(0.05, 20)), min_size=2, max_size=4), st.integers(0, 2**40))
@settings(max_examples=25, deadline=None)
def test_mixture_follows_its_weights_and_reads_complete_epochs(parts: list[tuple[int, float]], seed: int):
    corpora = [[np.array([part, i]) for i in range(count)] for part, (count, _) in enumerate(parts)]
    samples = Samples(corpora, seed, [weight for _, weight in parts])  # type: ignore[arg-type]
    read = [samples[i].tolist() for i in range(600)]
    for part, (count, weight) in enumerate(parts):
        indices = [index for source, index in read if source == part]
        assert len(indices) == pytest.approx(600 * weight / sum(w for _, w in parts), rel=0.02, abs=len(parts))
        for epoch in range(len(indices) // count):
            assert sorted(indices[epoch * count :][:count]) == list(range(count))
