"""Measure how costs grow with the length of a run, at two sizes ten times apart.

    python -m bench run_length [--steps 100000] [--groups 2] [--only memory semisync restarts training]

The event logs are synthetic, and take 1.4 GB of temporary disk space at 100,000 steps. Prints one JSON line, in which
each value is a pair: the figures at a tenth of the size, and at the full size.

    memory       `outlast audit` and `outlast plot` with 64 microbatches per step and 3 restarts: peak MB, CPU seconds
    semisync     the same for a semi-synchronous run with 10 steps per round
    restarts     CPU seconds of `outlast audit`, less its start, with 4 microbatches per step and a restart in every
                 fourth step: 200 and 2,000 restarts
    training     the figures of `bench/scaling/state_size.py`
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, TextIO

from outlast.core.events import HASH_BITS, VERSION

MICROBATCHES = 64
ROUND_STEPS = 10
UNIT_SAMPLES, UNIT_TOKENS = 4, 8192


class SyntheticRun:
    """Writes the events of a run. Hashes, times and losses are random, so they compress no better than real ones."""

    def __init__(self, run_dir: Path, steps: int, units: int, groups: int, semisync: bool = False) -> None:
        self.folder, self.steps, self.units, self.semisync = run_dir / "events", steps, units, semisync
        self.folder.mkdir(parents=True)
        self.rng, self.t, self.step, self.lineage = random.Random(0), 1.8e9, 0, "0" * 16
        self.share = units // groups
        self.lives: dict[int, str] = {}
        self.files: dict[int | None, TextIO] = {None: (self.folder / "launch.1.jsonl").open("w")}
        for group in range(groups):
            self.start(group)

    def hex(self, digits: int) -> str:
        """Return random hexadecimal digits."""
        return f"{self.rng.getrandbits(4 * digits):0{digits}x}"

    def seconds(self) -> float:
        """Return a random duration, and advance the clock by it."""
        seconds = round(self.rng.uniform(0.1, 0.2), 6)
        self.t += seconds
        return seconds

    def emit(self, kind: str, writer: int | None, **fields: Any) -> None:
        """Write an event of the group `writer`, or of the launcher."""
        source = {} if writer is None else {"group": writer, "life": self.lives[writer], "rank": 0}
        event = {"v": VERSION, "t": round(self.t, 6), "kind": kind, **source, **fields}
        self.files[writer].write(json.dumps(event, separators=(",", ":")) + "\n")

    def start(self, group: int) -> None:
        """Start a new incarnation of a group."""
        self.lives[group] = self.hex(8)
        self.files[group] = (self.folder / f"g{group}.{self.lives[group]}.jsonl").open("w")
        trajectory: dict[str, Any] = {"training.global_batch_size": self.units * UNIT_SAMPLES}
        if self.semisync:
            trajectory["fault_tolerance.semi_sync_method"] = "diloco"
        shape = {"steps": self.steps, "units": self.share if self.semisync else self.units, "seq_len": 2048}
        self.emit("start", group, step=0, unit_samples=UNIT_SAMPLES, trajectory=trajectory, **shape)

    def restart(self, group: int) -> None:
        """Kill a group between two steps, and heal its replacement."""
        self.seconds()
        self.emit("chaos", None, action="kill", target=f"g{group}")
        self.emit("died", None, group=group, code=-9)
        self.files[group].close()
        self.seconds()
        for other in self.lives.keys() - {group}:
            self.emit("retry", other, step=self.step + 1, held="")
        self.start(group)
        self.emit("heal", group, step=self.step, seconds=self.seconds())

    def advance(self) -> None:
        """Train and commit one step, or one semi-synchronous round."""
        steps, key, before = ROUND_STEPS if self.semisync else 1, self.hex(16), self.step
        names, share = {group: f"g{group}:{life}" for group, life in self.lives.items()}, self.share * steps
        first, number = before * self.units, before // steps + 1
        offset = first if self.semisync else 0
        by = {name: f"{offset + group * share}-{offset + (group + 1) * share - 1}" for group, name in names.items()}
        members, data = {name: [before, ""] for name in by}, 0
        for group, name in names.items():
            self.emit("quorum", group, step=before + 1, key=key, members=members, seconds=self.seconds())
            flags = {"drop": False, "connect": False, "exchange": True, "reason": ""}
            self.emit("plan", group, step=before + 1, key=key, active=list(by), units=by[name], held="", **flags)
            for unit in range(group * share, (group + 1) * share):
                sample, digits = (first + unit) * UNIT_SAMPLES, self.hex(HASH_BITS // 4)
                data += int(digits, 16)
                batch = {"samples": [sample, sample + UNIT_SAMPLES], "tokens": UNIT_TOKENS, "hash": digits}
                self.emit("unit", group, step=before + 1, unit=unit, **batch, seconds=self.seconds())
            if self.semisync:
                self.emit("fragment", group, round=number, fragment=0, tokens=share * UNIT_TOKENS, finite=True)
        self.step, previous, self.lineage = before + steps, self.lineage, self.hex(16)
        commit: dict[str, Any] = {"step": self.step, "loss": self.rng.uniform(2, 3), "lr": 1 / self.step, "by": by}
        commit |= {"tokens": steps * self.units * UNIT_TOKENS, "data": f"{data % 2**HASH_BITS:012x}"}
        if self.semisync:
            commit |= {"round": number, "fragment": 0, "work": f"{first}-{self.step * self.units - 1}"}
            commit |= {"weights": dict.fromkeys(by, share * UNIT_TOKENS), "outer": self.hex(16), "previous": previous}
        else:
            commit |= {"samples": [first * UNIT_SAMPLES, self.step * self.units * UNIT_SAMPLES], "units": self.units}
            commit |= {"grad_norm": self.rng.random(), "skipped": None}
        for group in names:
            self.emit("commit", group, **commit, key=key, lineage=self.lineage, seconds=self.seconds())

    def write(self, restarts: int) -> int:
        """Write the run with evenly spaced restarts, and return the size of its events in bytes."""
        for number in range(restarts + 1):
            if number:
                self.restart(number % len(self.lives))
            while self.step < (number + 1) * self.steps // (restarts + 1):
                self.advance()
        for group in self.lives:
            self.emit("exit", group, code=0)
        for file in self.files.values():
            file.close()
        return sum(file.stat().st_size for file in self.folder.iterdir())


def cost(*args: str) -> tuple[float, float]:
    """Run an `outlast` command, and return its CPU seconds and its peak memory in MB."""
    process = subprocess.Popen([sys.executable, "-m", "outlast.cli", *args], stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"outlast {' '.join(args)} exited with code {process.returncode}")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6


def measure_memory(steps: int, groups: int, semisync: bool) -> dict[str, float]:
    """Measure the audit and the plot of a run with many microbatches."""
    with tempfile.TemporaryDirectory() as run:
        num_bytes = SyntheticRun(Path(run), steps, MICROBATCHES, groups, semisync).write(restarts=3)
        out = {"steps": steps, "event_bytes_per_step": num_bytes / steps}
        for command in ("audit", "plot"):
            out[f"{command}_cpu_s"], out[f"{command}_mb"] = cost(command, run)
    return out


def measure_restarts(restarts: int) -> dict[str, float]:
    """Measure the audit of a run with many restarts."""
    with tempfile.TemporaryDirectory() as run:
        SyntheticRun(Path(run), steps=4 * restarts, units=4, groups=2).write(restarts)
        return {"restarts": restarts, "audit_cpu_s": cost("audit", run)[0] - cost("audit", "--help")[0]}


def measure_training(scale: int) -> dict[str, float]:
    """Measure steps and a heal with a long log history, and a step with many tensors."""
    from bench.scaling.state_size import measure

    return measure(scale)


def main() -> None:
    """Run the selected measurements at both sizes, and print the results."""
    parts: dict[str, Callable[[int], dict[str, float]]] = {
        "memory": lambda scale: measure_memory(args.steps * scale // 10, args.groups, semisync=False),
        "semisync": lambda scale: measure_memory(args.steps * scale // 10, args.groups, semisync=True),
        "restarts": lambda scale: measure_restarts(200 * scale),
        "training": measure_training,  # last, because a child's peak memory is at least that of this process
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=100_000, help="steps of the longer run, a multiple of 100")
    parser.add_argument("--groups", type=int, default=2, choices=(2, 4, 8, 16, 32, 64), help="replica groups")
    parser.add_argument("--only", nargs="+", choices=list(parts), default=list(parts), help="measurements to run")
    args = parser.parse_args()
    if args.steps <= 0 or args.steps % 100:
        parser.error(f"--steps is {args.steps}: expected a positive multiple of 100")
    results: dict[str, dict[str, list[float]]] = {}
    for name in (name for name in parts if name in args.only):
        small, large = parts[name](1), parts[name](10)
        results[name] = {key: [round(small[key], 2), round(large[key], 2)] for key in large}
    print(json.dumps(results))


if __name__ == "__main__":
    main()
