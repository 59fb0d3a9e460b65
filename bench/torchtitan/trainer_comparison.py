"""Compare outlast's step time on CPU with torchtitan's, and with that of plain processes.

    bench/torchtitan/setup    # once: installs torchtitan and torchft
    python -m bench trainer_comparison [--rounds 7] [--ft-rounds 3]
    python -m bench trainer_comparison --only "ft exact / ft float, batch 8"

The trainers' steps are interleaved (see interleaving.py). A round is ten steps of each trainer in fresh processes,
because one start can be 10% slower than the next. The plain trainers run --rounds for each of --ranks. The
fault-tolerant ones run --ft-rounds, with 2 groups against 2 concurrent plain processes. "blocks" means
`model.block_attention`.

Prints progress to stderr, and one JSON line with these values for each comparison:

    ratio        median ratio over all pairs of adjacent steps
    spread       lowest and highest median of a round
    of_minima    ratio of the fastest steps
    s            both trainers' median step times in seconds
"""

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from bench.common.processes import TORCHFT_HEARTBEAT_TIMEOUT_MS, lighthouse_command
from bench.common.workloads import Workload
from bench.torchtitan.installation import Peer, add_peer_arguments, read_step_log, require_peer
from bench.torchtitan.interleaving import TimedTrainer, interleave_steps
from bench.trainer.step_time import BackgroundLoadMeter, start, start_process
from outlast.core.events import EventTail
from outlast.launch.helpers.lighthouse import free_port

BATCHES = (2, 8)
ROUND_STEPS = 10
LOAD_SAMPLE_S = 2.0
PEER = "titan"
"""The prefix of the names of torchtitan's trainers."""
TITAN_ON_OUTLAST = f"{PEER} on outlast"
"""The name of torchtitan's trainer with outlast in place of torchft."""
WORKLOAD = Workload(steps=10_000, warmup=3)
"""The step count is never reached: each run is killed once it has been measured."""


class Comparison(NamedTuple):
    """Trainers whose steps are interleaved, in start order, and the pairs of them whose ratios are reported."""

    title: str
    rounds: int
    workloads: dict[str, Workload]
    pairs: Sequence[tuple[str, str]]

    @property
    def needs_peer(self) -> bool:
        """Whether one of the trainers is torchtitan."""
        return any(name.startswith(PEER) for name in self.workloads)


def start_outlast(name: str, work: Workload, directory: Path, peer: Peer | None = None) -> TimedTrainer:
    """Start one of outlast's trainers, or `peer`'s on outlast. The steps of its first group or process are timed."""
    # A pause during another trainer's step must not be detected as a failure.
    extra_args = ["--fault_tolerance.detection=5"] if work.mode == "ft" else []
    if peer:
        runs = [directory / "run"]
        command = peer.launch_command(runs[0], work, [*extra_args, f"--fault_tolerance.min_replica_size={work.groups}"])
        processes = [start_process(command, directory, peer.env(work))]
    else:
        processes, runs = start(work, directory, extra_args)
    return TimedTrainer(name, processes, follow_commits(runs[0]), work.limit)


def follow_commits(run_dir: Path) -> Callable[[], list[float]]:
    """Return a function that reads the times of the first group's new commits in one of outlast's runs."""
    tail = EventTail(run_dir)
    return lambda: [e["t"] for e in tail.read() if e["kind"] == "commit" and e["group"] == 0]


def start_peer(name: str, work: Workload, directory: Path, peer: Peer) -> TimedTrainer:
    """Start one of torchtitan's trainers. Only steps in which all groups participate are timed."""
    port, groups = free_port(), work.groups if work.mode == "ft" else 1
    commands = [lighthouse_command("torchft", port, TORCHFT_HEARTBEAT_TIMEOUT_MS)] if work.mode == "ft" else []
    commands += [peer.train_command(directory, group, work.ranks) for group in range(groups)]
    processes = [start_process(command, directory, peer.env(work, port)) for command in commands]
    return TimedTrainer(name, processes, follow_step_log(directory, groups), work.limit)


def follow_step_log(directory: Path, groups: int) -> Callable[[], list[float]]:
    """Return a function that reads the times of the adapter's new steps in which all groups have participated."""
    num_read = 0

    def read_step_ends() -> list[float]:
        nonlocal num_read
        records = read_step_log(directory, 0)[num_read:]
        num_read += len(records)
        return [record["t"] for record in records if record.get("participants") == groups]

    return read_step_ends


def measure(
    workloads: Mapping[str, Workload], steps: int, directory: Path, peer: Peer | None
) -> dict[str, list[float]]:
    """Return each trainer's step times. All use the same cores, because a shared machine's cores differ in speed."""
    cores, trainers = sorted(os.sched_getaffinity(0)), list[TimedTrainer]()
    with ExitStack() as stack:
        for name, work in workloads.items():
            trainer_dir = Path(tempfile.mkdtemp(prefix=name.replace(" ", "_"), dir=directory))
            os.sched_setaffinity(0, cores[: work.cores])  # inherited by the processes started next
            if name == TITAN_ON_OUTLAST:
                trainer = start_outlast(name, work, trainer_dir, peer)
            elif peer and name.startswith(PEER):
                trainer = start_peer(name, work, trainer_dir, peer)
            else:
                trainer = start_outlast(name, work, trainer_dir)
            os.sched_setaffinity(0, cores)
            trainers.append(stack.enter_context(closing(trainer)))
            trainer.warm_up(work.warmup)
        return interleave_steps(trainers, steps)


