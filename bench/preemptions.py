"""Replay a trace of preempted hosts on outlast and on torchft, and compare their throughput with the hosts' capacity.

    python bench/preemptions.py                                  # a drawn trace, in about 12 minutes
    python bench/preemptions.py TRACE.csv [--duration-s 1800]    # lines of `milliseconds,add or remove,node`

Without a file, the trace is drawn from --seed. Its statistics approximate those of the spot instances in Thorpe et al.,
"Bamboo" (NSDI 2023, github.com/uclasystem/bamboo). With a file, --seed chooses the pool among the file's nodes.

Both systems train the same tiny model with microbatches that sleep, outlast with `--data-parallel`. Each has its own
lighthouse, with the same heartbeat timeout. A removed host gets SIGKILL. An added host is forked from this process,
which has imported both systems, and counts as live from then on. Both write a checkpoint every ten steps, and resume
from it if they lose all hosts.

The trace is compressed to --duration-s. Steps, timeouts and recovery are not, so each change of the pool costs more
than it would in real time. The measurement starts at a commit after a warm-up, and ends at the first commit after the
trace. Writes a plot, and prints one JSON line with the settings, the `compression` and these values for each system:

    samples        committed samples, without those that a return to a checkpoint discarded
    capacity       samples that the live hosts could have computed, without any communication or waiting
    goodput        samples / capacity
    same_weights   whether the final weights are bitwise identical to those after as many steps on all hosts
    longest_gap_s  longest time between commits
    crashes        processes that exited by themselves, and were restarted
    steps, seconds
"""

import argparse
import gc
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from host_trace import HOUR_S, Change, Trace, TraceError, draw_trace, read_trace
from preemptions_training import Job, read_log, run_host
from processes import OUTLAST_HEARTBEAT_TIMEOUT_MS, TORCHFT_HEARTBEAT_TIMEOUT_MS, results_directory, start_lighthouse

from outlast.launch.forkserver import preload_modules
from outlast.launch.forkserver_client import PRELOAD
from outlast.utils.parent_death import die_with_parent

SYSTEMS = ("outlast", "torchft")
LAZY_IMPORTS = (
    "outlast.api.arguments",
    "outlast.api.batch_feed",
    "outlast.api.built_in_objects",
    "outlast.api.data_check",
    "outlast.api.diagnostics",
    "outlast.api.microbatch_runner",
    "outlast.api.training_run",
    "outlast.gradients.share_accumulator",
    "torch.utils.serialization",
    "typeguard",
    "tyro._backends._tyro_backend",
)
"""What a host would import while it counts as live. With `python -X importtime`, the hosts' logs show what is left."""
WARM_UP_STEPS = 3
POLL_INTERVAL_S = 0.1
STALL_TIMEOUT_S = 180.0
"""How long to wait for a commit, in addition to the time that one host needs for a whole step."""


@dataclass(frozen=True)
class Commit:
    """A committed step, with the number of samples up to it and a hash of the weights after it."""

    time_s: float
    step: int
    samples: int
    digest: str


def read_commits(job: Job) -> list[Commit]:
    """Return the commits that exceed all earlier ones in samples, so that repeated steps count only once."""
    commits: list[Commit] = []
    for record in read_log(job, "commit"):
        if not commits or record["samples"] > commits[-1].samples:
            commits.append(Commit(record["t"], record["step"], record["samples"], record["digest"]))
    return commits


