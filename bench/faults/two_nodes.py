"""Measure an unchanged DDP script on two nodes, beside torchrun with `--max-restarts` and the script's own checkpoints.

    python -m bench two_nodes [--step-s 0.2] [--interval 50] [--repeats 3] [--out DIR]

The nodes are network namespaces that share a directory, so this needs root. Both launchers write checkpoints at the
same interval, and a spare is waiting whenever a node goes away. A node dies by SIGKILL to all its processes, which
closes its connections, and torchrun's rendezvous is on one that survives.

The two jobs run at the same time and take turns with their faults, so that a busy host slows both alike. Prints one
JSON line, with a list of each of these values for each launcher, and with the ratios of the medians under "ratio":

    step_s          the mean time of an undisturbed step, over two intervals and including their checkpoints
    rank_death_s    the time from the death of a rank to the end of the next step
    node_death_s    the same for the death of a node
    notice_steps    the number of steps that were repeated after SIGTERM to a node's launcher, which happens once
"""

import argparse
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from bench.common.netns import configure, inside, namespaces
from bench.common.processes import results_directory

SCRIPT = Path(__file__).with_name("two_nodes_training.py")
TIMEOUT_S = 600.0
IDLE_S = 2.0
"""A new node counts as a waiting spare once its processes have used almost no CPU for this long."""


class Step(NamedTuple):
    """A line of the script's output."""

    number: int
    time_s: float
    pids: list[int]


def wait_for[T](poll: Callable[[], T | None], what: str) -> T:
    """Poll until the result is true, and return it. Raises `TimeoutError`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := poll()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.5)  # the times come from the logs, and reading those takes CPU time from the jobs
    return result


class Job:
    """The nodes of one launcher, which `stack` removes.

    Args:
        launcher: "outlast" or "torchrun".
        directory: The working directory of all nodes.
        args: The benchmark's options.
        stack: Owns the namespaces and their processes.

    Attributes:
        values: The measurements so far, by name.
    """

    def __init__(self, launcher: str, directory: Path, args: argparse.Namespace, stack: ExitStack) -> None:
        self._launcher = launcher
        self._directory = directory
        self._args = args
        self._stack = stack
        self.values = dict[str, list[float]]()
        self._nodes = dict[str, subprocess.Popen[bytes]]()
        (self._switch,) = stack.enter_context(namespaces(1))
        configure(f"ip -n {self._switch} link add br0 up type bridge")

    def add_node(self) -> str:
        """Start the launcher in a new namespace, and return that."""
        (name,) = self._stack.enter_context(namespaces(1))
        number = len(self._nodes) + 1
        configure(f"ip link add eth0 netns {name} type veth peer name port{number} netns {self._switch}")
        configure(f"ip -n {self._switch} link set port{number} master br0 up")
        configure(f"ip -n {name} addr add 10.77.0.{number}/24 dev eth0")
        configure(f"ip -n {name} link set eth0 up")
        env = os.environ | {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        if self._launcher == "torchrun":
            # Otherwise a spare waits for an address that the first node publishes only in its first rendezvous.
            env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        with (self._directory / f"node{number}.log").open("wb") as log:
            command = [*inside(name), sys.executable, "-m", *self._command(number)]
            # Linux divides a busy CPU among sessions, and each node stands for a host.
            self._nodes[name] = subprocess.Popen(
                command, cwd=self._directory, env=env, stdout=log, stderr=log, start_new_session=True
            )
        self._stack.callback(self.kill_node, name)
        return name

    def _command(self, number: int) -> list[str]:
        args = self._args
        flags = ["--nnodes=2", "--nproc-per-node=1", f"--local-addr=10.77.0.{number}"]
        if self._launcher == "outlast":
            flags += ["--run-dir=run", "--page=off", f"--checkpoint.interval={args.interval}"]
            return ["outlast.cli", "launch", str(SCRIPT), *flags, "--", str(args.step_s)]
        flags += ["--max-restarts=100", "--rdzv-backend=c10d", "--rdzv-endpoint=10.77.0.1:29400", "--rdzv-id=bench"]
        flags.append(f"--rdzv-conf=is_host={int(number == 1)}")
        return ["torch.distributed.run", *flags, str(SCRIPT), str(args.step_s), str(args.interval)]

    def add_spare(self) -> None:
        """Start another node, and wait until it has loaded its code."""
        name = self.add_node()

        def is_idle() -> bool:
            before = _cpu_s(_pids(name))
            time.sleep(IDLE_S)
            # A waiting launcher still probes the other hosts, whereas imports keep a core busy.
            return before > 0 and _cpu_s(_pids(name)) - before < 0.25 * IDLE_S

        wait_for(is_idle, "a spare")

    def kill_node(self, name: str) -> None:
        """Kill all processes of a node."""
        for pid in _pids(name):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._nodes[name].wait()

    def victim(self) -> tuple[str, int]:
        """Return a training node other than the first, and its rank's process id."""
        ranks = self.steps()[-1].pids
        return next((name, pid) for name in [*self._nodes][1:] for pid in _pids(name) if pid in ranks)

    def steps(self) -> list[Step]:
        """Return the steps that have ended so far, in order."""
        text = "".join(log.read_text(errors="replace") for log in self._directory.glob("node*.log"))
        lines = re.findall(r"step (\d+) ended at ([\d.]+) in (\[[\d, ]+\])", text)
        steps = (Step(int(number), float(time_s), json.loads(pids)) for number, time_s, pids in lines)
        return sorted(steps, key=lambda step: step.time_s)

    def next_steps(self, count: int) -> list[Step]:
        """Wait for some further steps, and return them."""
        known = len(self.steps())
        return wait_for(lambda: steps[known:] if len(steps := self.steps()) >= known + count else None, "a step")

    def recover_from(self, fault: Callable[[], object]) -> tuple[float, int]:
        """Cause a fault. Return the time until new ranks have made a step, and the number of repeated steps."""
        old_pids = self.steps()[-1].pids
        known = len(self.steps())
        started_s = time.time()
        fault()
        first = wait_for(lambda: next((s for s in self.steps()[known:] if s.pids != old_pids), None), "a restart")
        last = max(step.number for step in self.steps() if step.pids == old_pids)
        self.next_steps(self._args.interval)  # so that each fault follows a new checkpoint
        return first.time_s - started_s, last + 1 - first.number

    def measure_steps(self, first: int, count: int) -> None:
        """Record the mean time of some steps that follow the one with this index in `steps`."""
        wait_for(lambda: len(self.steps()) > first + count, "a step")
        steps = self.steps()
        self._record("step_s", (steps[first + count].time_s - steps[first].time_s) / count)

    def measure_rank_death(self) -> None:
        """Kill a rank, and record the pause."""
        _, pid = self.victim()
        pause_s, _ = self.recover_from(lambda: os.kill(pid, signal.SIGKILL))
        self._record("rank_death_s", pause_s)

    def measure_node_death(self) -> None:
        """Kill a node while a spare waits, and record the pause."""
        self.add_spare()
        node, _ = self.victim()
        pause_s, _ = self.recover_from(lambda: self.kill_node(node))
        self._record("node_death_s", pause_s)

    def measure_notice(self) -> None:
        """Send SIGTERM to a node's launcher while a spare waits, and record the number of repeated steps."""
        self.add_spare()
        node, _ = self.victim()
        _, num_repeated = self.recover_from(self._nodes[node].terminate)
        self._record("notice_steps", num_repeated)

    def _record(self, name: str, value: float) -> None:
        self.values.setdefault(name, []).append(round(value, 4))
        print(f"{self._launcher}: {name} {value:.4g}", file=sys.stderr)


