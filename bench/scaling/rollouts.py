"""Measure how well `step.map` divides items of very different lengths, beside a fixed split as DDP makes it.

    python -m bench rollouts [--groups 4] [--items 64] [--median-s 0.1] [--steps 12] [--result-kb 64]

Each item sleeps for a lognormal time (sigma 1), so the groups needn't have a core each. All variants get the same
times. Prints one JSON line, with the mean seconds per step after the first, and the speedups over one group:

    one_s                 outlast with one group
    groups_s, speedup     outlast with --groups groups
    ddp_s, ddp_speedup    DistributedDataParallel, in which rank r takes every --groups-th item from r
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist

import outlast


def train(args: argparse.Namespace) -> None:
    """Train as one group or rank. The leader writes the time at which each step ended."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters())

    def lengths(step: int) -> list[float]:
        rng = random.Random(int(step))
        return [args.median_s * rng.lognormvariate(0, 1) for _ in range(args.items)]

    def generate(seconds: float) -> torch.Tensor:
        time.sleep(seconds)
        return torch.randn(args.result_kb * 256)

    def end_step(is_leader: bool, write: Callable[[str], object]) -> None:
        optimizer.step()
        optimizer.zero_grad()
        if is_leader:
            write(f"{time.monotonic()}\n")

    with Path("times").open("a") as times:
        if args.worker == "ddp":
            dist.init_process_group("gloo")
            wrapped = torch.nn.parallel.DistributedDataParallel(model)
            for step in range(1, args.steps + 1):
                rollouts = [*map(generate, lengths(step)[dist.get_rank() :: args.groups])]
                wrapped(rollouts[0][:8]).sum().backward()
                end_step(dist.get_rank() == 0, times.write)
            times.flush()
            dist.barrier()
            os._exit(0)  # Gloo's teardown can hang once a peer has exited
        with outlast.run(
            "run", model, optimizer, steps=args.steps, microbatches=args.groups, untracked=["rollouts"]
        ) as run:
            for step in run:
                rollouts = step.map(generate, lengths(step))
                for microbatch in step:
                    model(rollouts[microbatch.number % args.items][:8]).sum().backward()
                end_step(run.group == 0, times.write)


def measure(launcher: list[str], flags: list[str], timeout_s: float) -> float:
    """Run this script with a launcher, and return the mean seconds per step after the first."""
    with tempfile.TemporaryDirectory(prefix="outlast-rollouts-") as folder:
        command = [sys.executable, "-m", *launcher, *sys.argv[1:], *flags]
        env = os.environ | {"OMP_NUM_THREADS": "1"}
        subprocess.run(command, cwd=folder, env=env, stdout=sys.stderr, check=True, timeout=timeout_s)
        times = [*map(float, Path(folder, "times").read_text().split())]
    return (times[-1] - times[0]) / (len(times) - 1)


def main() -> None:
    """Run the benchmark, or act as one of its processes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=4, help="the number of groups, and of DDP's ranks")
    parser.add_argument("--items", type=int, default=64, help="items per step")
    parser.add_argument("--median-s", type=float, default=0.1, help="the median time that an item sleeps")
    parser.add_argument("--steps", type=int, default=12, help="steps, including one to warm up")
    parser.add_argument("--result-kb", type=int, default=64, help="the size of an item's result")
    parser.add_argument("--worker", choices=["outlast", "ddp"], help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        train(args)
        return
    if args.steps < 2 or not 1 < args.groups <= args.items or min(args.median_s, args.result_kb) <= 0:
        parser.error("expected at least 2 steps and 2 groups, an item for each group, and positive sizes")
    script, timeout_s = str(Path(__file__).resolve()), 300 + 5 * args.steps * args.items * args.median_s
    launch = ["outlast.cli", "launch", script, "--training.accumulation=exact"]
    one, groups = (
        measure([*launch, f"--groups={count}", "--"], ["--worker=outlast"], timeout_s) for count in (1, args.groups)
    )
    torchrun = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={args.groups}"]
    ddp = measure([*torchrun, script], ["--worker=ddp"], timeout_s)
    result = {"one_s": one, "groups_s": groups, "speedup": one / groups, "ddp_s": ddp, "ddp_speedup": one / ddp}
    print(json.dumps({key: round(value, 2) for key, value in result.items()}))


if __name__ == "__main__":
    main()