class Launcher:
    """Runs one process for each host of a job, and restarts those that exit by themselves."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.processes: dict[int, BaseProcess] = {}
        self.removals: list[Change] = []
        self.num_crashes = 0

    def add(self, host: int) -> None:
        """Fork the process of a host."""
        parent = os.getpid()

        def run() -> None:
            die_with_parent(parent)
            run_host(self.job, host)

        self.processes[host] = multiprocessing.get_context("fork").Process(target=run)
        self.processes[host].start()

    def remove(self, host: int) -> None:
        """Kill the process of a host."""
        process = self.processes.pop(host)
        process.kill()
        self.removals.append(Change(time.monotonic(), host, is_added=False))
        process.join()

    def close(self) -> None:
        """Kill all processes."""
        for host in list(self.processes):
            self.remove(host)

    def sleep_until(self, deadline: float) -> None:
        """Wait until a time of the monotonic clock, and meanwhile restart the processes that exit."""
        while (remaining_s := deadline - time.monotonic()) > 0:
            time.sleep(min(remaining_s, POLL_INTERVAL_S))
            for host, process in self.processes.items():
                if not process.is_alive():
                    self.num_crashes += 1
                    self.add(host)

    def wait_for_commit(self, condition: Callable[[Commit], bool]) -> Commit:
        """Wait for the first commit that meets a condition, and return it.

        Raises:
            TimeoutError: The job has stopped committing.
        """
        timeout_s = STALL_TIMEOUT_S + self.job.num_hosts * self.job.microbatches * self.job.microbatch_s
        started_at = time.monotonic()
        while True:
            commits = read_commits(self.job)
            if found := next(filter(condition, commits), None):
                return found
            last_progress_at = max(started_at, commits[-1].time_s) if commits else started_at
            if time.monotonic() > last_progress_at + timeout_s:
                raise TimeoutError(f"{self.job.system} has committed no step for {timeout_s:.0f} s")
            self.sleep_until(time.monotonic() + POLL_INTERVAL_S)

    def observed_trace(self, start_s: float, end_s: float) -> Trace:
        """Return when the hosts really were live between two times. A crashed host stays live."""
        starts = [Change(record["t"], record["host"], is_added=True) for record in read_log(self.job, "live")]
        is_live = dict.fromkeys(range(self.job.num_hosts), False)
        changes: list[Change] = []
        for change in sorted(starts + self.removals, key=lambda change: change.time_s):
            if change.is_added != is_live[change.host] and change.time_s <= end_s:
                is_live[change.host] = change.is_added
                changes.append(replace(change, time_s=max(0.0, change.time_s - start_s)))
        return Trace(changes, end_s - start_s)


@contextmanager
def launch(job: Job, hosts: list[int]) -> Iterator[Launcher]:
    """Context manager that runs a job's lighthouse and its initial hosts."""
    directory = Path(job.directory)
    directory.mkdir()
    (directory / "log.jsonl").touch()
    with ExitStack() as stack:
        port = start_lighthouse(job.system, job.heartbeat_timeout_ms, directory, stack)
        launcher = Launcher(replace(job, lighthouse_port=port, num_initial_hosts=len(hosts)))
        stack.callback(launcher.close)
        for host in hosts:
            launcher.add(host)
        yield launcher


@dataclass(frozen=True)
class Measurement:
    """A replayed trace. Times and samples count from the first of the commits, which ends the warm-up."""

    commits: list[Commit]
    trace: Trace
    num_crashes: int


def replay(job: Job, trace: Trace) -> Measurement:
    """Train while hosts are added and removed as in the trace."""
    additions = takewhile(lambda change: change.time_s == 0 and change.is_added, trace.changes)
    initial_hosts = [change.host for change in additions]

    def is_warmed_up(commit: Commit) -> bool:
        training_hosts = {record["host"] for record in read_log(job, "commit") if record["t"] < commit.time_s}
        return commit.step >= WARM_UP_STEPS and training_hosts == set(initial_hosts)

    with launch(job, initial_hosts) as launcher:
        first = launcher.wait_for_commit(is_warmed_up)
        for change in trace.changes[len(initial_hosts) :]:
            launcher.sleep_until(first.time_s + change.time_s)
            if change.is_added:
                launcher.add(change.host)
            else:
                launcher.remove(change.host)
        end_s = first.time_s + trace.duration_s
        launcher.sleep_until(end_s)
        if not launcher.processes:  # the measurement ends with a commit, which needs a host
            launcher.add(0)
        last = launcher.wait_for_commit(lambda commit: commit.time_s >= end_s)
    commits = [
        replace(commit, time_s=commit.time_s - first.time_s, samples=commit.samples - first.samples)
        for commit in read_commits(job)
        if first.samples <= commit.samples <= last.samples
    ]
    return Measurement(commits, launcher.observed_trace(first.time_s, last.time_s), launcher.num_crashes)


def undisturbed_digest(job: Job, step: int) -> str:
    """Return the hash of the weights after a step of a run that keeps all its hosts, and doesn't sleep."""
    job = replace(
        job,
        directory=f"{job.directory}-undisturbed",
        microbatch_s=0.0,
        heartbeat_timeout_ms=TORCHFT_HEARTBEAT_TIMEOUT_MS,  # without sleeps, the processes overload this machine
    )
    with launch(job, list(range(job.num_hosts))) as launcher:
        return launcher.wait_for_commit(lambda commit: commit.step == step).digest


def summarize(job: Job, measured: Measurement) -> dict[str, Any]:
    """Train the undisturbed run, and return the values to print for a system."""
    first, last = measured.commits[0], measured.commits[-1]
    capacity = measured.trace.host_seconds(last.time_s) / job.microbatch_s
    return {
        "samples": last.samples,
        "capacity": round(capacity),
        "goodput": round(last.samples / capacity, 3),
        "same_weights": last.digest == undisturbed_digest(job, last.step),
        "longest_gap_s": round(max(after.time_s - before.time_s for before, after in pairwise(measured.commits)), 2),
        "crashes": measured.num_crashes,
        "steps": last.step - first.step,
        "seconds": round(last.time_s, 1),
    }


