"""Replay a trace of preempted hosts, and compare the throughput of three systems with the hosts' capacity.

    python -m bench preemptions                          # a drawn trace, in about 40 minutes
    python -m bench preemptions TRACE.csv [--hours 2]    # lines of `milliseconds,add or remove,node`

Without a file, the trace is drawn from --seed. Its statistics approximate those of the spot instances in Thorpe et al.,
"Bamboo" (NSDI 2023, github.com/uclasystem/bamboo). With a file, --seed chooses the pool among the file's nodes.

The systems run side by side, and train the same tiny model with microbatches that sleep:

    outlast   with `--data-parallel`, so the live hosts divide the full pool's batch
    torchft   with the same heartbeat timeout; its batch shrinks with the pool
    restart   plain PyTorch, restarted from its checkpoint at each change of the pool, as an elastic launcher would do;
              its batch shrinks too

A removed host gets SIGKILL. Each process is forked from this one, so no system pays for imports or for loading a model.
All systems write a checkpoint every --checkpoint-every steps, and resume from it if they lose all hosts.

Each change of the pool runs in real time, until all live hosts train and the rate is steady. The time until the next
change is then counted at that measured rate, instead of being run; see steady_rate.py. A rate is the mean of at least
five consecutive steps, including slow ones, which cover at least 1% of the time for which it counts.

The conditions are the best case for a restart: a checkpoint is tiny, and a new process needs no rendezvous. With a real
model, each change of the pool stops all hosts while they load it. Other conditions favor outlast. The gradient is tiny,
so any host can take any microbatch. Its lighthouse notices a SIGKILL at once, whereas a host that vanishes silently
would cost the heartbeat timeout. torchft gets outlast's heartbeat and all-reduce timeouts, which are shorter than its
defaults.

Prints each rate to stderr, writes a plot, and prints one JSON line with the settings, and with these values for each
system:

    samples        committed samples, without those that a return to a checkpoint discarded
    capacity       samples that the live hosts could have computed, without any communication or waiting
    goodput        samples / capacity
    same_weights   whether the weights after each step are bitwise identical to those of an undisturbed run
    crashes        processes that exited by themselves, and were restarted
    steps          steps that were really run
    skipped_s      the time that was counted instead of run
"""

import argparse
import gc
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import groupby, takewhile
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from bench.common.processes import (
    OUTLAST_HEARTBEAT_TIMEOUT_MS,
    TORCHFT_HEARTBEAT_TIMEOUT_MS,
    results_directory,
    start_lighthouse,
)
from bench.faults.host_trace import HOUR_S, Change, Trace, TraceError, draw_trace, read_trace
from bench.faults.preemptions_training import Job, read_log, run_host
from bench.faults.steady_rate import Commit, Skip, insert_skips, plan_skip, rate, steady_commits
from outlast.launch.replicas.forkserver import preload_modules
from outlast.launch.replicas.forkserver_client import PRELOAD
from outlast.utils.processes.parent_death import die_with_parent

