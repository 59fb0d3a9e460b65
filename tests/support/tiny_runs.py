"""A corpus and a model so small that a run takes a second, for every test that trains.

torch is imported only by the functions that need it.
"""

import dataclasses
import functools
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outlast.core.events import EventLog, read_events
from outlast.trainer.config import Config, check_config
from outlast.trainer.corpus import prepare

if TYPE_CHECKING:
    from outlast.trainer import Trainer


TINY: dict[str, dict[str, Any]] = {
    "model": {"flavor": "demo", "dim": 32, "n_layers": 2, "n_heads": 2, "n_kv_heads": 1, "ffn_dim": 64},
    "training": {"steps": 6, "seq_len": 16, "local_batch_size": 2, "global_batch_size": 8, "threads": 1},
    "optimizer": {"lr": 3e-3},
    "lr_scheduler": {"warmup_steps": 2},
    "checkpoint": {"interval": 2, "keep_latest_k": 0, "async_mode": "disabled"},
    "metrics": {"log_freq": 1000, "digest_every": 1, "enable_tensorboard": False},
}


@functools.cache
def tiny_corpus() -> Path:
    """Return a corpus of a few thousand bytes, prepared once per session."""
    directory = Path(tempfile.mkdtemp(prefix="outlast-test-"))
    words = ["the", "quick", "brown", "fox", "jumps", "over", "a", "lazy", "dog", "while", "nine", "owls", "sleep"]
    text = " ".join(words[i * i % 7 + i % 5] for i in range(2000))
    (directory / "text.txt").write_text(text)
    prepare([directory / "text.txt"], directory / "corpus")
    return directory / "corpus"


def tiny_config(run_dir: str | Path, **overrides: Mapping[str, Any]) -> Config:
    """Return a tiny run's validated config: 4 microbatches of 2 sequences, a digest per step, a checkpoint every 2.

    Args:
        run_dir: The run directory.
        overrides: `{key: value}` for each section, applied on top of `TINY`.
    """
    sections: dict[str, dict[str, Any]] = {"job": {"run_dir": str(run_dir)}, "data": {"path": str(tiny_corpus())}}
    for name in TINY.keys() | overrides.keys():
        sections[name] = {**sections.get(name, {}), **TINY.get(name, {}), **overrides.get(name, {})}
    default = Config()
    config = Config(**{name: dataclasses.replace(getattr(default, name), **keys) for name, keys in sections.items()})
    check_config(config)
    return config


def tiny_trainer(config: Config, cls: "type[Trainer] | None" = None) -> "Trainer":
    """Build a `Trainer`, or the given subclass, without starting it."""
    import torch

    from outlast.trainer import Trainer

    torch.set_num_threads(1)
    return (cls or Trainer)(config, EventLog(config.job.run_dir, "g0.test", group=0, life="test", rank=0))


def trained(config: Config, cls: "type[Trainer] | None" = None) -> "Trainer":
    """Train to the end, resuming from the run directory if possible, and return the trainer."""
    trainer = tiny_trainer(config, cls)
    trainer.train()
    return trainer


def events_of(config: Config, kind: str) -> list[dict[str, Any]]:
    """Return a run's events of one kind, in order."""
    return [e for e in read_events(config.job.run_dir) if e["kind"] == kind]


def digests_of(config: Config) -> dict[int, str]:
    """Return a run's digests by step, asserting that a repeated step has the same digest."""
    digests: dict[int, str] = {}
    for e in events_of(config, "digest"):
        assert digests.setdefault(e["step"], e["sha256"]) == e["sha256"], e
    return digests