def plot(path: Path, trace: Trace, measurements: dict[str, Measurement], microbatch_s: float, title: str) -> None:
    """Plot the live hosts, their capacity and each system's committed samples over time."""
    from matplotlib.figure import Figure  # not earlier, so that the hosts don't inherit it
    from matplotlib.ticker import MaxNLocator

    figure = Figure(figsize=(8, 5), layout="constrained")
    hosts_axes, samples_axes = figure.subplots(2, sharex=True, height_ratios=(1, 3))
    times, counts = map(list, zip(*trace.live_hosts(), strict=True))
    times.append(max(measured.trace.duration_s for measured in measurements.values()))
    counts.append(counts[-1])
    hosts_axes.fill_between(times, counts, step="post", color="lightgray")
    hosts_axes.set(title=title, ylabel="live hosts", ylim=(0, None))
    hosts_axes.yaxis.set_major_locator(MaxNLocator(4, integer=True))
    capacity = [trace.host_seconds(time_s) / microbatch_s for time_s in times]
    samples_axes.plot(times, capacity, color="gray", linestyle="--", label="capacity of the live hosts")
    for system, measured in measurements.items():
        commit_times = [commit.time_s for commit in measured.commits]
        samples_axes.step(commit_times, [commit.samples for commit in measured.commits], where="post", label=system)
    samples_axes.set(xlabel="seconds", ylabel="committed samples", xlim=(0, times[-1]), ylim=(0, None))
    samples_axes.legend()
    figure.savefig(path, dpi=150)


def parse_arguments() -> argparse.Namespace:
    """Return the command line's options, or exit if one is invalid."""
    parser = argparse.ArgumentParser(
        "bench/preemptions.py", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("trace", nargs="?", type=Path, help="a trace file (default: draw a trace)")
    parser.add_argument("--seed", type=int, default=0, help="random seed for the trace, or for the choice of its nodes")
    parser.add_argument("--hours", type=float, default=float("inf"), help="replay only the trace's first hours")
    parser.add_argument("--duration-s", type=float, default=300.0, help="how long the trace lasts after compression")
    parser.add_argument("--hosts", type=int, default=8, help="number of hosts in the full pool")
    parser.add_argument("--microbatches", type=int, default=4, help="per host and step, in the full pool")
    parser.add_argument("--microbatch-s", type=float, default=0.5, help="how long each microbatch sleeps")
    parser.add_argument(
        "--heartbeat-timeout-ms", type=int, default=OUTLAST_HEARTBEAT_TIMEOUT_MS, help="of both systems"
    )
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--plot", type=Path, default=Path("runs/preemptions.png"), help="default: %(default)s")
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    args = parser.parse_args()
    for name in ("hours", "duration_s", "hosts", "microbatches", "microbatch_s", "heartbeat_timeout_ms"):
        if not getattr(args, name) > 0:
            parser.error(f"--{name.replace('_', '-')} is {getattr(args, name)}: expected a positive number")
    if args.plot.suffix not in (".png", ".svg", ".pdf"):
        parser.error(f"--plot is {args.plot}: expected a name that ends in .png, .svg or .pdf")
    return args


def main() -> None:
    """Run the benchmark."""
    args = parse_arguments()
    try:
        trace = read_trace(args.trace, args.hosts, args.seed) if args.trace else draw_trace(args.hosts, args.seed)
    except TraceError as e:
        sys.exit(f"bench/preemptions.py: {e}")
    trace = trace.truncated(args.hours * HOUR_S)
    hours, compression = trace.duration_s / HOUR_S, trace.duration_s / args.duration_s
    trace = trace.compressed(compression)
    result: dict[str, Any] = {
        "bench": "preemptions",
        "trace": args.trace.name if args.trace else "drawn",
        "seed": args.seed,
        "hours": round(hours, 2),
        "compression": round(compression, 1),
        "preemptions": trace.num_removals,
        "mean_hosts": round(trace.host_seconds(trace.duration_s) / trace.duration_s, 2),
        "hosts": args.hosts,
        "microbatches": args.microbatches,
        "microbatch_s": args.microbatch_s,
        "heartbeat_timeout_ms": args.heartbeat_timeout_ms,
    }
    args.plot.parent.mkdir(parents=True, exist_ok=True)
    preload_modules([*PRELOAD, *LAZY_IMPORTS])
    gc.freeze()  # keeps the hosts' garbage collectors from copying the pages that they share with this process
    measurements: dict[str, Measurement] = {}
    with results_directory(args.folder, "preemptions") as directory:
        for system in dict.fromkeys(args.systems):
            job = Job(
                system=system,
                directory=str(directory / system),
                num_hosts=args.hosts,
                microbatches=args.microbatches,
                microbatch_s=args.microbatch_s,
                heartbeat_timeout_ms=args.heartbeat_timeout_ms,
            )
            try:
                measurements[system] = replay(job, trace)
                result[system] = summarize(job, measurements[system])
            except TimeoutError as e:
                sys.exit(f"bench/preemptions.py: {e}; pass --folder to keep the logs")
    print(json.dumps(result), flush=True)
    title = f"{hours:.3g} hours of a pool of {args.hosts} hosts, compressed {compression:,.0f} times"
    plot(args.plot, trace, measurements, args.microbatch_s, title)


if __name__ == "__main__":
    main()
