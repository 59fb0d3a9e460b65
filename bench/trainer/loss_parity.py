"""Compare outlast's training loss with that of an independent loop, on the same tokens in the same order.

    python -m bench loss_parity                  # ten seeds of a tiny model on Python's source code; takes minutes
    python -m bench loss_parity --config configs/small_cpu.toml --optimizer.name=AdamW --seeds 0    # takes an hour

The reference loop in this file is a minimal GPT trainer with its own Llama, initialization, AdamW (weight decay on
matrices only), clipping and schedule. It takes only hyperparameters and batches from outlast. Prints one JSON line:
each trainer's mean loss over the last tenth of the steps, in nats per token, for each seed; and the mean difference
(outlast minus reference) with its standard error.
"""

import argparse
import json
import math
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from bench import SMALL_LLAMA
from outlast.core.events import read_events
from outlast.trainer.config import Config, load_config
from outlast.trainer.corpus.build import open_data
from outlast.trainer.corpus.sampler import stack_samples
from outlast.trainer.models import model_args

TINY = {
    "model.dim": 64,
    "model.n_layers": 2,
    "model.n_heads": 2,
    "model.ffn_dim": 192,
    "training.seq_len": 64,
    "training.local_batch_size": 16,
    "training.global_batch_size": 16,
    "training.steps": 200,
    "optimizer.lr": 5e-3,
}
"""Used without --config: small enough to run many seeds, because seeds differ by more than trainers do."""


# --- The reference loop, which uses nothing from outlast ---------------------------------------------


@dataclass(frozen=True)
class Hyperparameters:
    """Model and training settings of the reference loop."""

    vocab: int
    dim: int
    layers: int
    heads: int
    kv_heads: int
    ffn: int
    tied: bool
    theta: float
    seq: int
    steps: int
    micro: int
    """Sequences per microbatch."""
    accumulate: int
    """Microbatches per step."""
    lr: float
    min_lr: float
    warmup: int
    betas: tuple[float, float]
    decay: float
    clip: float
    seed: int


class Block(nn.Module):
    """A transformer block with attention and SwiGLU."""

    def __init__(self, p: Hyperparameters) -> None:
        super().__init__()
        self.width = p.dim // p.heads
        self.norm_1, self.norm_2 = nn.RMSNorm(p.dim, 1e-5), nn.RMSNorm(p.dim, 1e-5)
        self.qkv = nn.Linear(p.dim, (p.heads + 2 * p.kv_heads) * self.width, bias=False)
        self.gate_up = nn.Linear(p.dim, 2 * p.ffn, bias=False)
        self.attention_out, self.ffn_out = nn.Linear(p.dim, p.dim, bias=False), nn.Linear(p.ffn, p.dim, bias=False)
        self.split = [p.heads, p.kv_heads, p.kv_heads]

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Transform activations of shape [B, T, dim]."""
        heads = self.qkv(self.norm_1(x)).unflatten(-1, (-1, self.width)).transpose(1, 2)
        q, k, v = heads.split(self.split, 1)

        def rotate(h: Tensor) -> Tensor:
            a, b = h.chunk(2, -1)
            return h * cos + torch.cat((-b, a), -1) * sin

        mixed = F.scaled_dot_product_attention(rotate(q), rotate(k), v, is_causal=True, enable_gqa=True)
        x = x + self.attention_out(mixed.transpose(1, 2).flatten(2))
        gate, up = self.gate_up(self.norm_2(x)).chunk(2, -1)
        return x + self.ffn_out(F.silu(gate) * up)


class GPT(nn.Module):
    """A Llama with GPT-2's initialization: normal with std 0.02, scaled down for the residual projections."""

    def __init__(self, p: Hyperparameters) -> None:
        super().__init__()
        self.embed = nn.Embedding(p.vocab, p.dim)
        self.blocks = nn.ModuleList(Block(p) for _ in range(p.layers))
        self.norm = nn.RMSNorm(p.dim, 1e-5)
        self.head = nn.Linear(p.dim, p.vocab, bias=False)
        for name, weight in self.named_parameters():
            if weight.dim() == 2:
                nn.init.normal_(weight, std=0.02 / math.sqrt(2 * p.layers if name.endswith("_out.weight") else 1))
        if p.tied:
            self.head.weight = self.embed.weight
        width = p.dim // p.heads
        angles = torch.outer(torch.arange(p.seq), p.theta ** -(torch.arange(0, width, 2) / width)).repeat(1, 2)
        self.cos, self.sin = angles.cos(), angles.sin()

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the mean loss of tokens of shape [B, T + 1]."""
        x = self.embed(tokens[:, :-1])
        for block in self.blocks:
            x = block(x, self.cos, self.sin)
        return F.cross_entropy(self.head(self.norm(x)).flatten(0, 1), tokens[:, 1:].flatten())


def train(p: Hyperparameters, batch: Callable[[int], Tensor]) -> list[float]:
    """Train the reference model, and return each step's loss.

    Args:
        p: The hyperparameters.
        batch: Maps a microbatch's index to its tokens, of shape [micro, seq + 1].
    """
    torch.manual_seed(p.seed)
    model = GPT(p)
    matrices = [w for w in model.parameters() if w.dim() >= 2]
    others = [w for w in model.parameters() if w.dim() < 2]
    groups = [{"params": matrices, "weight_decay": p.decay}, {"params": others, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=p.lr, betas=p.betas, fused=True)
    losses: list[float] = []
    for step in range(p.steps):
        progress = (step - p.warmup) / max(1, p.steps - p.warmup)
        cosine = p.min_lr + 0.5 * (1 + math.cos(math.pi * progress)) * (p.lr - p.min_lr)
        for group in optimizer.param_groups:
            group["lr"] = cosine if step >= p.warmup else p.lr * (step + 1) / (p.warmup + 1)
        total = 0.0
        for i in range(p.accumulate):
            loss = model(batch(step * p.accumulate + i)) / p.accumulate
            loss.backward()
            total += loss.item()
        if p.clip:
            nn.utils.clip_grad_norm_(model.parameters(), p.clip)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        losses.append(total)
    return losses


# --- The comparison ----------------------------------------------------------------------------------


def hyperparameters(c: Config, vocab_size: int) -> Hyperparameters:
    """Extract the reference loop's hyperparameters from an outlast config."""
    m, t, o = model_args(c.model, vocab_size, c.training.seq_len), c.training, c.optimizer
    return Hyperparameters(
        vocab=m.vocab_size,
        dim=m.dim,
        layers=m.n_layers,
        heads=m.n_heads,
        kv_heads=m.n_kv_heads,
        ffn=m.ffn_dim,
        tied=m.tie_embeddings,
        theta=m.rope_theta,
        seq=t.seq_len,
        steps=t.steps,
        micro=t.local_batch_size,
        accumulate=c.units(),
        lr=o.lr,
        min_lr=o.lr * c.lr_scheduler.min_lr_factor,
        warmup=c.lr_scheduler.warmup_steps,
        betas=(o.beta1, o.beta2),
        decay=o.weight_decay,
        clip=t.max_norm,
        seed=t.seed,
    )


