"""Measure the gap between the surviving groups' commits when a group is killed, is paused, or hangs.

    python -m bench recovery_time [--groups 3] [--kills 100] [--stops 5] [--hangs 3] [--units 12] [--unit-ms 100]

Trains a tiny model with the default fault tolerance settings. Microbatches are padded to a fixed duration, so the
results reflect the protocol and not this machine. At any point in a step, a random group is killed (SIGKILL), is paused
for 3 s (SIGSTOP), or hangs in its data source. Prints one JSON line:

    kill, stop, hang    gaps after each kind of fault, in seconds: count (n), median, p99 and max; `over` counts the
                        gaps that exceed the bounds `least` and `measured`
    least               compute time of a step's microbatches on N-1 groups, plus 0.15 s
    measured            N/(N-1) times the undisturbed step time, rounded up to a number of microbatches, plus 0.15 s
    step, unit          median time of a step in which all groups participate, and of a microbatch
"""

import argparse
import itertools
import json
import math
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from bench.common.workloads import tiny_settings
from outlast.audit import audit
from outlast.core.events import read_events
from outlast.trainer import Trainer

PERIODS_S = {"kill": 3.1, "stop": 7.1, "hang": 17.3}
"""Time between faults: enough to rejoin and take a few steps, and not a multiple of the step time."""


class HangingTrainer(Trainer):
    """A trainer whose data source hangs when a trigger file for its group appears next to the run directory."""

    def __init__(self, *args: Any) -> None:
        """Clear the record of earlier hangs, so that every hang has the same timeout."""
        super().__init__(*args)
        shutil.rmtree(self.run_dir / "hangs", ignore_errors=True)

    def batch(self, samples: range) -> Tensor:
        """Return the batch, or hang if the trigger file exists. Renaming the file records the time of the hang."""
        trigger = self.run_dir.with_suffix(f".{self.config.fault_tolerance.replica_id}")
        if trigger.exists():
            trigger.rename(self.run_dir.with_suffix(f".{time.time()}"))
            time.sleep(1e6)
        return super().batch(samples)


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0] if __doc__ else None)
    parser.add_argument("--groups", type=int, default=3, help="number of replica groups")
    parser.add_argument("--kills", type=int, default=100, help="number of kills")
    parser.add_argument("--stops", type=int, default=5, help="number of pauses")
    parser.add_argument("--hangs", type=int, default=3, help="number of hangs")
    parser.add_argument("--units", type=int, default=12, help="microbatches per step")
    parser.add_argument("--unit-ms", type=float, default=100.0, help="duration of each microbatch")
    parser.add_argument("--seed", type=int, default=0, help="random seed for the faults")
    parser.add_argument("--folder", type=Path, help="keep the corpus and runs here (default: a temporary directory)")
    options = parser.parse_args(argv)
    if options.folder is not None:
        options.folder.mkdir(parents=True, exist_ok=True)
        return measure(options, options.folder)
    with tempfile.TemporaryDirectory(prefix="outlast-gap-") as directory:
        return measure(options, Path(directory))


def measure(options: argparse.Namespace, directory: Path) -> int:
    """Launch one run for each kind of fault, print the results, and return the exit code."""
    result: dict[str, Any] = {"bench": "recovery_time"}
    units, steps, all_gaps = list[float](), list[float](), dict[str, list[float]]()
    for kind, count in (("kill", options.kills), ("stop", options.stops), ("hang", options.hangs)):
        if not count:
            continue
        events = launch(options, directory, kind, count)
        if events is None:
            return 1
        all_gaps[kind] = sorted(gaps(events, faults(events, directory / kind, kind)))
        units += [e["seconds"] for e in events if e["kind"] == "unit"]
        steps += [e["seconds"] for e in events if e["kind"] == "commit" and len(e["by"]) == options.groups]
    unit_s, step_s = statistics.median(units), statistics.median(steps)
    least = math.ceil(options.units / (options.groups - 1)) * unit_s + 0.15
    measured = math.ceil(options.groups / (options.groups - 1) * step_s / unit_s) * unit_s + 0.15
    for kind, kind_gaps in all_gaps.items():
        if not kind_gaps:  # every fault came before the survivors' first commit
            result[kind] = {"n": 0}
            continue
        p99 = kind_gaps[math.ceil(0.99 * len(kind_gaps)) - 1]
        result[kind] = {"n": len(kind_gaps), "median": statistics.median(kind_gaps), "p99": p99, "max": kind_gaps[-1]}
        result[kind]["over"] = [sum(gap > bound for gap in kind_gaps) for bound in (least, measured)]
    result |= {"least": least, "measured": measured, "step": step_s, "unit": unit_s}
    result |= {"groups": options.groups, "units": options.units, "unit_ms": options.unit_ms}
    print(json.dumps(json.loads(json.dumps(result), parse_float=lambda text: round(float(text), 3))))
    return 0


