"""Check that healthy groups are never declared dead on an overloaded machine.

    python -m bench false_alarms [--minutes 30] [--loops 4] [--groups 3] [--folder DIR]

Trains a tiny model with the default settings and no faults, alongside --loops busy-loop processes of the same priority.
Every 20 steps, one group runs an evaluation that takes three times as long as a step, and all groups run validation
microbatches that take three times as long as training ones. Prints one JSON line:

    retries         step attempts that failed because a group was declared dead or unreachable; should be 0
    deaths          group failures; should be 0
    steps, median_step, longest_step (seconds from one commit to the next)
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.common.workloads import tiny_settings
from outlast.core.events import read_events
from outlast.trainer import Trainer

INTERVAL = 20
SLOWDOWN = 3


class SlowEvalTrainer(Trainer):
    """A trainer with slow validation and evaluation."""

    microbatch_s = 0.0
    """The duration of the last training microbatch."""

    def begin(self) -> None:
        accumulate = self.evaluator.accumulate

        def accumulate_slowly(unit: int) -> None:
            time.sleep(SLOWDOWN * self.microbatch_s)
            accumulate(unit)

        self.evaluator.accumulate = accumulate_slowly
        super().begin()

    def run_unit(self, unit: int) -> None:
        started = time.perf_counter()
        super().run_unit(unit)
        if not self._outlast_engine.schedule.is_validation(unit):
            self.microbatch_s = time.perf_counter() - started

    def evaluate(self) -> dict[str, float]:
        time.sleep(SLOWDOWN * self.microbatch_s * self.units / self.config.fault_tolerance.group_size)
        return {"step": float(self.step)}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--minutes", type=float, default=30.0, help="duration of the run")
    parser.add_argument("--loops", type=int, default=4, help="number of busy-loop processes")
    parser.add_argument("--groups", type=int, default=3, help="number of replica groups")
    parser.add_argument("--folder", type=Path, help="keep the corpus and run here (default: a temporary directory)")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="outlast-calm-") as temporary:
        directory = (args.folder or Path(temporary)).absolute()
        directory.mkdir(parents=True, exist_ok=True)
        run_dir = directory / "run"
        settings = tiny_settings(directory, 10**6, 12, 0.0) | {
            "run_dir": run_dir,
            "groups": args.groups,
            "job.trainer": "bench.faults.false_alarms:SlowEvalTrainer",
            "metrics.evaluate_every": INTERVAL,
            "validation.enable": "true",
            "validation.interval": INTERVAL,
            "validation.samples": 6,
        }
        command = [sys.executable, "-m", "outlast.cli", "launch", *(f"--{k}={v}" for k, v in settings.items())]
        loops = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(args.loops)]
        try:
            with (directory / "run.out").open("w") as out:
                process = subprocess.Popen(command, stdout=out, stderr=out)
                time.sleep(60 * args.minutes)
                process.send_signal(signal.SIGTERM)
                process.wait(120)
        finally:
            for loop in loops:
                loop.kill()
        events = read_events(run_dir)
    commits = [e["seconds"] for e in events if e["kind"] == "commit" and e["group"] == 0]
    result = {
        "bench": "false_alarms",
        "retries": sum(e["kind"] == "retry" for e in events),
        "deaths": sum(e["kind"] == "died" and e["code"] != 143 for e in events),
        "steps": len(commits),
        "median_step": round(statistics.median(commits), 3),
        "longest_step": round(max(commits), 3),
        "minutes": args.minutes,
        "loops": args.loops,
        "cores": os.cpu_count(),
    }
    print(json.dumps(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
