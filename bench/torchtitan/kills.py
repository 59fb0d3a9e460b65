"""Apply the same kill schedule to outlast and to torchtitan with torchft, on CPU.

    bench/torchtitan/setup    # once: installs torchtitan and torchft
    python -m bench kills [--rounds 5] [--kills 8] [--every 15] [--jobs outlast torchft]     # about an hour

Each job trains the same model on the same number of groups: first undisturbed, and then with a SIGKILL of a random
group every --every seconds. The group's launcher restarts it immediately. If the last victim hasn't committed a step
since, it is killed again instead, so that some group always has the weights. The jobs are:

    outlast         torchtitan on outlast, with outlast's lighthouse and its heartbeat timeout of 0.5 s
    torchft         torchtitan on torchft, with torchft's lighthouse and its heartbeat timeout of 5 s
    torchft-500ms   the same, with the heartbeat timeout lowered to outlast's
    built-in        the built-in trainer under `outlast launch`

The first three have the same config and one torchrun per group, where a restart repeats all imports. `outlast launch`
forks a replacement instead, so the last job isn't comparable with them. outlast uses float accumulation with one
share per group, which is what `--data-parallel` selects.

A round runs every job once, in new processes and with the same seed. Each round starts with another job, and has
another seed. Prints each run's values to stderr, and then one JSON line with these values for each job:

    goodput       rate / calm
    rate          committed sequences per second with kills
    calm          committed sequences per second without kills
    longest_gap   longest time between commits with kills, in seconds
    kills         number of kills; fewer than --kills if a victim had no process
    agree         number of rounds in which the groups' weights match at the end, according to the job's own logs

All but `agree` have the `median`, `min` and `max` of the rounds.
"""

import argparse
import json
import random
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import psutil

from bench.common.processes import (
    OUTLAST_HEARTBEAT_TIMEOUT_MS,
    TORCHFT_HEARTBEAT_TIMEOUT_MS,
    results_directory,
    start_lighthouse,
    start_process,
)
from bench.common.workloads import Workload, make_corpus, settings
from bench.torchtitan.installation import Peer, read_step_log, require_peer
from outlast.audit import audit
from outlast.core.events import read_events

POLL_INTERVAL_S = 0.2
START_TIMEOUT_S = 180.0
WORKLOAD = Workload(mode="ft", accumulation="float", dim=128, layers=4, steps=100_000)
WARM_UP_STEPS = 5
TORCHTITAN_JOBS = {
    "outlast": ("outlast", OUTLAST_HEARTBEAT_TIMEOUT_MS),
    "torchft": ("torchft", TORCHFT_HEARTBEAT_TIMEOUT_MS),
    "torchft-500ms": ("torchft", OUTLAST_HEARTBEAT_TIMEOUT_MS),
}
"""The system of each job that runs torchtitan, and its lighthouse's heartbeat timeout."""
JOBS = (*TORCHTITAN_JOBS, "built-in")


class Job(Protocol):
    """A running training job."""

    def trainer(self, group: int) -> psutil.Process | None:
        """Return the process of the group's trainer, if there is one."""
        ...

    def has_committed(self, group: int, since: float = 0.0) -> bool:
        """Return whether the group has completed a step after a Unix time."""
        ...

    def commits(self) -> list[tuple[float, int]]:
        """Return each commit's Unix time, and the number of sequences committed up to it."""
        ...

    def agree(self) -> bool:
        """Return whether the groups have the same weights."""
        ...


def torchrun_worker(torchrun_pid: int) -> psutil.Process | None:
    """Return the only worker of a torchrun, even if the worker hasn't finished its imports."""
    return next(iter(psutil.Process(torchrun_pid).children()), None)


