"""Time whole jobs, with their data loading, evaluations and checkpoints, under DDP and under outlast.

    python -m bench job [--jobs trainer tokens lightning uneven] [--rounds 3]    # about 12 minutes per round
    python -m bench job --jobs uneven --gradient-mb 160 [--equal-sizes]

Each job is an ordinary script whose device and disk sleep. It trains for 60 steps of 16 microbatches, in three epochs:

    trainer     a classifier in the Trainer of transformers
    tokens      the same with a language model's loss, which is divided by the step's number of targets
    lightning   a classifier in Lightning
    uneven      like `tokens`, but with lognormal sequence lengths, free reads, no evaluation, and one epoch of 40 steps

Worker processes load the data. The first three jobs evaluate and save a checkpoint after each epoch. In them, a
training batch takes 0.15 s, an evaluation batch 0.05 s, and reading a sample 0.02 s. In `uneven`, a batch of the mean
length takes 0.3 s. The gradient is tiny unless you pass --gradient-mb, with which this host's cores limit the result.

A round runs each job in these variants, which all have the same global batch:

    ddp             torchrun with four ranks
    data-parallel   outlast launch --data-parallel 4
    one-share       outlast launch --data-parallel 1 --groups 4, with four times the accumulation steps

outlast doesn't divide a job's first step in Lightning, where every group computes all of it, or in `one-share`, where
one group computes it alone. That weighs more in these short jobs than in a real one.

Prints each run's values to stderr, and then a JSON line for each job and variant, with the medians of the rounds:

    samples_read, batches_trained, batches_evaluated    the work of all processes together
    start_s      the time until the first training batch, which is mostly imports that compete for this host's cores
    job_s        the time from then until the command exits, which is the sum of the next four values
    train_s      the time of the training phases, each from its first batch to the end of its last
    evaluate_s   the same for the evaluations
    switch_s     the time between those phases, in which checkpoints are saved and the loaders' workers start
    end_s        the time after the last batch
    time_ratio, read_ratio    job_s and samples_read, divided by those of `ddp` in the same round
    time_ratio_range          the least and the greatest time_ratio
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, replace
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from bench.common.processes import results_directory
from bench.cost.job_training import Job

SCRIPT = str(Path(__file__).with_name("job_training.py").absolute())
TIMEOUT_S = 1800
VARIANTS = ("ddp", "data-parallel", "one-share")
JOBS = {
    "trainer": Job(),
    "tokens": Job(counts_targets=True),
    "lightning": Job(framework="lightning"),
    "uneven": Job(
        counts_targets=True,
        length_sigma=0.7,
        train_batch_s=0.3,
        read_sample_s=0.0,
        batch_size=1,
        train_samples=640,
        eval_samples=0,
        epochs=1,
    ),
}


class Work(NamedTuple):
    """A sample's read or a batch's forward pass. Its `kind` is "read", "train" or "evaluate"."""

    start_s: float
    end_s: float
    kind: str


def build_command(job: Job, variant: str, num_hosts: int) -> list[str]:
    """Return the command that runs a job."""
    launch = [sys.executable, "-m", "outlast.cli", "launch", SCRIPT, "--page=off"]
    if variant == "ddp":
        job = replace(job, devices=num_hosts)
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command += [f"--nproc-per-node={num_hosts}", SCRIPT]
    elif variant == "data-parallel":
        command = [*launch, f"--data-parallel={num_hosts}", "--"]
    else:
        job = replace(job, accumulation_steps=job.accumulation_steps * num_hosts)
        command = [*launch, "--data-parallel=1", f"--groups={num_hosts}", "--"]
    return [*command, json.dumps(asdict(job))]


def read_work(log: Path) -> list[Work]:
    """Return the work that a job has recorded, in time order."""
    rows = map(str.split, log.read_text().splitlines())
    return sorted(Work(float(start), float(start) + float(duration), kind) for start, duration, kind in rows)


def time_by_phase(work: Sequence[Work], started_at: float, exited_at: float) -> dict[str, float]:
    """Divide a command's time into its phases."""
    first_batch_at = next(each.start_s for each in work if each.kind == "train")
    batches = [each for each in work if each.kind != "read" and each.start_s >= first_batch_at]
    seconds = {"start_s": first_batch_at - started_at, "job_s": exited_at - first_batch_at}
    seconds |= dict.fromkeys(("train_s", "evaluate_s", "switch_s"), 0.0)
    phase_ended_at = first_batch_at
    for kind, grouped in groupby(batches, key=lambda batch: batch.kind):
        phase = list(grouped)
        seconds["switch_s"] += phase[0].start_s - phase_ended_at
        phase_ended_at = max(batch.end_s for batch in phase)
        seconds[f"{kind}_s"] += phase_ended_at - phase[0].start_s
    return seconds | {"end_s": exited_at - phase_ended_at}


