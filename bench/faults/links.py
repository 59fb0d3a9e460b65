"""Measure what distant, lossy, slow and broken links cost a pool of rented hosts.

    python -m bench links                      # all rows, in about 15 minutes
    python -m bench links --rows loss joiner

The hosts are network namespaces (see `rented_hosts.py`), which need root privileges, iproute2, iptables and a C
compiler. Their links carry 50 Mbit/s with a round trip of 30 ms, and TCP can use only CUBIC. The model has 1.1M
parameters, the gradients of mixed precision and AdamW, and sleeps instead of computing. Each host runs
`outlast launch --data-parallel N --with-others` behind NAT, and a directory serves as the store.

Prints one JSON line per row. Its `ratio` compares two measurements of the same run:

    loss        A step of two hosts at 120 ms and 1% loss, over a step of DistributedDataParallel. Gloo can't use mapped
                ports, so neither has NAT here. `min_replica_size` keeps outlast from leaving out the second host.
    slow-host   A step of four hosts after the link of one has fallen to 5 Mbit/s, over a step of the other three alone.
    spare       A step of one host and a spare that has 5 Mbit/s, over a step before the spare came.
    joiner      The time from a second host's first quorum until it begins a microbatch, at 1% loss, over the time of
                its first copy of the state. By default, updates are made faster than its link carries them. A
                process checks its first microbatch, so `first_commit_s` also gives the time until it commits one.
    pair        The share of the time in which nobody trains, after two of three hosts can no longer reach each other.
                A step that takes over twice the median counts with its excess over the median.

Step times are means, but those before a slow host are medians, so that a pool's slow start can't improve a ratio.
`slow-host` and `spare` wait until the pool has settled: the slow host is left out, or has taken part for `SETTLE_S`.
They also report:

    left_out_after_s   the time from the fall of the link, or the spare's first quorum, until it was left out, or null
    settling_cost_s    by how much the steps from then until the pool had settled took longer than before
"""

import argparse
import json
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.common.netns import NamespaceError
from bench.common.processes import results_directory
from bench.common.rented_hosts import INTERFACE, RentedHosts, hostname
from bench.faults import links_training
from outlast.core.events import read_events

MBIT = 50
SLOW_MBIT = 5
RTT_MS = 30
WARM_UP_STEPS = 2
MIN_STEPS = 4
"""The fewest steps that are timed."""
BASELINE_S = 25.0
"""For how long the steps before a new host are measured."""
SETTLE_S = 30.0
TIMEOUT_S = 400.0

Result = dict[str, Any]


class Pool:
    """Starts the training program on the hosts of a network, and follows their steps."""

    def __init__(self, network: RentedHosts, directory: Path) -> None:
        self.network = network
        self._directory = directory
        self._env = {"OUTLAST_TOKEN": secrets.token_hex(16), "OMP_NUM_THREADS": "1"}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, number: int, args: Sequence[str], env: dict[str, str]) -> None:
        """Run Python with these arguments on a host."""
        self._processes[number] = self.network.start(number, [sys.executable, *args], self._directory, self._env | env)

    def launch(self, number: int, shares: int, microbatch_s: float, flags: Sequence[str] = ()) -> None:
        """Add a host to outlast's pool. Host 0 runs the lighthouse."""
        args = ["-m", "outlast.cli", "launch", links_training.__file__, f"--data-parallel={shares}", "--with-others"]
        args += [f"--checkpoint.store={self._directory / 'store'}", "--page=off", *flags]
        env = self.network.rent(number) if self.network.has_nat else {}
        self.start(number, [*args, "--", "outlast", str(microbatch_s)], env)
        self.wait_for(lambda: self.events(0, "lighthouse"), "the lighthouse starts")

    def form(self, num_hosts: int, shares: int, microbatch_s: float, flags: Sequence[str] = ()) -> None:
        """Launch the first hosts, and wait until they have warmed up together."""
        for number in range(num_hosts):
            self.launch(number, shares, microbatch_s, flags)

        def has_joined(number: int) -> bool:
            return bool(self.events(number, "commit") or self.events(number, "left_out"))

        self.wait_for(lambda: all(map(has_joined, range(num_hosts))), "all hosts have joined")
        self.wait_for_steps(WARM_UP_STEPS, time.time())

    def events(self, number: int, kind: str) -> list[dict[str, Any]]:
        """Return a host's events of one kind."""
        logs = self._directory.glob(f"{hostname(number)}/runs/*/events")
        return [event for log in logs for event in read_events(log.parent) if event["kind"] == kind]

    def step_ends(self, since: float) -> list[float]:
        """Return the Unix time at which the first host has completed each step, from `since` on."""
        ends: dict[int, float] = {}
        for file in self._directory.glob(f"*/{links_training.STEPS_FILE}"):
            for step, t in map(str.split, file.read_text().splitlines()):
                ends[int(step)] = min(float(t), ends.get(int(step), float(t)))
        return sorted(t for t in ends.values() if t >= since)

    def wait_for_steps(self, count: int, since: float) -> None:
        """Wait until so many steps have ended after a Unix time."""
        self.wait_for(lambda: len(self.step_ends(since)) >= count, f"{count} steps are made")

    def time_steps(self, duration_s: float) -> list[float]:
        """Return the seconds of the steps that follow the latest one, over at least `duration_s` and `MIN_STEPS`."""
        began = self.step_ends(0.0)[-1]
        time.sleep(duration_s)
        self.wait_for_steps(1, began + duration_s)
        self.wait_for_steps(1 + MIN_STEPS, began)
        return [end - start for start, end in pairwise(self.step_ends(began))]

    def wait_for[T](self, condition: Callable[[], T], what: str) -> T:
        """Return the first true result of `condition`. Exit if that takes too long, or a host's program ends."""
        deadline = time.monotonic() + TIMEOUT_S
        while not (result := condition()):
            for number, process in self._processes.items():
                if process.poll() is not None:
                    output = (self._directory / f"{hostname(number)}.out").read_text(errors="replace")
                    sys.exit(f"{output}links: {hostname(number)} has exited with code {process.returncode}")
            if time.monotonic() > deadline:
                sys.exit(f"links: timed out after {TIMEOUT_S:g} s waiting until {what}; --keep saves the logs")
            time.sleep(0.5)
        return result