def train_outlast(file: Path, args: list[str], run_dir: Path) -> list[float]:
    """Run `outlast train`, and return each step's loss."""
    command = [sys.executable, "-m", "outlast.cli", "train", "--config", str(file), *args, f"--job.run_dir={run_dir}"]
    subprocess.run(command, stdout=sys.stderr, check=True)
    return [e["loss"] for e in read_events(run_dir) if e["kind"] == "commit"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--config", type=Path, help="config file (default: a tiny model)")
    parser.add_argument("--seeds", type=int, nargs="+", default=list(range(10)), help="seeds to train with")
    parser.add_argument("--out", type=Path, help="keep outlast's runs in this directory")
    options, settings = parser.parse_known_args()
    file = options.config or SMALL_LLAMA
    if options.config is None:
        settings = [f"--{name}={value}" for name, value in TINY.items()] + settings
    with tempfile.TemporaryDirectory(prefix="outlast_loss_") as scratch:
        result: dict[str, list[float]] = {"outlast": [], "independent": []}
        for seed in options.seeds:
            args = [*settings, f"--training.seed={seed}"]
            c = load_config(file, args)
            data, micro = open_data(c), c.training.local_batch_size
            last = -(-c.training.steps // 10)
            run_dir = (options.out or Path(scratch)) / f"seed{seed}"
            result["outlast"].append(statistics.fmean(train_outlast(file, args, run_dir)[-last:]))
            torch.set_num_threads(c.training.threads or torch.get_num_threads())
            reference = train(
                hyperparameters(c, data.corpus.vocab_size),
                lambda i, s=data.samples, n=micro: torch.from_numpy(stack_samples(s, i * n, n)),
            )
            result["independent"].append(statistics.fmean(reference[-last:]))
            print(json.dumps(result), file=sys.stderr, flush=True)
    differences = [a - b for a, b in zip(result["outlast"], result["independent"], strict=True)]
    rounded = {name: [round(loss, 4) for loss in losses] for name, losses in result.items()}
    error = round(statistics.stdev(differences) / math.sqrt(len(differences)), 4) if len(differences) > 1 else None
    mean = round(statistics.fmean(differences), 4)
    print(json.dumps({"seeds": options.seeds, **rounded, "ours_less_theirs": mean, "error": error}))


if __name__ == "__main__":
    main()