def measure(job: Job, variant: str, num_hosts: int, directory: Path) -> dict[str, float]:
    """Run a job once, and return its work and its times.

    Raises:
        ChildProcessError: The job has failed.
    """
    working_dir, log, output = directory / "job", directory / "work.log", directory / "output.log"
    working_dir.mkdir(parents=True)
    command = build_command(replace(job, log=str(log)), variant, num_hosts)
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with output.open("wb") as file:
        started_at = time.monotonic()
        done = subprocess.run(command, cwd=working_dir, env=env, stdout=file, stderr=file, timeout=TIMEOUT_S)
        exited_at = time.monotonic()
    if done.returncode:
        raise ChildProcessError(f"{directory.name} has exited with {done.returncode}:\n{output.read_text()[-3000:]}")
    work = read_work(log)
    counts = Counter(each.kind for each in work)
    return {
        "samples_read": counts["read"],
        "batches_trained": counts["train"],
        "batches_evaluated": counts["evaluate"],
        **{phase: round(seconds, 2) for phase, seconds in time_by_phase(work, started_at, exited_at).items()},
    }


def summarize(rounds: Sequence[dict[str, float]], ddp_rounds: Sequence[dict[str, float]]) -> dict[str, Any]:
    """Return the medians of a variant's values, and its ratios to DDP if that has run."""
    summary: dict[str, Any] = {key: round(statistics.median(each[key] for each in rounds), 2) for key in rounds[0]}
    if not ddp_rounds:
        return summary
    pairs = list(zip(rounds, ddp_rounds, strict=True))
    time_ratios = [ours["job_s"] / ddp["job_s"] for ours, ddp in pairs]
    read_ratios = [ours["samples_read"] / ddp["samples_read"] for ours, ddp in pairs]
    return summary | {
        "time_ratio": round(statistics.median(time_ratios), 3),
        "time_ratio_range": [round(min(time_ratios), 3), round(max(time_ratios), 3)],
        "read_ratio": round(statistics.median(read_ratios), 2),
    }


def parse_arguments() -> argparse.Namespace:
    """Return the command line's options, or exit if one is invalid."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    parser.add_argument("--rounds", type=int, default=3, help="number of runs of each job and variant")
    parser.add_argument("--hosts", type=int, default=4, help="number of ranks, and of groups")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor on the lengths of the datasets")
    parser.add_argument("--gradient-mb", type=float, default=0.0, help="add this many MB of parameters")
    parser.add_argument("--equal-sizes", action="store_true", help="hide the lengths, so that nothing can be balanced")
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    args = parser.parse_args()
    for name in ("rounds", "hosts", "scale"):
        if not getattr(args, name) > 0:
            parser.error(f"--{name} is {getattr(args, name)}: expected a positive number")
    return args


def main() -> None:
    """Run the benchmark."""
    args = parse_arguments()
    with results_directory(args.folder, "job") as directory:
        for name in dict.fromkeys(args.jobs):
            job = replace(
                JOBS[name],
                train_samples=round(JOBS[name].train_samples * args.scale),
                eval_samples=round(JOBS[name].eval_samples * args.scale),
                extra_parameters=round(args.gradient_mb * 1e6 / 4),
                has_equal_sizes=args.equal_sizes,
            )
            results: dict[str, list[dict[str, float]]] = {variant: [] for variant in args.variants}
            for number in range(1, args.rounds + 1):
                for variant, rounds in results.items():
                    rounds.append(measure(job, variant, args.hosts, directory / f"{name}.{variant}.{number}"))
                    print(f"round {number}, {name}, {variant}: {json.dumps(rounds[-1])}", file=sys.stderr)
            for variant, rounds in results.items():
                summary = summarize(rounds, results.get("ddp", []))
                print(json.dumps({"bench": "job", "job": name, "variant": variant, **summary}), flush=True)


if __name__ == "__main__":
    main()
