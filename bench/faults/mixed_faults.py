"""Measure goodput and group participation with a random fault every 15 s.

    python -m bench mixed_faults [--seconds 600] [--groups 4] [--every 15] [--units 24] [--unit-ms 100] [--seed 0]
    python -m bench mixed_faults --lighthouse-kills 10 --seconds 300        # kill only the lighthouse, every 10 s

Trains a tiny model with `outlast launch`: briefly without faults for a baseline, and then with faults. Microbatches are
padded to a fixed duration, so the results reflect the protocol and not this machine. The faults, all equally frequent,
are a kill, a 3 s pause, a lighthouse kill, a join and a leave. A plain run of the same length is the reference for
bitwise comparison. Prints one JSON line:

    goodput          committed microbatches per second, relative to the baseline rate of the groups that were alive.
                     A group is alive from its `start` event until it dies or exits, except while it is paused
    throughput       the same, relative to the baseline rate of all --groups
    participation    fraction of the groups alive throughout a step that contributed to it, averaged over the steps
    same             whether all losses and digests match the plain run's, and `outlast audit` passes
    deaths           group failures that were not injected; should be 0
    faults, steps, seconds, redone_units (recomputed microbatches)
"""

import argparse
import json
import random
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.common.workloads import tiny_settings
from outlast.audit import audit, compare
from outlast.core.events import read_events

FAULTS = ("kill", "stop for 3s", "kill lighthouse", "join", "leave")
WARM_UP_S = 3.0
"""Initial time that is excluded, because the groups don't all start at the same moment."""

Event = dict[str, Any]


@dataclass(frozen=True)
class Span:
    """An interval during which a group was alive, in Unix seconds."""

    group: int
    begin: float
    end: float


def fault_schedule(seconds: float, every: float, seed: int) -> str:
    """Return a `--chaos` schedule with a fault every `every` seconds, and all kinds of fault equally frequent."""
    rng, deck, out = random.Random(seed), list[str](), list[str]()
    for number in range(1, int((seconds - 1) / every) + 1):
        if not deck:
            deck = rng.sample(FAULTS, len(FAULTS))
            first, second = sorted((deck.index("join"), deck.index("leave")))
            deck[first], deck[second] = "join", "leave"  # popped from the end, so the join replaces the leaver
        out.append(f"{deck.pop()} at {number * every:g}s")
    return "; ".join(out)


def alive_spans(events: Sequence[Event]) -> list[Span]:
    """Return the intervals from each group's start to its exit, excluding pauses."""
    started_at: dict[int, float] = {}
    spans: list[Span] = []
    for e in events:
        group = int(e["target"][1:]) if e["kind"] == "chaos" and e["target"][0] == "g" else e.get("group", -1)
        starts = e["kind"] == "start" or (e["kind"] == "chaos" and e["action"] == "continue")
        ends = e["kind"] in ("died", "exit") or (e["kind"] == "chaos" and e["action"] in ("kill", "stop"))
        if starts and group >= 0:
            started_at.setdefault(group, e["t"])
        elif ends and group in started_at:
            spans.append(Span(group, started_at.pop(group), e["t"]))
    return spans


def summarize(events: Sequence[Event]) -> tuple[float, float, float]:
    """Return microbatches per second, the mean number of live groups, and participation, after the warm-up."""
    commits: dict[int, Event] = {}
    for e in events:
        if e["kind"] == "commit":
            commits.setdefault(e["step"], e)
    first = min(e["t"] for e in commits.values()) + WARM_UP_S
    counted = [e for _, e in sorted(commits.items()) if e["t"] >= first]
    begin, end = counted[0]["t"], counted[-1]["t"]
    spans = alive_spans(events)
    mean_alive = sum(max(0.0, min(s.end, end) - max(s.begin, begin)) for s in spans) / (end - begin)
    shares: list[float] = []
    for before, e in pairwise(counted):
        live = {s.group for s in spans if s.begin <= before["t"] and s.end >= e["t"]}
        contributors = {int(name[1:].partition(":")[0]) for name, units in e["by"].items() if units}
        shares.append(len(live & contributors) / len(live) if live else 1.0)
    return sum(e["units"] for e in counted[1:]) / (end - begin), mean_alive, sum(shares) / len(shares)


