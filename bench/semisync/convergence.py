"""Compare the loss of semi-synchronous training with that of data parallelism on the same samples.

    python -m bench convergence --results semisync.jsonl            # takes half an hour on one core; rerun it to resume
    python -m bench convergence --results semisync.jsonl --only "10 rounds, 2 groups, automatic"
    python -m bench convergence --results small.jsonl --small       # codecs, fragments and absent groups

All groups run in one process, with the real trainer, lease table and codecs but no network. A model of 984,000
parameters trains from scratch on the source of Python's standard library. Each run trains on as many samples as its
baseline, and is scored by the final validation loss of the outer weights. The inner learning rate was tuned for data
parallelism, and the automatic outer setting was chosen, on a seed that isn't among those reported.

With --small, a model of 102,000 parameters continues from pretrained weights, with a fixed outer learning rate.

Each finished run is appended to --results and is not repeated. Prints a table and one JSON line.
"""

import argparse
import io
import json
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, redirect_stdout
from dataclasses import asdict, dataclass, field
from itertools import product
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor

from bench import SMALL_LLAMA
from outlast.core.events import EventLog, read_events
from outlast.core.semisync.outer_schedule import automatic_schedule
from outlast.trainer import Trainer
from outlast.trainer.config import Config, load_config
from outlast.trainer.optimizers import muon
from tests.support.in_process_groups import InProcessGroups

SETTINGS = {
    "model.n_layers": 2,
    "training.global_batch_size": 8,
    "training.accumulation": "float",
    "training.threads": 1,
    "validation.enable": "true",
    "validation.interval": 1_000_000,
    "checkpoint.enable": "false",
    "metrics.enable_tensorboard": "false",
    "metrics.digest_every": 0,
}
"""Overrides of the settings in `SMALL_LLAMA`, for both models."""
LARGE = {
    "model.dim": 192,
    "model.n_heads": 6,
    "model.n_kv_heads": 6,
    "model.ffn_dim": 512,
    "training.seq_len": 32,
    "optimizer.lr": 8e-4,
    "lr_scheduler.warmup_steps": 20,
    "validation.samples": 512,
}
SMALL = {
    "model.dim": 56,
    "model.n_heads": 2,
    "model.n_kv_heads": 2,
    "model.ffn_dim": 144,
    "training.seq_len": 64,
    "optimizer.lr": 1e-2,
    "lr_scheduler.warmup_steps": 30,
    "lr_scheduler.min_lr_factor": 0.0,
    "validation.samples": 256,
}
SEEDS = (0, 1, 2)


@dataclass(frozen=True)
class Arm:
    """One configuration of the experiment.

    Attributes:
        steps: The number of global batches to train on.
        groups: The number of groups, or 0 for data parallelism with the plain trainer.
        h: Inner steps between synchronizations.
        settings: Additional settings.
        against: The name of the baseline arm.
        limit: The maximum expected ratio of this arm's loss to the baseline's.
        drop: Whether a random half of the groups misses each round and heals afterwards.
        kill: Whether one group misses the round in the middle of the run and heals afterwards.
    """

    steps: int
    groups: int = 0
    h: int = 0
    settings: Mapping[str, Any] = field(default_factory=dict)
    against: str = ""
    limit: float | None = None
    drop: bool = False
    kill: bool = False


def large_arms() -> dict[str, Arm]:
    """Return the arms that compare outer optimizers, by name, most informative first."""
    lengths = {"10 rounds": (300, 30), "100 rounds": (500, 5)}
    methods = {
        "automatic": {},
        "LocalSGD": {"fault_tolerance.semi_sync_method": "local_sgd"},
        "lr 0.7": {"outer_optimizer.lr": 0.7},
    }
    arms = {f"{length}, data parallel": Arm(steps) for length, (steps, _) in lengths.items()}
    for (method, settings), (length, (steps, h)), groups in product(methods.items(), lengths.items(), (2, 4)):
        limit = 1.02 if method == "automatic" else None
        arms[f"{length}, {groups} groups, {method}"] = Arm(
            steps, groups, h, settings, f"{length}, data parallel", limit
        )
    sparse = {"fault_tolerance.semi_sync_method": "sparseloco"}
    arms["10 rounds, 2 groups, SparseLoCo"] = Arm(300, 2, 30, sparse, "10 rounds, 2 groups, automatic", 1.02)
    inner, baseline = {"optimizer.name": "Muon"}, "10 rounds, data parallel, Muon"
    return arms | {baseline: Arm(300, settings=inner), "10 rounds, 2 groups, Muon": Arm(300, 2, 30, inner, baseline)}


