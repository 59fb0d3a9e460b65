"""Measure the fixed cost of a step for different numbers of groups, beside DistributedDataParallel.

    python -m bench overhead [--groups 3 30] [--steps 50] [--microbatch-ms 200]

Each group is one process on loopback, and computes one microbatch per step, which sleeps. The model is tiny, so what
remains is the protocol: the quorum, the step counters, the messages of the all-reduce, hashing and the event log.
DDP runs over Gloo with as many processes. Prints one JSON line per number of groups, with these for `ddp`,
`data_parallel` (`outlast launch --data-parallel`) and `exact` (`--groups`, exact accumulation):

    overhead_ms   median step time minus the sleep. With more groups than cores, it is mostly waiting for a core
    cpu_ms        CPU time per group and step, including the group's watchdog process and the tiny model's own work.
                  This is the figure that carries over to groups on separate hosts
    cpu_ratio     the same, relative to DDP

The lighthouse's CPU time is not included; `bench/scaling/quorum_latency.py` measures it.
"""

import argparse
import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import Tensor, nn

import outlast
from outlast.launch.replicas.forkserver import preload_modules
from outlast.trainer.commands.launch import PRELOAD

WARM_UP_STEPS = 5
WIDTH, LAYERS = 32, 4


@dataclass(frozen=True)
class Setting:
    """One measurement. Each process writes its results into `directory`."""

    groups: int
    steps: int
    microbatch_s: float
    directory: str
    variant: str

    @property
    def timeout_s(self) -> float:
        """A generous limit for the duration of the measurement."""
        return 120 + (WARM_UP_STEPS + self.steps) * (2 * self.microbatch_s + 0.2 * self.groups)


class Worker:
    """The model and optimizer of one process, which records its times after the warm-up."""

    def __init__(self, setting: Setting) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self.setting = setting
        self.model: nn.Module = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        self._times: list[float] = []
        self._children: list[psutil.Process] = []
        self._start_cpu_s = 0.0

    def loss(self) -> Tensor:
        """Sleep for the duration of a microbatch, and return a loss."""
        time.sleep(self.setting.microbatch_s)
        return self.model(torch.randn(WIDTH)).square().mean()

    def update(self) -> None:
        """Apply the gradient, and write the results after the last step."""
        self.optimizer.step()
        self.optimizer.zero_grad()
        self._times.append(time.monotonic())
        if len(self._times) == 1:
            self._children = psutil.Process().children(recursive=True)
        elif len(self._times) == WARM_UP_STEPS:
            self._start_cpu_s = self._cpu_s()
        elif len(self._times) == WARM_UP_STEPS + self.setting.steps:
            steps_s = [after - before for before, after in pairwise(self._times[WARM_UP_STEPS - 1 :])]
            result = {"steps_s": steps_s, "cpu_s": self._cpu_s() - self._start_cpu_s}
            Path(self.setting.directory, f"{os.getpid()}.json").write_text(json.dumps(result))

    def _cpu_s(self) -> float:
        return time.process_time() + sum(sum(child.cpu_times()[:2]) for child in self._children)


def train_outlast(setting: Setting) -> None:
    """Train as one replica group."""
    worker = Worker(setting)
    microbatches = setting.groups if setting.variant == "exact" else 1  # --data-parallel multiplies it
    sizes: dict[str, Any] = {"steps": WARM_UP_STEPS + setting.steps, "microbatches": microbatches}
    run_dir = f"{setting.directory}/run"
    measurements = ["worker._times", "worker._children", "worker._start_cpu_s"]
    with outlast.run(run_dir, worker.model, worker.optimizer, untracked=measurements, **sizes) as run:
        for step in run:
            for microbatch in step:
                microbatch.backward(worker.loss())
            worker.update()


def train_ddp(setting: Setting, rank: int) -> None:
    """Train as one rank of DistributedDataParallel."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    worker = Worker(setting)
    store = f"file://{setting.directory}/store"
    torch.distributed.init_process_group("gloo", store, rank=rank, world_size=setting.groups)
    worker.model = nn.parallel.DistributedDataParallel(worker.model)
    for _ in range(WARM_UP_STEPS + setting.steps):
        worker.loss().backward()
        worker.update()
    torch.distributed.barrier()


def launch_outlast(setting: Setting) -> None:
    """Run all groups with `outlast launch`, which forks them from one process."""
    flags = {
        "groups" if setting.variant == "exact" else "data-parallel": setting.groups,
        "training.accumulation": "exact" if setting.variant == "exact" else "float",
        "run-dir": f"{setting.directory}/run",
        "checkpoint.enable": "false",
        "fault_tolerance.min_replica_size": setting.groups,
        "fault_tolerance.detection": "wan",  # groups that wait for a core mustn't be dropped
    }
    command = [sys.executable, "-m", "outlast.cli", "launch", __file__, *(f"--{k}={v}" for k, v in flags.items())]
    command += ["--", f"--worker={json.dumps(asdict(setting))}"]
    subprocess.run(command, stdout=sys.stderr, check=True, timeout=setting.timeout_s)


def launch_ddp(setting: Setting) -> None:
    """Run all ranks, forked from this process, which has imported torch but not used it."""
    preload_modules(PRELOAD)
    context, deadline = multiprocessing.get_context("fork"), time.monotonic() + setting.timeout_s
    ranks = [context.Process(target=train_ddp, args=(setting, rank), daemon=True) for rank in range(setting.groups)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join(max(0.0, deadline - time.monotonic()))
        if rank.exitcode != 0:
            sys.exit("overhead: a DDP rank failed or didn't finish in time; see its output above")


def summarize(setting: Setting) -> dict[str, float]:
    """Return the overhead and the CPU time per group and step, from the results that the processes wrote."""
    results = [json.loads(path.read_text()) for path in Path(setting.directory).glob("*.json")]
    if len(results) != setting.groups:
        sys.exit(
            f"overhead: {len(results)} processes took part in all steps, expected {setting.groups}: "
            "run it again on an idle host"
        )
    step_s = statistics.median(seconds for result in results for seconds in result["steps_s"])
    cpu_s = statistics.fmean(result["cpu_s"] for result in results) / setting.steps
    return {"overhead_ms": round(1e3 * (step_s - setting.microbatch_s), 1), "cpu_ms": round(1e3 * cpu_s, 1)}


def main() -> None:
    """Run the benchmark, or act as one of its replica groups."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", nargs="+", type=int, default=[3, 30], help="numbers of groups to measure")
    parser.add_argument("--steps", type=int, default=50, help=f"measured steps, after {WARM_UP_STEPS} to warm up")
    parser.add_argument("--microbatch-ms", type=float, default=200.0, help="how long each microbatch sleeps")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        train_outlast(Setting(**args.worker))
        return
    if min(*args.groups, args.steps, args.microbatch_ms) <= 0:
        parser.error("a count or time is 0 or negative: expected positive values")
    for groups in args.groups:
        result: dict[str, Any] = {"groups": groups}
        for name, launch in {"ddp": launch_ddp, "data_parallel": launch_outlast, "exact": launch_outlast}.items():
            with tempfile.TemporaryDirectory(prefix="outlast-overhead-") as directory:
                setting = Setting(groups, args.steps, args.microbatch_ms / 1e3, directory, name)
                launch(setting)
                result[name] = summarize(setting)
                result[name]["cpu_ratio"] = round(result[name]["cpu_ms"] / result["ddp"]["cpu_ms"], 2)
        print(json.dumps(result | {"steps": args.steps, "microbatch_ms": args.microbatch_ms}), flush=True)


if __name__ == "__main__":
    main()
