"""Measure the overhead of `outlast.run` on a custom training loop, by alternating runs with and without it.

    python -m bench loop [--rounds 5] [--steps 12] [--units 4] [--rows 8] [--width 256] [--device cpu]

Trains a 4-layer GPT with AdamW, gradient clipping and a learning rate schedule, on one thread per process.
Each round runs every variant in separate processes, in rotating
order. Prints one JSON line, with median step times in ms:

    plain, float, exact        one process: plain PyTorch, and outlast with float or exact accumulation
    ddp, groups                two processes: DistributedDataParallel, and two outlast groups with exact accumulation
    data_parallel              two processes: `outlast launch --data-parallel 2`
    float_ratio, exact_ratio   step time relative to plain: median, minimum and maximum over the rounds
    groups_ratio, data_parallel_ratio   the same, relative to ddp
"""

import argparse
import contextlib
import itertools
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

VARIANTS = {"plain": "", "float": "plain", "exact": "plain", "ddp": "", "groups": "ddp", "data_parallel": "ddp"}
"""Maps each variant to its baseline."""
SIZE_HELP = {
    "steps": "steps per run",
    "units": "microbatches per step",
    "rows": "sequences per microbatch",
    "width": "model dimension",
}
EXACT = {"float": False, "exact": True}
LAUNCHERS = {
    "ddp": ["-m", "torch.distributed.run", "--nproc-per-node=2", "--standalone", "--local-addr=127.0.0.1"],
    "groups": ["-m", "outlast.cli", "launch", "--groups=2", "--training.accumulation=exact", "--run-dir"],
    "data_parallel": ["-m", "outlast.cli", "launch", "--data-parallel=2", "--run-dir"],
}


def train(variant: str, directory: str, steps: int, units: int, rows: int, width: int, device: str) -> float:
    """Train, and return the median step time in seconds, excluding the first three steps."""
    import torch
    import torch.nn.functional as F
    from torch import nn

    import outlast

    torch.set_num_threads(1)
    torch.manual_seed(1)
    context = 64
    mask = nn.Transformer.generate_square_subsequent_mask(context, torch.device(device))

    class GPT(nn.Module):
        """Predicts the next byte."""

        def __init__(self) -> None:
            super().__init__()
            block = nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True)
            self.embedding, self.head = nn.Embedding(256, width), nn.Linear(width, 256)
            self.body = nn.TransformerEncoder(block, 4, enable_nested_tensor=False)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.head(self.body(self.embedding(x), mask=mask, is_causal=True))

    model: Any = GPT().to(device)
    if variant == "ddp":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    if variant in ("ddp", "data_parallel"):  # each process has half of them
        units //= 2
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    times = [time.perf_counter()]

    def microbatch_loss() -> torch.Tensor:
        x = torch.randint(256, (rows, context + 1), device=device)
        return F.cross_entropy(model(x[:, :-1]).flatten(0, 1), x[:, 1:].flatten())

    def update() -> None:
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if device == "cuda":
            torch.cuda.synchronize()
        times.append(time.perf_counter())

    if variant in ("plain", "ddp"):
        for _ in range(steps):
            for microbatch in range(units):
                skip_sync = isinstance(model, nn.parallel.DistributedDataParallel) and microbatch < units - 1
                with model.no_sync() if skip_sync else contextlib.nullcontext():
                    (microbatch_loss() / units).backward()
            update()
    else:
        sizes = {"steps": steps, "microbatches": units, "digest_every": 1000, "exact": EXACT.get(variant)}
        with outlast.run(directory, model, optimizer, scheduler, **sizes) as run:
            for step in run:
                for microbatch in step:
                    microbatch.backward(microbatch_loss(), rows * context)
                update()
    return statistics.median(after - before for before, after in itertools.pairwise(times[3:]))


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0] if __doc__ else None)
    parser.add_argument("--rounds", type=int, default=5, help="number of runs of each variant")
    parser.add_argument("--way", choices=VARIANTS, help="run only this variant, and print its step time in seconds")
    parser.add_argument("--only", nargs="+", choices=[v for v in VARIANTS if VARIANTS[v]], help="and their baselines")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="all processes share one GPU")
    for name, size in {"steps": 12, "units": 4, "rows": 8, "width": 256}.items():
        parser.add_argument(f"--{name}", type=int, default=size, help=SIZE_HELP[name])
    args = parser.parse_args(argv)
    sizes = (args.steps, args.units, args.rows, args.width)
    if args.way:
        with tempfile.TemporaryDirectory() as directory:
            print(f"a step takes {train(args.way, directory, *sizes, args.device)} s")
        return 0
    chosen = [v for only in args.only for v in (VARIANTS[only], only)] if args.only else VARIANTS
    step_times: dict[str, list[float]] = {v: [] for v in chosen}
    names = ("steps", "units", "rows", "width")
    options = [f"--{name}={size}" for name, size in zip(names, sizes, strict=True)]
    for number in range(args.rounds):
        variants = [*step_times]
        for variant in variants[number % len(variants) :] + variants[: number % len(variants)]:
            with tempfile.TemporaryDirectory() as directory:
                script = [directory, __file__, "--"] if VARIANTS[variant] == "ddp" else [__file__]
                command = [
                    *LAUNCHERS.get(variant, []),
                    *script,
                    f"--way={variant}",
                    f"--device={args.device}",
                    *options,
                ]
                run = subprocess.run(
                    [sys.executable, *command], capture_output=True, text=True, check=True, timeout=600
                )
            step_times[variant].append(max(map(float, re.findall(r"a step takes ([0-9.e-]+) s", run.stdout))))
    out: dict[str, object] = {
        variant: round(1e3 * statistics.median(times), 1) for variant, times in step_times.items()
    }
    for variant, base in VARIANTS.items():
        if base and variant in step_times:
            ratios = sorted(
                measured / baseline for measured, baseline in zip(step_times[variant], step_times[base], strict=True)
            )
            out[f"{variant}_ratio"] = [round(r, 3) for r in (statistics.median(ratios), ratios[0], ratios[-1])]
    print(json.dumps(out | {"rounds": args.rounds} | dict(zip(names, sizes, strict=True))))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
