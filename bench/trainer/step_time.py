"""Time the steps of outlast's trainers on CPU, with the workload that trainer_comparison.py also gives to torchtitan.

    python -m bench step_time --mode plain --batch 2 --steps 30
    python -m bench step_time --mode plain --processes 2           two independent runs at the same time
    python -m bench step_time --mode plain --ranks 2               one model, sharded over two ranks
    python -m bench step_time --mode ft --groups 2 --accumulation exact

Each group computes one microbatch per step, so 2 groups do the work of 2 plain processes. A step is timed from one
commit to the next, including data loading, event logging and the optimizer update. The first --warmup steps are
excluded, as are steps during which another of the processes was not running. Prints one JSON line.
"""

import argparse
import dataclasses
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench.common.workloads import Workload, make_corpus, settings
from outlast.core.events import read_events

Event = dict[str, Any]
STOP_TIMEOUT_S = 10.0
"""How long a process may take to exit after SIGTERM before it is killed."""


def start(
    work: Workload, out: Path, extra_args: Sequence[str] = ()
) -> tuple[list[subprocess.Popen[bytes]], list[Path]]:
    """Start the workload under `out`. Return the processes and their run directories."""
    if not (out / "corpus").exists():
        make_corpus(out, work.vocab)
    runs = [out / f"{work.mode}{i}" for i in range(1 if work.mode == "ft" else work.processes)]
    command = ["-m", "outlast.cli", "train"]
    if work.mode == "ft":
        command = ["-m", "outlast.cli", "launch", f"--groups={work.groups}", f"--ranks-per-group={work.ranks}"]
    elif work.ranks > 1:
        command = ["-m", "torch.distributed.run", f"--nproc-per-node={work.ranks}", "--rdzv-backend=c10d"]
        command += ["--rdzv-endpoint=localhost:0", "--local-addr=127.0.0.1", "-m", "outlast.train"]
    command = [sys.executable, "-P", *command, *settings(work, out / "corpus"), *extra_args]
    for directory in runs:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
    return [start_process([*command, f"--job.run_dir={directory}"], directory) for directory in runs], runs


def run(work: Workload, out: Path) -> dict[str, Any]:
    """Run the workload to completion under `out`, and return the summary."""
    processes, runs = start(work, out)
    meter, started_at, t0 = BackgroundLoadMeter(), time.monotonic(), time.time()
    try:
        for p in processes:
            p.wait(max(0.0, started_at + work.limit - time.monotonic()))
    except subprocess.TimeoutExpired:
        print(f"step_time: timed out after {work.limit:g} s; stopping the run", file=sys.stderr)
    finally:
        for p in processes:
            _terminate(p)
    wall = round(time.monotonic() - started_at, 1)
    return summarize(work, [p.returncode for p in processes], [read_events(r) for r in runs], t0) | {
        "wall": wall,
        "others": meter.share(),
        "out": str(out),
    }


class BackgroundLoadMeter:
    """Measures the CPU load from unrelated processes. Linux only."""

    def __init__(self) -> None:
        self._started_at, self._initial_busy_s = time.monotonic(), self._background_seconds()

    def share(self) -> float:
        """Return the fraction of all cores' time since construction that was used outside this process tree."""
        wall = time.monotonic() - self._started_at
        return round(max(0.0, self._background_seconds() - self._initial_busy_s) / (wall * (os.cpu_count() or 1)), 3)

    @staticmethod
    def _background_seconds() -> float:
        user, nice, system, _idle, _iowait, irq, softirq, steal = map(
            int, Path("/proc/stat").read_text().split("\n")[0].split()[1:9]
        )
        busy_s = (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")
        process_times = os.times()
        return (
            busy_s
            - process_times.user
            - process_times.system
            - process_times.children_user
            - process_times.children_system
        )


def start_process(command: list[str], directory: Path, env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
    """Start a process, appending its output to `output.log` in the directory."""
    env = os.environ | {"OMP_NUM_THREADS": "1"} | (env or {})  # outlast sets its thread count from `training.threads`
    with (directory / "output.log").open("ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env)


def _terminate(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def summarize(work: Workload, codes: list[int], runs: list[list[Event]], t0: float) -> dict[str, Any]:
    """Compute the result from each run's events. Only group 0 is timed."""
    runs = [[e for e in events if e.get("group", 0) == 0] for events in runs]
    commits = [[e for e in events if e["kind"] == "commit"] for events in runs]
    result: dict[str, Any] = {
        "mode": work.mode,
        "accumulation": work.accumulation,
        "groups": work.groups if work.mode == "ft" else 1,
        "processes": work.processes if work.mode == "plain" else 1,
        "ranks": work.ranks,
        **{key: getattr(work, key) for key in ("dim", "layers", "seq", "batch", "vocab", "dtype")},
        "rc": codes,
        "steps": min(len(c) for c in commits),
    }
    if any(not c for c in commits):
        return result
    first, last = max(c[0]["t"] for c in commits), min(c[-1]["t"] for c in commits)
    seconds = sorted(
        e["seconds"]
        for events in commits
        for e in events
        if e["step"] > work.warmup and e["t"] - e["seconds"] >= first - 0.001 and e["t"] <= last + 0.001
    )
    if seconds:
        median = statistics.median(seconds)
        started = min(e["t"] for events in runs for e in events if e["kind"] == "start")
        result |= {
            "n": len(seconds),
            "median_s": round(median, 4),
            "p90_s": round(seconds[int(0.9 * (len(seconds) - 1))], 4),
            "min_s": round(seconds[0], 4),
            "tok_s": round(work.batch * work.seq * work.cores / median, 1),
            "startup_s": round(started - t0, 1),
            "first_step_s": round(min(c[0]["t"] for c in commits) - t0, 1),
        }
    return result


def parse_args() -> tuple[Workload, str]:
    """Return the workload and the output directory given on the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choices = {"mode": ["plain", "ft"], "accumulation": ["float", "exact"], "dtype": ["float32", "bfloat16"]}
    choices["attention"] = ["whole", "blocks"]
    for field in dataclasses.fields(Workload):
        parser.add_argument(
            f"--{field.name}", type=type(field.default), default=field.default, choices=choices.get(field.name)
        )
    parser.add_argument("--out", default="", help="keep the corpus and runs here (default: a temporary directory)")
    args = vars(parser.parse_args())
    out = args.pop("out")
    return Workload(**args), out


def main() -> int:
    work, out = parse_args()
    directory = Path(out).absolute() if out else Path(tempfile.mkdtemp(prefix="outlast_bench_"))
    directory.mkdir(parents=True, exist_ok=True)
    result = run(work, directory)
    print(json.dumps(result))
    failed = any(result["rc"]) or "median_s" not in result
    if failed:
        print(f"step_time: the run failed; see {directory}/*/output.log", file=sys.stderr)
    elif not out:
        shutil.rmtree(directory)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