SYSTEMS = ("outlast", "torchft", "restart")
LAZY_IMPORTS = (
    "outlast.programs.api.arguments",
    "outlast.programs.api.state.batch_feed",
    "outlast.programs.api.state.built_in_objects",
    "outlast.programs.api.resume.data_check",
    "outlast.programs.api.checks.diagnostics",
    "outlast.programs.api.microbatches.microbatch_runner",
    "outlast.programs.api.training_run",
    "outlast.core.gradients.float.share_accumulator",
    "torch.utils.serialization",
    "typeguard",
    "tyro._backends._tyro_backend",
)
"""What a host would import while it counts as live. With `python -X importtime`, the hosts' logs show what is left."""
CHECKPOINT_EVERY = 7
"""Bamboo's pool changes at whole minutes, so with ten steps of 2 s, most changes would just miss a checkpoint."""
WARM_UP_STEPS = 3
POLL_INTERVAL_S = 0.1
STEADY_POLL_INTERVAL_S = 1.0
MIN_MEASURED_FRACTION = 0.01
"""A rate is measured for at least this fraction of the time for which it counts."""
EMPTY_POOL_WAIT_S = 15.0
"""How long an empty pool runs in real time, so that the lighthouses notice it."""
STALL_TIMEOUT_S = 180.0
"""How long to wait for a commit, in addition to the time that one host needs for a whole step."""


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
        self.num_crashes = 0

    def add(self, host: int) -> None:
        """Fork the process of a host."""
        parent = os.getpid()

        def run() -> None:
            die_with_parent(parent)
            os.setsid()  # Linux divides busy cores among sessions, so all hosts would otherwise get one program's share
            run_host(self.job, host)

        self.processes[host] = multiprocessing.get_context("fork").Process(target=run)
        self.processes[host].start()

    def remove(self, host: int) -> None:
        """Kill the process of a host."""
        process = self.processes.pop(host)
        process.kill()
        process.join()

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply simultaneous changes of the pool."""
        hosts = set(self.processes)
        for change in changes:
            if change.is_added:
                hosts.add(change.host)
            else:
                hosts.remove(change.host)
                if change.host in self.processes:
                    self.remove(change.host)
        if self.job.system == "restart":
            self.close()
            self.job = replace(self.job, members=tuple(sorted(hosts)), num_restarts=self.job.num_restarts + 1)
        for host in sorted(hosts - self.processes.keys()):
            self.add(host)

    def returns_to_checkpoint(self, changes: Iterable[Change]) -> bool:
        """Return whether simultaneous changes of the pool would end all processes."""
        removed = {change.host for change in changes if not change.is_added}
        return self.job.system == "restart" or removed >= self.processes.keys()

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

    def commits_of_all_hosts(self, since_s: float) -> list[Commit]:
        """Return the commits from the first one by which each live host has committed since a time."""
        waiting = set(self.processes)
        for record in read_log(self.job, "commit"):
            if record["t"] > since_s:
                waiting.discard(record["host"])
            if not waiting:
                later = [commit for commit in read_commits(self.job) if commit.time_s > since_s]
                return [commit for commit in later if commit.samples >= record["samples"]]
        return []


@contextmanager
def launch(job: Job, hosts: list[int]) -> Iterator[Launcher]:
    """Context manager that runs a job's lighthouse and its initial hosts."""
    directory = Path(job.directory)
    directory.mkdir()
    (directory / "log.jsonl").touch()
    with ExitStack() as stack:
        if job.system != "restart":
            job = replace(job, lighthouse_port=start_lighthouse(job.system, job.heartbeat_timeout_ms, directory, stack))
        launcher = Launcher(replace(job, num_initial_hosts=len(hosts)))
        stack.callback(launcher.close)
        launcher.apply([Change(0.0, host, is_added=True) for host in hosts])
        yield launcher


@dataclass(frozen=True)
class Measurement:
    """A replayed trace. The commits' times and samples count from the warm-up's end, and include what was skipped."""

    commits: list[Commit]
    skipped_s: float
    num_crashes: int


def run_until_steady(launcher: Launcher, deadline: float, period_steps: int) -> Skip:
    """Train after a change of the pool until the rate is steady, and return what can be skipped before a deadline."""
    changed_at = time.monotonic()
    interval_s = deadline - changed_at
    while (now := time.monotonic()) < deadline:
        if not launcher.processes:
            if now > changed_at + EMPTY_POOL_WAIT_S:
                return Skip(now, deadline - now, samples=0)
        elif steady := steady_commits(launcher.commits_of_all_hosts(changed_at), MIN_MEASURED_FRACTION * interval_s):
            pool = f"{len(launcher.processes)} hosts for {interval_s:.0f} s"
            print(f"{launcher.job.system}: {pool}, {rate(steady):.3f} samples per second", file=sys.stderr)
            return plan_skip(steady, now, deadline, period_steps)
        launcher.sleep_until(min(deadline, now + STEADY_POLL_INTERVAL_S))
    return Skip(now, 0.0, samples=0)


