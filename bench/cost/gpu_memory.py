"""Measure the peak bytes of tensors per parameter, beside plain PyTorch. Uses GPUs if there are any.

    python -m bench gpu_memory [CASE ...] [--width N]

Trains with fused AdamW, clipping, two microbatches per rank and negligible activations. A run under outlast includes a
digest and a checkpoint. A case is a program followed by any options, joined by hyphens, such as `float-fsdp`:

    plain    PyTorch alone
    float    `outlast.run(..., exact=False)`
    exact    `outlast.run(..., accumulate_in_backward=True)`
    bf16     weights, gradients and optimizer state in bfloat16
    fsdp     two ranks with FSDP2
    two      two processes that share a GPU over Gloo: DDP, or two groups of outlast

Prints one JSON line with the peak of each case's first rank, per parameter of its shard. To use the tests' simulated
GPUs, set `PYTHONPATH=$PWD/tests/support/simgpu/site SIMGPU_COUNT=2` and pass `--width 512`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import outlast

PROGRAMS, OPTIONS = ("plain", "float", "exact"), ("bf16", "fsdp", "two")
STEPS, MICROBATCHES, LAYERS = 3, 2, 48
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def train(features: list[str], width: int, num_ranks: int) -> None:
    """Train a model for a few steps."""
    torch.manual_seed(0)
    like = {"device": DEVICE, "dtype": torch.bfloat16 if "bf16" in features else torch.float32}
    model = nn.Sequential()
    for _ in range(LAYERS):
        layer = nn.Linear(width, width, bias=False, **like)
        model.append(fully_shard(layer) if num_ranks > 1 else layer)
    if num_ranks > 1:
        fully_shard(model)
    if "two" in features and "plain" in features:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    optimizer, x = torch.optim.AdamW(model.parameters(), fused=True), torch.randn(4, width, **like)
    if "plain" in features:
        for _ in range(STEPS):
            for _ in range(MICROBATCHES):
                model(x).sum().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        return
    options = {"accumulate_in_backward": True} if "exact" in features else {"exact": False}
    with outlast.run("run", model, optimizer, steps=STEPS, microbatches=MICROBATCHES * num_ranks, **options) as run:
        for step in run:
            for microbatch in step:
                microbatch.backward(model(x).sum(), len(x))
            step.clip(1.0)
            optimizer.step()
            optimizer.zero_grad()


def run_rank(case: str, width: int) -> None:
    """Train, and write the peak per parameter of this rank's shard to a file that is named after the rank."""
    rank, num_ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    if "two" in case:
        rank, num_ranks = int(os.environ.get("OUTLAST_GROUP", rank)), 1
    elif DEVICE == "cuda":
        torch.cuda.set_device(rank)
    if num_ranks > 1:
        dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    if DEVICE == "cuda":
        train(case.split("-"), width, num_ranks)
        peak = torch.cuda.max_memory_allocated()
    else:  # only the profiler reports the CPU allocator's total
        with torch.profiler.profile(profile_memory=True) as profile:
            train(case.split("-"), width, num_ranks)
        profile.export_chrome_trace(str(trace := Path(f"trace-{rank}.json")))
        events = json.loads(trace.read_text())["traceEvents"]
        peak = max(e["args"]["Total Allocated"] for e in events if e.get("name") == "[memory]")
    Path(f"peak-{rank}").write_text(f"{peak * num_ranks / (LAYERS * width**2):.2f}")


def measure(case: str, width: int) -> float:
    """Run a case in new processes, and return its bytes per parameter."""
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--standalone", "--local-addr=127.0.0.1"]
    script, args = str(Path(__file__).resolve()), [case, f"--width={width}", "--rank"]
    command = [sys.executable, *torchrun * ("fsdp" in case or "two" in case), script, *args]
    if "two" in case and "plain" not in case:
        flags = [
            "--data-parallel=2",
            f"--training.accumulation={'exact' if 'exact' in case else 'float'}",
            "--fault_tolerance.min_replica_size=2",
            "--run-dir=run",
            "--page=off",
        ]
        command = [sys.executable, "-m", "outlast.cli", "launch", script, *flags, "--", *args]
    with tempfile.TemporaryDirectory(prefix="outlast-gpu-") as scratch:
        subprocess.run(command, cwd=scratch, stdout=sys.stderr, timeout=900, check=True)
        return float(Path(scratch, "peak-0").read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=PROGRAMS, metavar="CASE", help=f"default: {' '.join(PROGRAMS)}")
    # The model must dwarf the scratch buffers for one chunk of the sums, which take 5 MB on a CPU however small it is.
    parser.add_argument("--width", type=int, default=2048 if DEVICE == "cuda" else 512, help="width of the model")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    for program, *options in (case.split("-") for case in args.cases):
        if program not in PROGRAMS or not set(options) <= set(OPTIONS):
            parser.error(f"unknown case {'-'.join([program, *options])}: expected one of {PROGRAMS}, then {OPTIONS}")
    if args.rank:
        run_rank(args.cases[0], args.width)
    else:
        print(json.dumps({case: measure(case, args.width) for case in args.cases}))


if __name__ == "__main__":
    main()