def launch(options: argparse.Namespace, directory: Path, kind: str, count: int) -> list[dict[str, Any]] | None:
    """Train with `count` faults of one kind, and return the events. On failure, print the log and return None."""
    step_s = math.ceil(options.units / options.groups) * options.unit_ms / 1000
    steps = math.ceil((count + 1) * PERIODS_S[kind] / step_s)
    run_dir = directory / kind
    chaos = "" if kind == "hang" else f"{kind} every {PERIODS_S[kind]}s times {count}" + " for 3s" * (kind == "stop")
    settings = tiny_settings(directory, steps, options.units, options.unit_ms) | {
        "job.trainer": "bench.faults.recovery_time:HangingTrainer",
        "metrics.digest_every": 0,
        "groups": options.groups,
        "run_dir": run_dir,
        "chaos": chaos,
        "chaos_seed": options.seed,
    }
    command = [sys.executable, "-m", "outlast.cli", "launch", *(f"--{k}={v}" for k, v in settings.items())]
    rng, deadline = random.Random(options.seed), time.monotonic() + 30 * steps * step_s + 120
    with (directory / f"{kind}.out").open("w") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out)
        try:
            while kind == "hang" and process.poll() is None and time.monotonic() < deadline:
                if any(e["kind"] == "commit" for e in (read_events(run_dir) if run_dir.exists() else ())):
                    break  # a hang during startup would have a much longer timeout
                time.sleep(0.5)
            for _ in range(count if kind == "hang" else 0):
                time.sleep(PERIODS_S[kind])
                run_dir.with_suffix(f".{rng.randrange(options.groups)}").touch()
            code = process.wait(deadline - time.monotonic())
        finally:
            process.kill()
    events = read_events(run_dir)
    verdict = audit(events)
    if code or not verdict.finished or verdict.broken:
        print((directory / f"{kind}.out").read_text(), *verdict.broken, sep="\n", file=sys.stderr)
        return None
    return events


def faults(events: Sequence[dict[str, Any]], run_dir: Path, kind: str) -> list[tuple[float, int]]:
    """Return the time and the victim of each fault."""
    if kind != "hang":
        return [(e["t"], int(e["target"][1:])) for e in events if e["kind"] == "chaos" and e["action"] == kind]
    times = [float(file.name.partition(".")[2]) for file in run_dir.parent.glob(f"{run_dir.name}.*.*")]
    died = [(e["t"], e["group"]) for e in events if e["kind"] == "died" and e["code"]]
    return [(t, min(after for after in died if after[0] > t)[1]) for t in times]


def gaps(events: Sequence[dict[str, Any]], faults: Sequence[tuple[float, int]]) -> list[float]:
    """Return, for each fault, the longest gap of any surviving group in the interrupted step or the next.

    A group reaches a step by committing it or by healing to it. A group that dies during the all-reduce may have sent
    its data to only some peers; those commit, and the others heal.
    """
    out = []
    reached = [e for e in events if e["kind"] in ("commit", "heal")]
    for t, victim in faults:
        candidates = list[float]()
        for incarnation in {e["life"] for e in reached if e["group"] != victim}:
            times = [e["t"] for e in reached if e["life"] == incarnation]
            if times[0] < t:
                candidates += [now - before for before, now in itertools.pairwise(times) if now > t][:2]
        out += [max(candidates)] if candidates else []
    return out


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
