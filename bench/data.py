"""Measure the time to load a sample, and how long a training loop waits for data.

    python bench/data.py

Uses a corpus of 20M random tokens, in documents of 500 tokens on average, and sequences of 1024. Prints one JSON line:
microseconds per sample for each sampling mode, and the fraction of time spent waiting by a loop that alternates between
reading 4 samples and 5 ms of work, with and without prefetching.
"""

import itertools
import json
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from outlast.trainer.config import Config, Data, Training
from outlast.trainer.corpus import prepare
from outlast.trainer.corpus.build import open_data
from outlast.trainer.corpus.prefetch import Prefetcher
from outlast.trainer.corpus.sampler import stack_samples

NUM_SAMPLES, MICROBATCH_SIZE, WORK_S = 2000, 4, 0.005


def wait_share(read: Callable[[range], Any], expect: Callable[[list[range]], None] | None) -> float:
    """Return the fraction of time that a read-then-compute loop spends reading."""
    microbatches = [range(i, i + MICROBATCH_SIZE) for i in range(0, NUM_SAMPLES, MICROBATCH_SIZE)]
    if expect:
        expect(microbatches)
    waited, started = 0.0, time.perf_counter()
    for microbatch in microbatches:
        before = time.perf_counter()
        read(microbatch)
        waited += time.perf_counter() - before
        time.sleep(WORK_S)  # stands in for GPU work, or a CPU kernel that releases the GIL
    return waited / (time.perf_counter() - started)


def main() -> None:
    out: dict[str, float] = {}
    with tempfile.TemporaryDirectory() as directory:
        rng = np.random.default_rng(0)
        text = rng.integers(97, 123, 20_000_000, np.uint8).tobytes().decode()
        ends = np.cumsum(rng.integers(1, 1000, 40_000)).tolist()
        rows = Path(directory) / "x.jsonl"
        with rows.open("w") as f:
            f.writelines(json.dumps({"text": text[a:b]}) + "\n" for a, b in itertools.pairwise(ends) if a < b)
        started = time.perf_counter()
        corpus = f"{directory}/corpus"
        out["prepare_mb_per_s"] = prepare([rows], corpus).num_bytes / 1e6 / (time.perf_counter() - started)
        second_rows, second_corpus = Path(directory) / "y.jsonl", f"{directory}/second"
        second_rows.write_text(rows.read_text().replace("a", "b"))  # data.mix rejects two corpora with the same text
        prepare([second_rows], second_corpus)
        kinds = {
            "windows": Data(corpus),
            "document_mask": Data(corpus, document_mask=True),
            "whole_documents": Data(corpus, whole_documents=True),
            "mix": Data(mix=(f"{corpus}=2", f"{second_corpus}=1")),
        }
        opened = {name: open_data(Config(data=data, training=Training(seq_len=1024))) for name, data in kinds.items()}
        for name, samples in ((name, data.samples) for name, data in opened.items()):
            stack_samples(samples, 0, 10)
            started = time.perf_counter()
            stack_samples(samples, 10, NUM_SAMPLES)
            out[f"{name}_us"] = (time.perf_counter() - started) / NUM_SAMPLES * 1e6

        def read(microbatch: range) -> np.ndarray:
            return stack_samples(opened["mix"].samples, microbatch.start, len(microbatch))

        prefetcher = Prefetcher(read)
        out["wait_share"] = wait_share(read, None)
        out["wait_share_ahead"] = wait_share(prefetcher.get, prefetcher.expect)
    print(json.dumps({name: round(value, 4) for name, value in out.items()}))


if __name__ == "__main__":
    main()