def replay(job: Job, trace: Trace) -> Measurement:
    """Train while hosts are added and removed as in the trace."""
    additions = takewhile(lambda change: change.time_s == 0 and change.is_added, trace.changes)
    initial_hosts = [change.host for change in additions]
    later = groupby(trace.changes[len(initial_hosts) :], key=lambda change: change.time_s)
    schedule = [*((time_s, list(changes)) for time_s, changes in later), (trace.duration_s, [])]
    skips: list[Skip] = []
    with launch(job, initial_hosts) as launcher:
        first = launcher.wait_for_commit(
            lambda commit: commit.step >= WARM_UP_STEPS and commit in launcher.commits_of_all_hosts(0.0)
        )
        for time_s, changes in schedule:
            deadline = first.time_s + time_s - sum(skip.duration_s for skip in skips)
            period_steps = job.checkpoint_every if launcher.returns_to_checkpoint(changes) else 1
            skips.append(run_until_steady(launcher, deadline, period_steps))
            launcher.sleep_until(deadline - skips[-1].duration_s)
            launcher.apply(changes)
    commits = insert_skips([commit for commit in read_commits(job) if commit.time_s >= first.time_s], skips)
    return Measurement(commits, sum(skip.duration_s for skip in skips), launcher.num_crashes)


def replay_side_by_side(jobs: dict[str, Job], trace: Trace) -> dict[str, Measurement]:
    """Replay a trace on all systems at once. Their hosts mostly sleep, so they hardly disturb each other."""
    with ProcessPoolExecutor(len(jobs), multiprocessing.get_context("fork")) as executor:
        try:
            futures = {system: executor.submit(replay, job, trace) for system, job in jobs.items()}
            return {system: future.result() for system, future in futures.items()}
        finally:  # after an error, the other replays end their hosts too
            for worker in multiprocessing.active_children():
                worker.terminate()


def matches_undisturbed_run(job: Job, commits: list[Commit]) -> bool:
    """Return whether the commits have the weights of a run that has the full pool's batch and no faults."""
    job = replace(
        job,
        directory=f"{job.directory}-undisturbed",
        microbatch_s=0.0,
        heartbeat_timeout_ms=TORCHFT_HEARTBEAT_TIMEOUT_MS,  # without sleeps, the processes overload this machine
    )
    digests = {commit.step: commit.digest for commit in commits}

    def differs(commit: Commit) -> bool:
        return commit.step in digests and commit.digest != digests[commit.step]

    num_hosts = 1 if job.system == "outlast" else job.num_hosts  # one of outlast's hosts computes the whole batch
    with launch(job, list(range(num_hosts))) as launcher:
        return not differs(launcher.wait_for_commit(lambda commit: differs(commit) or commit.step == commits[-1].step))


def summarize(job: Job, trace: Trace, measured: Measurement) -> dict[str, Any]:
    """Train the undisturbed run, and return the values to print for a system."""
    first, last = measured.commits[0], measured.commits[-1]
    capacity = trace.host_seconds(trace.duration_s) / job.microbatch_s
    return {
        "samples": last.samples,
        "capacity": round(capacity),
        "goodput": round(last.samples / capacity, 3),
        "same_weights": matches_undisturbed_run(job, measured.commits),
        "crashes": measured.num_crashes,
        "steps": last.step - first.step,
        "skipped_s": round(measured.skipped_s),
    }


