"""A tiny run on repetitive text, in which one planted document of random characters causes one loss spike."""

import functools
import random
import string
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tiny_runs import tiny_config, tiny_corpus

from outlast.trainer.config import Config
from outlast.trainer.corpus import prepare

SEQ_LEN = 32
STEPS = 30
SPIKE_STEP = 22
"""The only step that trains on the bad document."""
SPIKE_MICROBATCH = 0
"""The index of the microbatch that has it, of 2 with 2 sequences each."""
BAD_DOCUMENT = "".join(random.Random(0).choices(string.ascii_uppercase + string.digits, k=SEQ_LEN - 1))
"""With its EOS token, each document fills exactly one sequence."""
_GOOD_DOCUMENT = ("the cat sat on the mat. " * 2)[: SEQ_LEN - 1]
_NUM_DOCUMENTS = 155


@functools.cache
def planted_corpus() -> Path:
    """Return the corpus, prepared once per session."""
    directory = tiny_corpus().parent / "planted"
    directory.mkdir()
    documents = [BAD_DOCUMENT] + [_GOOD_DOCUMENT] * (_NUM_DOCUMENTS - 1)
    (directory / "documents.jsonl").write_text("".join(f'{{"text": "{text}"}}\n' for text in documents))
    prepare([directory / "documents.jsonl"], directory / "corpus")
    return directory / "corpus"


def planted_config(run_dir: str | Path, **overrides: Mapping[str, Any]) -> Config:
    """Return the run's config, with a checkpoint every 10 steps. The arguments are those of `tiny_config`."""
    sections: dict[str, dict[str, Any]] = {
        "data": {"path": str(planted_corpus())},
        "model": {"n_layers": 1},
        "training": {"steps": STEPS, "seq_len": SEQ_LEN, "global_batch_size": 4},
        "optimizer": {"lr": 3e-2},
        "checkpoint": {"interval": 10},
    }
    return tiny_config(
        run_dir, **{name: {**sections.get(name, {}), **overrides.get(name, {})} for name in {*sections, *overrides}}
    )


def spikes(losses: Mapping[int, float]) -> list[int]:
    """Return the steps whose loss is more than twice the previous step's."""
    return [step for step, loss in losses.items() if step - 1 in losses and loss > 2 * losses[step - 1]]
