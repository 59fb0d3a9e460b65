"""Measure the throughput that is left while one replica group stays away.

    python bench/missing.py [--groups 8] [--microbatches 1 2 4] [--microbatch-s 1.0] [--variants data-parallel]

The microbatches sleep, so the groups needn't have a core each. After a few steps one group leaves. Prints one JSON
line per number of microbatches per group, and one for the smallest number with a spare group, for `data-parallel`
(`outlast launch --data-parallel`) and for `exact` accumulation:

    before_s, after_s   median step time with all groups, and without that one
    kept                before_s / after_s. The batch is fixed, so this is the fraction of the throughput that is kept
    proportional        what a trainer keeps that shrinks its batch instead, as torchft does: (groups - 1) / groups
"""

import argparse
import itertools
import json
import statistics
import subprocess
import sys
import tempfile
import time

import torch

import outlast
from outlast.events import read_events

VARIANTS = ("data-parallel", "exact")
STEPS, LEAVES_AFTER = 11, 6
BEFORE, AFTER = range(3, LEAVES_AFTER + 1), range(LEAVES_AFTER + 3, STEPS + 1)
"""The measured steps. The first ones check a microbatch, and the group finishes a step before it leaves."""


def train(microbatches: int, microbatch_s: float) -> None:
    """Train as one replica group."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with outlast.run("run", model, optimizer, steps=STEPS, microbatches=microbatches) as run:
        for step in run:
            for _ in step:
                time.sleep(microbatch_s)
                model(torch.randn(8)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()


def measure(variant: str, working: int, spares: int, per_group: int, microbatch_s: float) -> dict[str, float]:
    """Return the step times of a run before and after one of the groups that have work leaves."""
    microbatches = working * per_group
    with tempfile.TemporaryDirectory(prefix="outlast-missing-") as run_dir:
        flags = [f"--groups={working + spares}", f"--run-dir={run_dir}", f"--chaos=leave g1 at step {LEAVES_AFTER}"]
        flags += [f"--data-parallel={working}"] * (variant == "data-parallel")  # which multiplies the microbatches
        command = [sys.executable, "-m", "outlast.cli", "launch", __file__, *flags, "--fault_tolerance.detection=wan"]
        command += [
            "--",
            f"--worker={microbatches if variant == 'exact' else per_group}",
            f"--microbatch-s={microbatch_s}",
        ]
        subprocess.run(command, stdout=sys.stderr, check=True, timeout=120 + STEPS * microbatches * microbatch_s)
        commits = [event for event in read_events(run_dir) if event["kind"] == "commit"]
    before, after = (statistics.median(c["seconds"] for c in commits if c["step"] in s) for s in (BEFORE, AFTER))
    return {"before_s": round(before, 2), "after_s": round(after, 2), "kept": round(before / after, 2)}


def main() -> None:
    """Run the benchmark, or act as one of its replica groups."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=8, help="the number of groups that have work")
    parser.add_argument("--microbatches", nargs="+", type=int, default=[1, 2, 4], help="per group and step")
    parser.add_argument("--microbatch-s", type=float, default=1.0, help="how long each microbatch sleeps")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        train(args.worker, args.microbatch_s)
        return
    if args.groups < 2 or min(*args.microbatches, args.microbatch_s) <= 0:
        parser.error("expected at least 2 groups, and positive counts and times")
    sizes = [*((count, 0) for count in args.microbatches), (min(args.microbatches), 1)]
    for variant, (count, spares) in itertools.product(args.variants, sizes):
        setting = {"variant": variant, "groups": args.groups, "spares": spares, "microbatches": count}
        result = measure(variant, args.groups, spares, count, args.microbatch_s)
        print(json.dumps(setting | result | {"proportional": round(1 - 1 / args.groups, 2)}), flush=True)


if __name__ == "__main__":
    main()