def _pids(namespace: str) -> list[int]:
    return [*map(int, configure(f"ip netns pids {namespace}").split())]


def _cpu_s(pids: list[int]) -> float:
    ticks = 0
    for pid in pids:
        with suppress(OSError):
            ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(jobs: list[Job], args: argparse.Namespace) -> None:
    """Fill in the jobs' values."""
    for job in jobs:
        job.add_node()
        job.add_node()
    for job in jobs:
        job.next_steps(args.interval)

    num_steps = 2 * args.interval
    for _ in range(args.repeats):
        firsts = [len(job.steps()) - 1 for job in jobs]
        for job, first in zip(jobs, firsts, strict=True):
            job.measure_steps(first, num_steps)

    for repeat in range(args.repeats):
        in_turn = jobs[::-1] if repeat % 2 else jobs
        for job in in_turn:
            job.measure_rank_death()
        for job in in_turn:
            job.measure_node_death()
    for job in jobs:
        job.measure_notice()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--step-s", type=float, default=0.2, help="time for which each step sleeps")
    parser.add_argument("--interval", type=int, default=50, help="steps between checkpoints")
    parser.add_argument("--repeats", type=int, default=3, help="measurements of each time")
    parser.add_argument("--out", type=Path, help="directory in which to keep the logs")
    args = parser.parse_args()
    with ExitStack() as stack:
        jobs = dict[str, Job]()
        for launcher in ("outlast", "torchrun"):
            directory = stack.enter_context(results_directory(args.out, launcher))
            jobs[launcher] = Job(launcher, directory, args, stack)
        measure([*jobs.values()], args)
    results = {launcher: job.values for launcher, job in jobs.items()}
    ratios = {
        key: round(statistics.median(results["outlast"][key]) / statistics.median(results["torchrun"][key]), 3)
        for key in ("step_s", "rank_death_s", "node_death_s")
    }
    print(json.dumps(results | {"ratio": ratios}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