class OutlastJob:
    """A job that outlast runs in `run_dir`, with `batch` sequences per step, and with or without torchrun."""

    def __init__(self, run_dir: Path, batch: int, torchrun_pids: Sequence[int] = ()) -> None:
        self.run_dir, self.batch, self.torchrun_pids = run_dir, batch, torchrun_pids

    def trainer(self, group: int) -> psutil.Process | None:
        if self.torchrun_pids:
            return torchrun_worker(self.torchrun_pids[group])
        events = [e for e in read_events(self.run_dir) if e.get("group") == group and e["kind"] in ("start", "died")]
        return psutil.Process(events[-1]["pid"]) if events[-1]["kind"] == "start" else None

    def has_committed(self, group: int, since: float = 0.0) -> bool:
        commits = (e for e in read_events(self.run_dir) if e["kind"] == "commit")
        return any(e.get("group") == group and e["t"] > since for e in commits)

    def commits(self) -> list[tuple[float, int]]:
        first: dict[int, tuple[float, int]] = {}
        for e in read_events(self.run_dir):
            if e["kind"] == "commit":
                first.setdefault(e["step"], (e["t"], e["step"] * self.batch))
        return sorted(first.values())

    def agree(self) -> bool:
        return not audit(read_events(self.run_dir)).broken


def start_built_in(work: Workload, directory: Path, stack: ExitStack) -> OutlastJob:
    """Start the built-in trainer with `outlast launch`."""
    make_corpus(directory, work.vocab)
    job = OutlastJob(directory / "run", work.batch * work.groups)
    command = [sys.executable, "-m", "outlast.cli", "launch", f"--groups={work.groups}", f"--run-dir={job.run_dir}"]
    command += settings(work, directory / "corpus")
    command += ["--metrics.digest_every=1", "--fault_tolerance.min_replica_size=1"]
    start_process(command, directory / "launch.log", {}, stack)
    return job


def start_torchtitan(name: str, work: Workload, directory: Path, stack: ExitStack, peer: Peer) -> Job:
    """Start a job's lighthouse, and one torchrun per group that restarts torchtitan's trainer."""
    system, heartbeat_timeout_ms = TORCHTITAN_JOBS[name]
    port = start_lighthouse(system, heartbeat_timeout_ms, directory, stack)
    run_dir = directory / "run"
    torchrun_pids: list[int] = []
    for group in range(work.groups):
        command = peer.train_command(run_dir, group, max_restarts=1000, on_outlast=system == "outlast")
        if system == "outlast":
            command.append(f"--outlast.training.accumulation={work.accumulation}")
        torchrun_pids.append(start_process(command, directory / f"g{group}.log", peer.env(work, port), stack))
    if system == "outlast":
        return OutlastJob(run_dir, work.batch * work.groups, torchrun_pids)
    return TorchftJob(run_dir, work.batch, torchrun_pids)


class TorchftJob:
    """A job that torchtitan runs on torchft in `run_dir`, with `batch` sequences per group and step."""

    def __init__(self, run_dir: Path, batch: int, torchrun_pids: Sequence[int]) -> None:
        self.run_dir, self.batch, self.torchrun_pids = run_dir, batch, torchrun_pids

    def trainer(self, group: int) -> psutil.Process | None:
        return torchrun_worker(self.torchrun_pids[group])

    def has_committed(self, group: int, since: float = 0.0) -> bool:
        return any(record.get("step") and record["t"] > since for record in read_step_log(self.run_dir, group))

    def commits(self) -> list[tuple[float, int]]:
        out = [(0.0, 0)]
        for record in read_step_log(self.run_dir):
            if (done := record.get("batches_committed", 0) * self.batch) > out[-1][1]:
                out.append((record["t"], done))
        return out[1:]

    def agree(self) -> bool:
        """Compare the weight checksums at the last step that more than one process logged."""
        checksums: dict[int, dict[int, float]] = {}
        for record in read_step_log(self.run_dir):
            if "step" in record:
                checksums.setdefault(record["step"], {})[record["pid"]] = round(record["checksum"], 3)
        last = max((step for step, by_pid in checksums.items() if len(by_pid) > 1), default=max(checksums))
        return len(set(checksums[last].values())) == 1


def warm_up(job: Job, num_groups: int) -> None:
    """Wait until all groups train, and then for a few more steps.

    Raises:
        TimeoutError: That takes too long.
    """
    deadline = time.monotonic() + START_TIMEOUT_S

    def pause() -> None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the groups haven't trained {WARM_UP_STEPS} steps after {START_TIMEOUT_S:g} s")
        time.sleep(POLL_INTERVAL_S)

    while not all(job.has_committed(group) for group in range(num_groups)):
        pause()
    num_commits = len(job.commits())
    while len(job.commits()) < num_commits + WARM_UP_STEPS:
        pause()