def small_arms() -> dict[str, Arm]:
    """Return the arms that measure the cost of codecs, fragments and absent groups, by name."""

    def arm(groups: int, against: str, limit: float | None = None, drop: bool = False, **options: Any) -> Arm:
        settings = {f"fault_tolerance.{name}": value for name, value in options.items()}
        return Arm(300, groups, 10, settings | {"outer_optimizer.lr": 0.1}, against, limit, drop)

    overlap = {"fragment_sync_delay": 1, "fragment_update_alpha": 0.5}
    return {
        "data parallel": Arm(300),
        "2 groups": arm(2, "data parallel"),
        "4 groups": arm(4, "data parallel"),
        **{f"2 groups, {codec}": arm(2, "2 groups", 1.005, codec=codec) for codec in ("bf16", "int8", "int4", "e3m0")},
        "2 groups, 2 fragments, τ 0": arm(2, "2 groups", 1.01, num_fragments=2),
        "2 groups, 2 fragments, τ 1": arm(2, "2 groups", 1.01, num_fragments=2, **overlap),
        "2 groups, half dropped": arm(2, "2 groups", 1.02, drop=True),
        "4 groups, half dropped": arm(4, "4 groups", 1.02, drop=True),
    }


class PretrainedTrainer(Trainer):
    """A trainer that starts from pretrained weights, if there are any."""

    pretrained: ClassVar[dict[str, Tensor]] = {}

    def init_weights(self) -> None:
        """Load the pretrained weights, which are the same for all seeds."""
        super().init_weights()
        self.model.load_state_dict(self.pretrained or self.model.state_dict())


def load_pretrained(path: Path) -> dict[str, Tensor]:
    """Return the pretrained weights that all runs of the small model start from, cached at `path`."""
    if not path.exists():
        settings = {"training.steps": 600, "training.local_batch_size": 8, "training.seed": 1000}
        settings |= {"lr_scheduler.decay_type": "constant", "optimizer.lr": 1e-2}
        with tempfile.TemporaryDirectory(prefix="outlast_semisync_") as directory:
            torch.save(train_plain(make_config(SMALL | settings, Path(directory))).model.state_dict(), path)
    return torch.load(path)


def make_config(settings: dict[str, Any], run_dir: Path) -> Config:
    """Return the config of `SMALL_LLAMA` with `SETTINGS` and the given overrides applied."""
    args = [f"--{key}={value}" for key, value in (SETTINGS | settings | {"job.run_dir": run_dir}).items()]
    return load_config(SMALL_LLAMA, args)


def arm_settings(arm: Arm, model: dict[str, Any], seed: int) -> dict[str, Any]:
    """Return the settings of one run."""
    settings = model | {"training.steps": arm.steps, "training.seed": seed}
    settings["training.local_batch_size"] = 8 // max(1, arm.groups)
    if arm.groups:
        settings |= {"fault_tolerance.enable": "true", "fault_tolerance.group_size": arm.groups}
        settings |= {"fault_tolerance.semi_sync_method": "diloco", "fault_tolerance.sync_steps": arm.h}
    return settings | dict(arm.settings)


def train(arm: Arm, settings: dict[str, Any], run_dir: Path) -> dict[str, float]:
    """Train one arm, and return its final validation loss in nats per token, and group 0's bytes sent per parameter."""
    config = make_config(settings, run_dir)
    trainers = train_groups(config, arm) if arm.groups else [train_plain(config)]
    trainers[0].evaluator.validate()
    for trainer in trainers:
        trainer.events.close()
    events = read_events(run_dir)
    sent_bytes = sum(e.get("sent_bytes", 0) for e in events if e["kind"] == "commit" and e["group"] == 0)
    return {
        "loss": [e["loss"] for e in events if e["kind"] == "validation"][-1],
        "sent": sent_bytes / sum(p.numel() for p in trainers[0].model.parameters()),
    }


def train_plain(config: Config) -> Trainer:
    """Train on the full batch in one process, which is equivalent to data parallelism."""
    trainer = PretrainedTrainer(config, EventLog(config.job.run_dir, "plain", group=0, life="plain"))
    trainer.train()
    return trainer