@contextmanager
def new_pool(
    directory: Path, num_hosts: int, rtt_ms: float = RTT_MS, loss_percent: float = 0.0, nat: bool = True
) -> Iterator[Pool]:
    """Context manager for hosts that run nothing yet, and keep their files in a new directory."""
    directory.mkdir(parents=True)
    with RentedHosts(num_hosts, nat).created() as network:
        network.set_paths(MBIT, rtt_ms, loss_percent)
        yield Pool(network, directory)


def measure_loss(directory: Path, args: argparse.Namespace) -> Result:
    """Compare outlast's step with DDP's on a distant and lossy path."""
    microbatch_s = 0.5
    path = {"num_hosts": 2, "rtt_ms": 120, "loss_percent": 1.0, "nat": False}
    with new_pool(directory / "ddp", **path) as pool:
        env = {"MASTER_ADDR": pool.network.hosts[0], "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": INTERFACE}
        for rank in range(2):
            rank_env = env | {"RANK": str(rank), "WORLD_SIZE": "2"}
            pool.start(rank, [links_training.__file__, "ddp", str(microbatch_s)], rank_env)
        pool.wait_for_steps(WARM_UP_STEPS, 0.0)
        ddp_s = statistics.fmean(pool.time_steps(args.measure_s))
    with new_pool(directory / "outlast", **path) as pool:
        settings = ["min_replica_size=2", f"interface={INTERFACE}", "detection=wan"]
        pool.form(2, 2, microbatch_s, [f"--fault_tolerance.{setting}" for setting in settings])
        step_s = statistics.fmean(pool.time_steps(args.measure_s))
    return {"ratio": step_s / ddp_s, "step_s": step_s, "ddp_s": ddp_s}


def measure_slow_host(directory: Path, args: argparse.Namespace) -> Result:
    """Compare the step of three hosts with that after a fourth has joined, and its link has become slow."""
    with new_pool(directory, 4) as pool:
        pool.form(3, shares=4, microbatch_s=1.0)
        before_s = statistics.median(pool.time_steps(min(BASELINE_S, args.measure_s)))
        pool.launch(3, shares=4, microbatch_s=1.0)
        pool.wait_for(lambda: pool.events(3, "commit"), "the fourth host takes part")
        pool.network.set_link(3, up_mbit=SLOW_MBIT, down_mbit=SLOW_MBIT)
        return compare_once_settled(pool, 3, time.time(), before_s, args.measure_s)


def measure_spare(directory: Path, args: argparse.Namespace) -> Result:
    """Compare the step of one host with that after a spare has come on a slow link."""
    with new_pool(directory, 2) as pool:
        pool.form(1, shares=1, microbatch_s=1.0)
        before_s = statistics.median(pool.time_steps(min(BASELINE_S, args.measure_s)))
        pool.network.set_link(1, up_mbit=SLOW_MBIT, down_mbit=SLOW_MBIT)
        pool.launch(1, shares=1, microbatch_s=1.0)
        came_at = pool.wait_for(lambda: pool.events(1, "quorum"), "the spare is in a quorum")[0]["t"]
        return compare_once_settled(pool, 1, came_at, before_s, args.measure_s)