def unexpected_deaths(events: Sequence[Event]) -> int:
    """Count the groups that failed without being killed by fault injection."""
    killed = {e["pid"] for e in events if e["kind"] == "chaos" and e["action"] == "kill"}
    return sum(e["kind"] == "died" and e["code"] not in (0, 143) and e["pid"] not in killed for e in events)


class GoodputBenchmark:
    """Runs the same training job with and without faults.

    Args:
        options: The parsed command line.
        directory: Holds the corpus and the runs.
    """

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.options, self.directory = options, directory

    def run(self, name: str, steps: int, *extra_args: str, paced: bool = True) -> list[Event]:
        """Train to completion, and return the run's events.

        Raises:
            RuntimeError: The run failed.
        """
        settings = tiny_settings(self.directory, steps, self.options.units, self.options.unit_ms if paced else 0.0) | {
            "metrics.digest_every": 10,
            "job.run_dir": self.directory / name,
        }
        command = [sys.executable, "-m", "outlast.cli", "launch" if paced else "train", *extra_args]
        with (self.directory / f"{name}.out").open("w") as out:
            code = subprocess.run([*command, *(f"--{k}={v}" for k, v in settings.items())], stdout=out, stderr=out)
        if code.returncode:
            raise RuntimeError((self.directory / f"{name}.out").read_text())
        return read_events(self.directory / name)

    def measure(self) -> dict[str, Any]:
        """Run the baseline, the run with faults and the plain reference, and return the results."""
        options = self.options
        groups = f"--groups={options.groups}"
        step_s = options.units / options.groups * options.unit_ms / 1000
        baseline_rate, _, _ = summarize(self.run("undisturbed", round((WARM_UP_S + options.baseline) / step_s), groups))
        steps = max(20, round(options.seconds * baseline_rate / options.units))
        kills = options.lighthouse_kills
        chaos = (
            f"kill lighthouse every {kills:g}s"
            if kills
            else fault_schedule(options.seconds, options.every, options.seed)
        )
        events = self.run("faults", steps, groups, f"--chaos={chaos}", f"--chaos-seed={options.seed}")
        rate, mean_alive, participation = summarize(events)
        verdict, plain = audit(events), audit(self.run("plain", steps, paced=False))
        same = compare(verdict, plain).same and verdict.final_digest == plain.final_digest
        seconds = max(e["t"] for e in events if e["kind"] == "commit") - events[0]["t"]
        return {
            "bench": "lighthouse" if kills else "goodput",
            "goodput": rate / (baseline_rate * mean_alive / options.groups),
            "throughput": rate / baseline_rate,
            "participation": participation,
            "same": same and not verdict.broken,
            "deaths": unexpected_deaths(events),
            "faults": sum(e["kind"] == "chaos" and e["action"] != "continue" for e in events),
            "steps": steps,
            "seconds": seconds,
            "redone_units": verdict.redone_units,
            "groups": options.groups,
            "units": options.units,
            "unit_ms": options.unit_ms,
        }


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0] if __doc__ else None)
    parser.add_argument("--seconds", type=float, default=600.0, help="length of the run at the baseline rate")
    parser.add_argument("--groups", type=int, default=4, help="number of replica groups")
    parser.add_argument("--every", type=float, default=15.0, help="seconds between faults")
    text = "kill only the lighthouse, every S seconds"
    parser.add_argument("--lighthouse-kills", type=float, default=0.0, metavar="S", help=text)
    parser.add_argument("--units", type=int, default=24, help="microbatches per step")
    parser.add_argument("--unit-ms", type=float, default=100.0, help="duration of each microbatch")
    parser.add_argument("--baseline", type=float, default=20.0, help="length of the run without faults, in seconds")
    parser.add_argument("--seed", type=int, default=0, help="random seed for the faults")
    parser.add_argument("--folder", type=Path, help="keep the corpus and runs here (default: a temporary directory)")
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="outlast-goodput-") as temporary:
        directory = options.folder or Path(temporary)
        directory.mkdir(parents=True, exist_ok=True)
        try:
            result = GoodputBenchmark(options, directory).measure()
        except RuntimeError as e:
            print(e, file=sys.stderr)
            return 1
    print(json.dumps({k: round(v, 3) if isinstance(v, float) else v for k, v in result.items()}))
    return 0 if result["same"] else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