def train_groups(config: Config, arm: Arm) -> Sequence[Trainer]:
    """Run all rounds. A group that misses a round heals from one that took part."""
    groups, rng = InProcessGroups(config, PretrainedTrainer), random.Random(config.training.seed)
    indices = range(len(groups.trainers))
    while groups.trainers[0].more():
        absent = rng.sample(indices, len(indices) // 2) if arm.drop else []
        if arm.kill and groups.coordinators[0].sync.round == arm.steps // arm.h // 2:
            absent = [indices[-1]]
        groups.round(absent)
        donor = next(i for i in indices if i not in absent)
        for joiner in absent:
            groups.heal(joiner, donor)
    return groups.trainers


def orthogonalize_in_float32(matrix: Tensor) -> Tensor:
    """Run Muon's Newton-Schulz iteration in float32, because bfloat16 is 20 times slower on CPUs that emulate it."""
    is_tall = matrix.shape[0] > matrix.shape[1]
    x = (matrix.T if is_tall else matrix).float() / matrix.norm().clamp(min=1e-7)
    for _ in range(5):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x.T if is_tall else x


def quiet() -> AbstractContextManager[Any]:
    """Return a context manager that suppresses the trainers' console output."""
    return redirect_stdout(io.StringIO())


def cached_result(path: Path, arm: Arm, settings: dict[str, Any]) -> dict[str, Any]:
    """Return what `train` returns from a JSON Lines file. If it isn't there, train first and append the result."""
    key = {"settings": settings, "drop": arm.drop, "kill": arm.kill}
    if settings.get("fault_tolerance.semi_sync_method") == "diloco" and "outer_optimizer.lr" not in settings:
        key["automatic"] = asdict(automatic_schedule(arm.steps // arm.h, arm.groups))
    for line in path.read_text().splitlines() if path.exists() else ():
        if key.items() <= (result := json.loads(line)).items():
            return result
    started = time.process_time()
    with tempfile.TemporaryDirectory(prefix="outlast_semisync_") as directory, quiet():
        result = train(arm, settings, Path(directory))
    line = json.dumps(key | result | {"cpu_seconds": round(time.process_time() - started, 1)})
    with path.open("a") as f:
        f.write(line + "\n")
    print(line, file=sys.stderr, flush=True)
    return result


def compare(arm: Arm, losses: Sequence[float], baseline: Sequence[float]) -> dict[str, Any]:
    """Return the mean and range of the per-seed ratios of an arm's loss to its baseline's."""
    ratios = [a / b for a, b in zip(losses, baseline, strict=True)]
    mean = statistics.fmean(ratios)
    out = {"against": arm.against, "ratio": round(mean, 4), "range": [round(r, 4) for r in (min(ratios), max(ratios))]}
    return out | ({"limit": arm.limit, "holds": mean <= arm.limit} if arm.limit else {})


def format_row(name: str, result: dict[str, Any]) -> str:
    """Format one row of the results table."""
    losses, ratio = result["losses"], ""
    if "ratio" in result:
        low, high = result["range"]
        ratio = f"{result['ratio']:.4f} [{low:.4f}, {high:.4f}] × {result['against']}"
    expected = f"≤ {result['limit']}: {'yes' if result['holds'] else 'no'}" if "limit" in result else ""
    spread = f"{statistics.fmean(losses):.4f} [{min(losses):.4f}, {max(losses):.4f}]"
    return f"| {name} | {spread} | {ratio} | {expected} |"


def main() -> None:
    """Train the runs that aren't cached, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=Path("semisync.jsonl"), help="results file to resume from")
    parser.add_argument("--small", action="store_true", help="compare codecs, fragments and absent groups")
    parser.add_argument("--only", nargs="+", metavar="ARM", help="names of the arms to run")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    options = parser.parse_args()
    model, arms = (SMALL, small_arms()) if options.small else (LARGE, large_arms())
    if unknown := [name for name in options.only or () if name not in arms]:
        parser.error(f"unknown arm {unknown[0]!r}: expected one of {list(arms)}")
    torch.set_num_threads(1)
    muon.orthogonalize = orthogonalize_in_float32
    if options.small:
        with quiet():
            PretrainedTrainer.pretrained = load_pretrained(options.results.with_suffix(".pt"))

    def losses(arm: Arm) -> list[float]:
        return [cached_result(options.results, arm, arm_settings(arm, model, seed))["loss"] for seed in options.seeds]

    table: dict[str, dict[str, Any]] = {}
    for name in options.only or arms:
        arm = arms[name]
        table[name] = {"losses": losses(arm)}
        if arm.against:
            table[name] |= compare(arm, losses(arm), losses(arms[arm.against]))
    print("| | loss | ratio | expected |\n|---|---|---|---|")
    print(*(format_row(name, result) for name, result in table.items()), sep="\n")
    print(json.dumps({"seeds": options.seeds, "arms": table}, ensure_ascii=False))


if __name__ == "__main__":
    main()