def compare_once_settled(pool: Pool, slow_host: int, since: float, before_s: float, measure_s: float) -> Result:
    """Wait until a pool has adapted to a host that is slow since a Unix time, and compare its step with `before_s`."""

    def has_settled() -> bool:
        exchanges = [plan["t"] for plan in pool.events(slow_host, "plan") if plan["exchange"] and plan["t"] > since]
        return bool(pool.events(slow_host, "left_out") or (exchanges and time.time() > exchanges[0] + SETTLE_S))

    pool.wait_for(has_settled, "the slow host is left out or takes part")
    pool.wait_for_steps(1, time.time())
    ends = pool.step_ends(max(t for t in pool.step_ends(0.0) if t <= since))
    step_s = statistics.fmean(pool.time_steps(measure_s))
    left_out = pool.events(slow_host, "left_out")
    return {
        "ratio": step_s / before_s,
        "step_s": step_s,
        "before_s": before_s,
        "left_out_after_s": left_out[0]["t"] - since if left_out else None,
        "settling_cost_s": ends[-1] - ends[0] - before_s * (len(ends) - 1),
    }


def measure_joiner(directory: Path, args: argparse.Namespace) -> Result:
    """Compare the time until a new host works with the time of one copy of the state."""
    with new_pool(directory, 2, loss_percent=1.0) as pool:
        pool.form(1, 2, args.joiner_share_s)
        pool.launch(1, 2, args.joiner_share_s)
        commit = pool.wait_for(lambda: pool.events(1, "commit"), "the new host takes part")[0]
        works_at = next(plan["t"] for plan in pool.events(1, "plan") if plan["units"])
        came_at = pool.events(1, "quorum")[0]["t"]
        heals = [heal for heal in pool.events(1, "heal") if heal["t"] < commit["t"]]
    copy_s = next(heal["seconds"] for heal in heals if heal["copied"])
    join_s = works_at - came_at
    return {
        "ratio": join_s / copy_s,
        "join_s": join_s,
        "copy_s": copy_s,
        "passes": len(heals),
        "first_commit_s": commit["t"] - came_at,
    }


def measure_pair(directory: Path, args: argparse.Namespace) -> Result:
    """Measure for how long a pool stands still while two of its hosts can't reach each other."""
    with new_pool(directory, 3) as pool:
        pool.form(3, 3, microbatch_s=1.0)
        pool.wait_for(lambda: len(pool.events(0, "commit")[-1]["by"]) == 3, "all hosts take part")
        began = pool.step_ends(0.0)[-1]
        with pool.network.blocked(1, 2):
            time.sleep(args.blocked_s)
            ends = [*pool.step_ends(began), time.time()]
    steps_s = [end - start for start, end in pairwise(ends)]
    usual_s = statistics.median_low(steps_s) if len(steps_s) > MIN_STEPS else 0.0
    pauses_s = [step_s - usual_s for step_s in steps_s if step_s > 2 * usual_s]
    return {
        "ratio": sum(pauses_s) / sum(steps_s),
        "paused_s": sum(pauses_s),
        "pauses": len(pauses_s),
        "step_s": usual_s,
    }


ROWS: dict[str, Callable[[Path, argparse.Namespace], Result]] = {
    "loss": measure_loss,
    "slow-host": measure_slow_host,
    "spare": measure_spare,
    "joiner": measure_joiner,
    "pair": measure_pair,
}


def main() -> None:
    """Measure the chosen rows."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=[*ROWS], help="what to measure")
    parser.add_argument(
        "--measure-s",
        type=float,
        default=75.0,
        help="for how long steps are timed; over a minute includes what a host that is left out does now and then",
    )
    parser.add_argument("--blocked-s", type=float, default=300.0, help="for how long the pair can't connect")
    parser.add_argument("--joiner-share-s", type=float, default=0.5, help="the time of each of `joiner`'s two shares")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="saves the hosts' logs and events there")
    args = parser.parse_args()
    with results_directory(args.keep, "links") as directory:
        for row in dict.fromkeys(args.rows):
            try:
                result = ROWS[row](directory / row, args)
            except NamespaceError as e:
                sys.exit(f"links: {e}")
            rounded = {name: value and round(value, 3) for name, value in result.items()}
            print(json.dumps({"row": row, **rounded}), flush=True)


if __name__ == "__main__":
    main()
