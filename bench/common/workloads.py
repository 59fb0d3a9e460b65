"""The models, corpora and settings with which the benchmarks run the built-in trainer."""

import json
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from outlast.trainer.corpus import prepare

NUM_TOKENS = 1 << 18


@dataclass(frozen=True)
class Workload:
    """The model, batch and process layout to benchmark. Each field is a command-line flag."""

    mode: Literal["plain", "ft"] = "plain"
    accumulation: Literal["float", "exact"] = "float"
    groups: int = 2
    """Number of replica groups in "ft" mode."""
    processes: int = 1
    """Number of concurrent runs in "plain" mode."""
    ranks: int = 1
    """Ranks per group or plain run. Each rank contributes `batch` sequences to a microbatch."""
    dim: int = 256
    layers: int = 6
    heads: int = 16
    vocab: int = 2048
    seq: int = 256
    batch: int = 2
    """Sequences per microbatch and rank."""
    steps: int = 30
    warmup: int = 5
    dtype: Literal["float32", "bfloat16"] = "float32"
    attention: Literal["whole", "blocks"] = "whole"
    """With "blocks", `model.block_attention` is enabled."""
    threads: int = 1
    """CPU threads per process."""
    limit: float = 300.0
    """Timeout in seconds."""

    @property
    def copies(self) -> int:
        """The number of model replicas that train concurrently."""
        return self.groups if self.mode == "ft" else self.processes

    @property
    def cores(self) -> int:
        """The number of processes that compute concurrently."""
        return self.copies * self.ranks


def ffn_dim(dim: int) -> int:
    """Return the SwiGLU hidden size, as torchtitan's `compute_ffn_hidden_dim(dim, multiple_of=256)` does."""
    return -(-int(8 * dim / 3) // 256) * 256


def make_corpus(directory: Path, vocab: int) -> None:
    """Write a corpus of seeded random tokens to `directory / "corpus"`."""
    rng = random.Random(0)
    text, tokenizer = directory / "words.txt", directory / "tokenizer.json"
    text.write_text(" ".join(f"w{rng.randrange(vocab)}" for _ in range(NUM_TOKENS)))
    words = {"type": "WordLevel", "vocab": {f"w{i}": i for i in range(vocab)}, "unk_token": "w0"}
    null_fields = dict.fromkeys(("truncation", "padding", "normalizer", "post_processor", "decoder"))
    tokenizer.write_text(
        json.dumps(
            {
                "version": "1.0",
                **null_fields,
                "added_tokens": [],
                "pre_tokenizer": {"type": "Whitespace"},
                "model": words,
            }
        )
    )
    prepare([text], directory / "corpus", tokenizer)


def settings(work: Workload, corpus: Path) -> list[str]:
    """Return outlast's arguments for the same model and optimizer as the peer's, without checkpoints or logging."""
    num_microbatches = work.groups if work.mode == "ft" else 1
    values = {
        "model.flavor": "debug",
        "model.dim": work.dim,
        "model.n_layers": work.layers,
        "model.n_heads": work.heads,
        "model.n_kv_heads": work.heads,
        "model.ffn_dim": ffn_dim(work.dim),
        "model.vocab_size": work.vocab,
        "model.tie_embeddings": "no",
        "data.path": corpus,
        "training.steps": work.steps,
        "training.seq_len": work.seq,
        "training.local_batch_size": work.batch,
        "training.global_batch_size": work.batch * work.ranks * num_microbatches,
        "training.accumulation": work.accumulation,
        "training.mixed_precision_param": work.dtype,
        "training.max_norm": 1.0,
        "training.threads": work.threads,
        "optimizer.lr": 8e-4,
        "optimizer.beta1": 0.9,
        "optimizer.beta2": 0.95,
        "optimizer.weight_decay": 0.1,
        "lr_scheduler.warmup_steps": 2,
        "lr_scheduler.decay_type": "linear",
        "lr_scheduler.min_lr_factor": 0.0,
        "checkpoint.enable": "false",
        "metrics.log_freq": 1_000_000,
        "metrics.digest_every": 0,
        "metrics.enable_tensorboard": "false",
    }
    if work.attention == "blocks":
        values["model.block_attention"] = "true"
    if work.mode == "ft":
        values["fault_tolerance.min_replica_size"] = work.groups
    return [f"--{key}={value}" for key, value in values.items()]


def tiny_settings(directory: Path, steps: int, units: int, unit_ms: float) -> dict[str, Any]:
    """Return the settings for a tiny model with fixed-duration microbatches. Creates a corpus in the directory."""
    if not (directory / "corpus").exists():
        (directory / "text.txt").write_text(" ".join(str(n * n) for n in range(5000)))
        prepare([directory / "text.txt"], directory / "corpus")
    return {
        "data.path": directory / "corpus",
        "model.flavor": "demo",
        "model.dim": 32,
        "model.n_layers": 2,
        "model.n_heads": 2,
        "model.n_kv_heads": 1,
        "model.ffn_dim": 64,
        "training.seq_len": 16,
        "training.steps": steps,
        "training.local_batch_size": 1,
        "training.global_batch_size": units,
        "training.threads": 1,
        "training.min_unit_ms": unit_ms,
        "metrics.enable_tensorboard": "false",
    }