def plot(path: Path, trace: Trace, measurements: dict[str, Measurement], microbatch_s: float, title: str) -> None:
    """Plot the live hosts, their capacity and each system's committed samples over time."""
    from matplotlib.figure import Figure  # not earlier, so that the hosts don't inherit it
    from matplotlib.ticker import MaxNLocator

    figure = Figure(figsize=(8, 5), layout="constrained")
    hosts_axes, samples_axes = figure.subplots(2, sharex=True, height_ratios=(1, 3))
    times, counts = map(list, zip(*trace.live_hosts(), strict=True))
    times.append(trace.duration_s)
    counts.append(counts[-1])
    hours = [time_s / HOUR_S for time_s in times]
    hosts_axes.fill_between(hours, counts, step="post", color="lightgray")
    hosts_axes.set(title=title, ylabel="live hosts", ylim=(0, None))
    hosts_axes.yaxis.set_major_locator(MaxNLocator(4, integer=True))
    capacity = [trace.host_seconds(time_s) / microbatch_s for time_s in times]
    samples_axes.plot(hours, capacity, color="gray", linestyle="--", label="capacity of the live hosts")
    for system, measured in measurements.items():
        commit_hours = [commit.time_s / HOUR_S for commit in measured.commits]
        samples_axes.plot(commit_hours, [commit.samples for commit in measured.commits], label=system)
    samples_axes.set(xlabel="hours", ylabel="committed samples", xlim=(0, hours[-1]), ylim=(0, None))
    samples_axes.legend()
    figure.savefig(path, dpi=150)


def parse_arguments() -> argparse.Namespace:
    """Return the command line's options, or exit if one is invalid."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", nargs="?", type=Path, help="a trace file (default: draw a trace)")
    parser.add_argument("--seed", type=int, default=0, help="random seed for the trace, or for the choice of its nodes")
    parser.add_argument("--hours", type=float, default=float("inf"), help="replay only the trace's first hours")
    parser.add_argument("--checkpoint-every", type=int, default=CHECKPOINT_EVERY, help="steps between checkpoints")
    parser.add_argument("--hosts", type=int, default=8, help="number of hosts in the full pool")
    parser.add_argument("--microbatches", type=int, default=4, help="per host and step, in the full pool")
    parser.add_argument("--microbatch-s", type=float, default=0.5, help="how long each microbatch sleeps")
    parser.add_argument(
        "--heartbeat-timeout-ms", type=int, default=OUTLAST_HEARTBEAT_TIMEOUT_MS, help="of both lighthouses"
    )
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--plot", type=Path, default=Path("runs/preemptions.png"), help="default: %(default)s")
    parser.add_argument("--folder", type=Path, help="keep the runs and logs here (default: a temporary directory)")
    args = parser.parse_args()
    for name in ("hours", "checkpoint_every", "hosts", "microbatches", "microbatch_s", "heartbeat_timeout_ms"):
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
        sys.exit(f"preemptions: {e}")
    trace = trace.truncated(args.hours * HOUR_S)
    hours = trace.duration_s / HOUR_S
    result: dict[str, Any] = {
        "bench": "preemptions",
        "trace": args.trace.name if args.trace else "drawn",
        "seed": args.seed,
        "hours": round(hours, 2),
        "checkpoint_every": args.checkpoint_every,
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
    with results_directory(args.folder, "preemptions") as directory:
        jobs = {
            system: Job(
                system=system,
                directory=str(directory / system),
                num_hosts=args.hosts,
                microbatches=args.microbatches,
                microbatch_s=args.microbatch_s,
                heartbeat_timeout_ms=args.heartbeat_timeout_ms,
                checkpoint_every=args.checkpoint_every,
            )
            for system in args.systems
        }
        try:
            measurements = replay_side_by_side(jobs, trace)
            result |= {system: summarize(job, trace, measurements[system]) for system, job in jobs.items()}
        except TimeoutError as e:
            sys.exit(f"preemptions: {e}; pass --folder to keep the logs")
    print(json.dumps(result), flush=True)
    plot(args.plot, trace, measurements, args.microbatch_s, f"{hours:.3g} hours of a pool of {args.hosts} hosts")


if __name__ == "__main__":
    main()