def ratio(measured: Sequence[float], baseline: Sequence[float]) -> dict[str, Any]:
    """Summarize the per-step ratios of two trainers' step times."""
    pairs = [a / b for a, b in zip(measured, baseline, strict=True)]
    rounds = [median(pairs[first : first + ROUND_STEPS]) for first in range(0, len(pairs), ROUND_STEPS)]
    return {
        "ratio": round(median(pairs), 3),
        "spread": [round(min(rounds), 3), round(max(rounds), 3)],
        "of_minima": round(min(measured) / min(baseline), 3),
        "s": [round(median(measured), 4), round(median(baseline), 4)],
    }


def all_comparisons(ranks: Sequence[int], rounds: int, ft_rounds: int) -> Iterator[Comparison]:
    """Yield all comparisons.

    torchtitan's groups start last and are compared with one trainer at a time, because torchft's lighthouse drops a
    group that is paused for 5 s.
    """
    for count in ranks if rounds else ():
        plain, peer_name = replace(WORKLOAD, ranks=count), f"{PEER} plain"
        workloads = {"plain": plain, "plain blocks": replace(plain, attention="blocks"), peer_name: plain}
        pairs = [("plain", peer_name), ("plain blocks", peer_name)]
        yield Comparison(f"batch 2, {count} rank{'s' * (count > 1)}", rounds, workloads, pairs)
    for batch in BATCHES if ft_rounds else ():
        title, plain = f"batch {batch}", replace(WORKLOAD, batch=batch, processes=2)
        workloads = {
            "2 plain float": plain,
            "ft float": replace(plain, mode="ft"),
            "ft exact": replace(plain, mode="ft", accumulation="exact"),
            "2 plain exact": replace(plain, accumulation="exact"),
        }
        exact = [("ft exact", other) for other in ("ft float", "2 plain exact", "2 plain float")]
        yield Comparison(title, ft_rounds, workloads, [*exact, ("ft float", "2 plain float")])
        for variant in ("ft float", "ft exact"):
            pair = (variant, f"{PEER} ft")
            yield Comparison(title, ft_rounds, dict.fromkeys(pair, workloads[variant]), [pair])


def select(comparisons: Iterable[Comparison], only: str) -> Iterator[Comparison]:
    """Reduce the comparisons to the ratios whose names contain `only`."""
    for title, rounds, workloads, pairs in comparisons:
        if wanted := [pair for pair in pairs if only in ratio_name(pair, title)]:
            needed = {name: workloads[name] for name in workloads if any(name in pair for pair in wanted)}
            yield Comparison(title, rounds, needed, wanted)


def ratio_name(pair: tuple[str, str], title: str) -> str:
    """Return a ratio's key in the result."""
    return f"{' / '.join(pair)}, {title}"


def wait_for_quiet(share: float, patience_s: float) -> float:
    """Wait up to `patience_s` for the background load to fall to `share`, and return the last measured load."""
    deadline = time.monotonic() + patience_s
    while True:
        meter = BackgroundLoadMeter()
        time.sleep(LOAD_SAMPLE_S)
        if (load := meter.share()) <= share or time.monotonic() > deadline:
            return load


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_peer_arguments(parser)
    parser.add_argument("--rounds", type=int, default=7, help="rounds of the plain trainers")
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 2], help="rank counts of the plain trainers")
    parser.add_argument("--ft-rounds", type=int, default=3, help="rounds of the fault-tolerant trainers")
    parser.add_argument("--others", type=float, default=0.05, help="background CPU load that counts as idle")
    parser.add_argument("--patience", type=float, default=0.0, help="seconds to wait for an idle machine, per round")
    parser.add_argument("--only", default="", help="measure only the ratios whose names contain this text")
    args = parser.parse_args()
    wanted = list(select(all_comparisons(args.ranks, args.rounds, args.ft_rounds), args.only))
    if args.only and not wanted:
        parser.exit(2, f"trainer_comparison: --only {args.only!r} matches no ratio; expected text such as 'batch 8'\n")
    peer = require_peer(parser) if not args.skip_peer and any(c.needs_peer for c in wanted) else None
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # exit cleanly, so that paused processes are killed
        signal.signal(signum, lambda received, _: sys.exit(128 + received))
    directory = Path(tempfile.mkdtemp(prefix="outlast_compare_"))
    result, others = dict[str, Any](), 0.0
    for comparison in wanted:
        title, rounds, workloads, pairs = comparison
        seconds = dict[str, list[float]]()
        for _ in range(rounds if peer or not comparison.needs_peer else 0):
            others = max(others, wait_for_quiet(args.others, args.patience))
            try:
                for name, steps in measure(workloads, ROUND_STEPS, directory, peer).items():
                    seconds.setdefault(name, []).extend(steps)
            except (ChildProcessError, TimeoutError) as e:
                raise SystemExit(f"trainer_comparison: {e}; see the logs in {directory}") from None
        for measured, baseline in pairs:
            name = ratio_name((measured, baseline), title)
            result[name] = ratio(seconds[measured], seconds[baseline]) if seconds else None
            print(f"{name}: {result[name] or 'skipped'}", file=sys.stderr, flush=True)
    shutil.rmtree(directory)
    print(json.dumps(result | {"rounds": args.rounds, "ft_rounds": args.ft_rounds, "others_most": others}))


if __name__ == "__main__":
    main()
