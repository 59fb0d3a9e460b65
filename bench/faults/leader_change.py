"""Measure how long a pool of two hosts stands still when it loses its leader.

    python -m bench leader_change [--outputs-mb 100] [--repeats 3]

The hosts have separate working directories, and a directory as their store, so a transfer takes almost no time. The
leader saves its outputs early on. Once the store has them, its host gets a preemption's SIGTERM, or is killed. That is
done with small values in the main process, and with a copy of the weights there. Prints one JSON line with the medians
of these values for each case:

    pause_s           the longest time between two steps that the run hadn't made before, minus that of a usual step
    repeated_steps    the number of steps that were trained twice
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import accumulate, pairwise
from pathlib import Path

import psutil

from bench.common.processes import results_directory, start_process

NUM_FILES = 10
FAULT_STEP = 35
TIMEOUT_S = 300.0
SCRIPT = """
import copy, os, sys, time, torch, outlast

file_bytes, keeps_weights = int(sys.argv[1]), sys.argv[2] == "large"
torch.manual_seed(0)
model = torch.nn.Linear(300, 300)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
best = None
with outlast.run("run", model, optimizer, steps=100_000, checkpoint_every=10) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.2)
            model(torch.randn(4, 300)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if run.is_leader:
            if step % 10 == 0:
                best = copy.deepcopy(model.state_dict()) if keeps_weights else step.loss
            if step == 5:
                os.makedirs("samples", exist_ok=True)
                for number in range(int(sys.argv[3])):
                    torch.save(torch.rand(file_bytes // 4), f"samples/{number}.pt")
            with open("../steps/.log", "a") as file:
                print(int(step), time.time(), os.path.basename(os.getcwd()), file=file)
"""


def wait_until(condition: Callable[[], object]) -> None:
    """Poll a condition, and raise `TimeoutError` if it doesn't come true."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the run has made no progress for {TIMEOUT_S:g} s")
        time.sleep(0.02)


def measure(directory: Path, outputs_mb: int, values: str, has_notice: bool) -> dict[str, float]:
    """Run a pool until the second leader has made some new steps, and return its figures."""
    command = [sys.executable, "-m", "outlast.cli", "launch", "train.py", "--page=off", "--data-parallel=1"]
    command += [f"--checkpoint.store={directory}/store", "--with-others", "--fault_tolerance.interface=lo"]
    command += ["--", str(outputs_mb * 10**6 // NUM_FILES), values, str(NUM_FILES)]
    log = directory / "steps" / ".log"
    log.parent.mkdir(parents=True)
    log.touch()

    def read_steps() -> list[list[str]]:
        return [line.split() for line in log.read_text().splitlines()]

    def newest_step() -> int:
        return max((int(step) for step, *_ in read_steps()), default=0)

    with ExitStack() as stack:
        pids = dict[str, int]()
        for host in ("a", "b"):
            (directory / host).mkdir()
            (directory / host / "train.py").write_text(SCRIPT)
            pids[host] = start_process(command, directory / host / "log", {"OUTLAST_TOKEN": "0" * 16}, stack)
        wait_until(lambda: len([*directory.glob("store/outputs/samples/*.pt")]) == NUM_FILES)
        fault_step = max(FAULT_STEP, newest_step() // 10 * 10 + 15)
        wait_until(lambda: newest_step() >= fault_step)
        time.sleep(0.1)  # so that the fault comes in the middle of a step
        launcher = psutil.Process(pids[read_steps()[-1][2]])
        for process in [launcher] if has_notice else [launcher, *launcher.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.terminate() if has_notice else process.kill()
        wait_until(lambda: newest_step() >= fault_step + 10)
        rows = read_steps()

    steps = [int(step) for step, *_ in rows]
    highest = accumulate(steps, max, initial=0)
    times = [float(row[1]) for row, step, before in zip(rows, steps, highest, strict=False) if step > before]
    gaps = [later - earlier for earlier, later in pairwise(times[fault_step - 10 :])]
    return {"pause_s": max(gaps) - statistics.median(gaps), "repeated_steps": len(steps) - len(set(steps))}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--outputs-mb", type=int, default=100, help="the size of the leader's outputs")
    parser.add_argument("--repeats", type=int, default=3, help="the number of runs of each case")
    parser.add_argument("--folder", type=Path, help="keep the runs in a directory below this one")
    args = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    figures = dict[str, dict[str, float]]()
    with results_directory(args.folder, "leader-change") as directory:
        for values in ("small", "large"):
            for fault in ("notice", "kill"):
                case = f"{values}_{fault}"
                directories = [directory / f"{case}_{number}" for number in range(args.repeats)]
                runs = [measure(each, args.outputs_mb, values, fault == "notice") for each in directories]
                figures[case] = {name: round(statistics.median(run[name] for run in runs), 1) for name in runs[0]}
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
