"""Apply the same kill schedule to outlast and to torchtitan with torchft, on CPU.

    bench/peer/setup                                          # once: installs torchtitan and torchft
    python bench/kills.py [--kills 8] [--every 15]

Each job trains the same model on the same number of groups: first undisturbed, and then with a SIGKILL of a random
group every --every seconds. The group's launcher restarts it immediately. torchtitan runs twice, on outlast and on
torchft, with the same config, torchft's lighthouse and one torchrun per group, where a restart repeats all imports.
The built-in trainer runs under `outlast launch`, which forks a replacement, so it isn't comparable with those.
Prints one JSON line with these values for each job:

    goodput       committed sequences per second with kills, relative to `calm`
    calm          committed sequences per second without kills
    longest_gap   longest time between commits with kills, in seconds
    agree         whether the groups' weights match at the end, according to the job's own logs
"""

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

from step import Workload, make_corpus, settings
from torchtitan_peer import Peer, add_peer_arguments, free_port, read_step_log, require_peer

from outlast.audit import audit
from outlast.events import read_events

POLL_INTERVAL_S = 0.2
START_TIMEOUT_S = 180.0
WORKLOAD = Workload(mode="ft", accumulation="exact", dim=128, layers=4, steps=100_000)


class Job(Protocol):
    """A running training job."""

    def pid(self, group: int) -> int:
        """Return the process id of the group's trainer, or 0 if there is none."""
        ...

    def commits(self) -> list[tuple[float, int]]:
        """Return each commit's Unix time, and the number of sequences committed up to it."""
        ...

    def agree(self) -> bool:
        """Return whether the groups have the same weights."""
        ...


class OutlastJob:
    """A job that outlast runs in `run_dir`, with `batch` sequences per step."""

    def __init__(self, run_dir: Path, batch: int) -> None:
        self.run_dir, self.batch = run_dir, batch

    def pid(self, group: int) -> int:
        events = [e for e in read_events(self.run_dir) if e.get("group") == group and e["kind"] in ("start", "died")]
        return events[-1].get("pid", 0) if events else 0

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
    job = OutlastJob(directory / "built-in", work.batch * work.groups)
    command = [sys.executable, "-m", "outlast.cli", "launch", f"--groups={work.groups}", f"--run-dir={job.run_dir}"]
    command += settings(work, directory / "corpus")
    command += ["--metrics.digest_every=1", "--fault_tolerance.min_replica_size=1"]
    _start(command, directory / "built-in.log", {}, stack)
    return job


def start_torchtitan(work: Workload, directory: Path, stack: ExitStack, peer: Peer, on_outlast: bool) -> Job:
    """Start torchft's lighthouse, and one torchrun per group that restarts torchtitan's trainer."""
    run_dir, port = directory / ("outlast" if on_outlast else "torchft"), free_port()
    _start(peer.lighthouse_command(port), run_dir.with_suffix(".lighthouse.log"), {}, stack)
    for group in range(work.groups):
        command = peer.train_command(run_dir, group, max_restarts=1000, on_outlast=on_outlast)
        _start(command, run_dir.with_suffix(f".g{group}.log"), peer.env(work, port), stack)
    return OutlastJob(run_dir, work.batch * work.groups) if on_outlast else TorchftJob(run_dir, work.batch)


class TorchftJob:
    """A job that torchtitan runs on torchft in `run_dir`, with `batch` sequences per group and step."""

    def __init__(self, run_dir: Path, batch: int) -> None:
        self.run_dir, self.batch = run_dir, batch

    def pid(self, group: int) -> int:
        records = read_step_log(self.run_dir, group)
        return records[-1]["pid"] if records else 0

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


def _start(command: Sequence[str], log: Path, env: dict[str, str], stack: ExitStack) -> None:
    with log.open("wb") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out, cwd=log.parent, env=os.environ | env)

    def terminate() -> None:
        process.terminate()
        try:
            process.wait(30)
        except subprocess.TimeoutExpired:
            process.kill()

    stack.callback(terminate)


def measure(job: Job, args: argparse.Namespace) -> dict[str, Any]:
    """Measure the job's rate without kills, and then with them."""
    rng, deadline = random.Random(args.seed), time.monotonic() + START_TIMEOUT_S
    while len(job.commits()) < 5 or not all(job.pid(group) for group in range(args.groups)):
        if time.monotonic() > deadline:
            raise SystemExit(
                f"bench/kills.py: fewer than 5 steps after {START_TIMEOUT_S:g} s; pass --folder to keep the logs"
            )
        time.sleep(POLL_INTERVAL_S)
    started_at = time.time()
    time.sleep(args.calm)
    first_kill_at, kills = time.time(), 0
    for number in range(args.kills):
        victim = job.pid(rng.randrange(args.groups))
        try:
            os.kill(victim, signal.SIGKILL) if victim else None
            kills += bool(victim)
        except ProcessLookupError:
            pass  # not yet restarted after the previous kill
        time.sleep(max(0.0, first_kill_at + (number + 1) * args.every - time.time()))
    end = time.time()
    commits = job.commits()

    def rate(since: float, to: float) -> float:
        in_window = [done for t, done in commits if since <= t <= to]
        return (in_window[-1] - in_window[0]) / (to - since) if in_window else 0.0

    times = [first_kill_at, *(t for t, _ in commits if first_kill_at < t < end), end]
    calm = rate(started_at, first_kill_at)
    result = {"goodput": rate(first_kill_at, end) / calm, "calm": calm}
    result["longest_gap"] = max(b - a for a, b in pairwise(times))
    return {k: round(v, 2) for k, v in result.items()} | {"agree": job.agree(), "kills": kills}


def main() -> int:
    parser = argparse.ArgumentParser("bench/kills.py", description=(__doc__ or "").split("\n")[0])
    add_peer_arguments(parser)
    parser.add_argument("--groups", type=int, default=2, help="number of replica groups")
    parser.add_argument("--kills", type=int, default=8, help="number of kills")
    parser.add_argument("--every", type=float, default=15.0, help="seconds between kills")
    parser.add_argument("--calm", type=float, default=20.0, help="seconds before the first kill")
    parser.add_argument("--seed", type=int, default=0, help="random seed for choosing the victims")
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    args = parser.parse_args()
    work = replace(WORKLOAD, groups=args.groups)
    result: dict[str, Any] = {"bench": "kills"}
    peer = None if args.skip_peer else require_peer(parser)
    with tempfile.TemporaryDirectory(prefix="outlast-kills-") as temporary:
        directory = (args.folder or Path(temporary)).absolute()
        for old in (directory / "built-in", directory / "outlast", directory / "torchft"):
            shutil.rmtree(old, ignore_errors=True)
        directory.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            result["built-in trainer"] = measure(start_built_in(work, directory, stack), args)
        for name in ("outlast", "torchft"):
            if peer:
                with ExitStack() as stack:
                    job = start_torchtitan(work, directory, stack, peer, on_outlast=name == "outlast")
                    result[f"torchtitan on {name}"] = measure(job, args)
    print(json.dumps(result | {"groups": args.groups, "every": args.every}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