def commit_rate(commits: Sequence[tuple[float, int]], start: float, end: float) -> float:
    """Return the sequences per second that were committed between two times."""
    before, after = (max((done for t, done in commits if t <= limit), default=0) for limit in (start, end))
    return (after - before) / (end - start)


def measure(job: Job, args: argparse.Namespace, seed: int) -> dict[str, float]:
    """Measure the job's rate without kills, and then with them.

    Raises:
        TimeoutError: The job doesn't train without kills.
    """
    warm_up(job, args.groups)
    started_at = time.time()
    time.sleep(args.calm)
    rng, first_kill_at, kills = random.Random(seed), time.time(), 0
    group, killed_at = 0, 0.0
    for number in range(args.kills):
        drawn = rng.randrange(args.groups)
        if job.has_committed(group, since=killed_at):
            group = drawn
        with suppress(psutil.NoSuchProcess):
            if victim := job.trainer(group):
                victim.kill()
                kills += 1
        killed_at = time.time()
        time.sleep(max(0.0, first_kill_at + (number + 1) * args.every - time.time()))
    end = time.time()
    commits = job.commits()
    calm, rate = commit_rate(commits, started_at, first_kill_at), commit_rate(commits, first_kill_at, end)
    if not calm:
        raise TimeoutError(f"no step was committed in the {args.calm:g} s before the first kill")
    times = [first_kill_at, *(t for t, _ in commits if first_kill_at < t < end), end]
    return {
        "goodput": round(rate / calm, 3),
        "rate": round(rate, 2),
        "calm": round(calm, 2),
        "longest_gap": round(max(after - before for before, after in pairwise(times)), 2),
        "kills": kills,
        "agree": job.agree(),
    }


def summarize(rounds: Sequence[dict[str, float]]) -> dict[str, Any]:
    """Return the median and the spread of each of a job's values, and the number of rounds in which it agreed."""
    summary: dict[str, Any] = {}
    for key in ("goodput", "rate", "calm", "longest_gap", "kills"):
        values = [result[key] for result in rounds]
        summary[key] = {"median": round(statistics.median(values), 3), "min": min(values), "max": max(values)}
    return summary | {"agree": sum(result["agree"] for result in rounds)}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=JOBS)
    parser.add_argument("--rounds", type=int, default=5, help="number of runs of each job")
    parser.add_argument("--groups", type=int, default=2, help="number of replica groups")
    parser.add_argument("--kills", type=int, default=8, help="number of kills in a run")
    parser.add_argument("--every", type=float, default=15.0, help="seconds between kills")
    parser.add_argument("--calm", type=float, default=20.0, help="seconds before the first kill")
    parser.add_argument("--seed", type=int, default=0, help="random seed for choosing the victims")
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    args = parser.parse_args()
    if min(args.rounds, args.groups, args.kills, args.every, args.calm) <= 0:
        parser.error("a count or time is 0 or negative: expected positive values")
    work = replace(WORKLOAD, groups=args.groups)
    results: dict[str, list[dict[str, float]]] = {name: [] for name in args.jobs}
    names = list(results)
    peer = require_peer(parser) if TORCHTITAN_JOBS.keys() & names else None
    with results_directory(args.folder, "kills") as parent:
        for number in range(args.rounds):
            first = number % len(names)
            for name in names[first:] + names[:first]:
                directory = parent / f"{name}.{number}"
                directory.mkdir()
                try:
                    with ExitStack() as stack:
                        if peer and name in TORCHTITAN_JOBS:
                            job = start_torchtitan(name, work, directory, stack, peer)
                        else:
                            job = start_built_in(work, directory, stack)
                        result = measure(job, args, args.seed + number)
                except TimeoutError as e:
                    sys.exit(f"kills: {name}: {e}; pass --folder to keep the logs")
                results[name].append(result)
                print(f"round {number + 1}, {name}: {json.dumps(result)}", file=sys.stderr)
    summaries = {name: summarize(rounds) for name, rounds in results.items()}
    print(
        json.dumps({"bench": "kills", **summaries, "rounds": args.rounds, "groups": args.groups, "every": args.every})
    )


if __name__ == "__main__":
    main()
