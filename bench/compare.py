"""Compare outlast's step with torchtitan's and with plain processes, on CPU.

    python bench/compare.py --peer DIR --peer-python titan-venv/bin/python [--rounds 7] [--ft-rounds 3]

The trainers that are compared take turns, step by step (turns.py); a round is ten steps of each, in new processes, for
one start of a trainer may be a tenth slower than the next. A ratio is the median over all pairs of neighbouring steps.
Beside it stand the least and the greatest median of a round, the ratio of the quickest steps, and the median seconds of
both. The plain trainers make --rounds with each of --ranks, the fault-tolerant ones --ft-rounds: there, 2 groups stand
against 2 plain processes at the same time on as many units. "blocks" is with `model.block_attention`. Prints one JSON
line; what is going on goes to stderr. With --only "ft exact / ft float, batch 8", or any other part of a ratio's name,
only the trainers of those ratios are started.

On a machine that others use, --patience gives seconds for waiting until they take less than --others of its CPU time.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from step import OthersMeter, Work, start, start_process
from turns import Contender, take_turns

from outlast.events import EventTail

ROOT = Path(__file__).resolve().parents[1]
BATCHES = (2, 8)
ROUND_STEPS = 10
LOOK_S = 2.0
PEER = "titan"
"""The names of the peer's trainers begin with it."""
WORK = Work(steps=10_000, warmup=3)
"""No run comes to its end: each is ended when it has been measured."""

Heat = tuple[str, int, dict[str, Work], Sequence[tuple[str, str]]]


def start_ours(name: str, work: Work, folder: Path) -> Contender:
    """One of our trainers. The steps of its first group or process are timed."""
    patient = ["--fault_tolerance.detection=5"] if work.mode == "ft" else []  # The others' turns are no fault.
    processes, runs = start(work, folder, patient)
    tail = EventTail(runs[0])

    def ends() -> list[float]:
        return [e["t"] for e in tail.read() if e["kind"] == "commit" and e["group"] == 0]

    return Contender(name, processes, ends, work.limit)


def start_peer(name: str, work: Work, folder: Path, command: Sequence[str]) -> Contender:
    """One of the peer's trainers, by its bench.py. Steps count once all its groups take part."""
    keys = ("mode", "groups", "ranks", "dim", "layers", "heads", "vocab", "seq", "batch", "steps", "dtype", "threads")
    values = {key: getattr(work, key) for key in keys} | {"out": folder / "run", "limit": 24 * 3600}
    process = start_process([*command, *(f"--{key}={value}" for key, value in values.items())], folder)
    read = 0

    def ends() -> list[float]:
        nonlocal read
        text = "".join(file.read_text() for file in (folder / "run" / "trace").glob("r0_0_*.jsonl"))
        rows = [json.loads(line) for line in text[read:].split("\n")[:-1]]
        read = text.rfind("\n") + 1
        return [row["t"] for row in rows if row["ev"] == "step" and row.get("parts", work.groups) == work.groups]

    return Contender(name, [process], ends, work.limit)


def measure(works: Mapping[str, Work], steps: int, folder: Path, peer: Sequence[str]) -> dict[str, list[float]]:
    """The seconds of each trainer's steps. All get the same cores, for those of a shared machine differ."""
    cores, contenders = sorted(os.sched_getaffinity(0)), list[Contender]()
    with ExitStack() as stack:
        for name, work in works.items():
            own = Path(tempfile.mkdtemp(prefix=name.replace(" ", "_"), dir=folder))
            os.sched_setaffinity(0, cores[: work.cores])  # What is started now inherits it.
            contender = start_peer(name, work, own, peer) if name.startswith(PEER) else start_ours(name, work, own)
            os.sched_setaffinity(0, cores)
            contenders.append(stack.enter_context(closing(contender)))
            contender.warm_up(work.warmup)
        return take_turns(contenders, steps)


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> dict[str, Any]:
    """Ours over theirs, step by step."""
    pairs = [a / b for a, b in zip(ours, theirs, strict=True)]
    rounds = [median(pairs[at : at + ROUND_STEPS]) for at in range(0, len(pairs), ROUND_STEPS)]
    return {
        "ratio": round(median(pairs), 3),
        "spread": [round(min(rounds), 3), round(max(rounds), 3)],
        "of_minima": round(min(ours) / min(theirs), 3),
        "s": [round(median(ours), 4), round(median(theirs), 4)],
    }


def heats(ranks: Sequence[int], rounds: int, ft_rounds: int) -> Iterator[Heat]:
    """Who takes turns with whom: a title, the rounds, the trainers in the order of their start, and the ratios.

    The peer's groups start last and meet one trainer at a time: their lighthouse drops who is silent for 5 s.
    """
    for count in ranks if rounds else ():
        plain, peers = replace(WORK, ranks=count), f"{PEER} plain"
        works = {"plain": plain, "plain blocks": replace(plain, attention="blocks"), peers: plain}
        yield f"batch 2, {count} rank{'s' * (count > 1)}", rounds, works, [("plain", peers), ("plain blocks", peers)]
    for batch in BATCHES if ft_rounds else ():
        title, plain = f"batch {batch}", replace(WORK, batch=batch, processes=2)
        works = {
            "2 plain float": plain,
            "ft float": replace(plain, mode="ft"),
            "ft exact": replace(plain, mode="ft", accumulation="exact"),
            "2 plain exact": replace(plain, accumulation="exact"),
        }
        exact = [("ft exact", other) for other in ("ft float", "2 plain exact", "2 plain float")]
        yield title, ft_rounds, works, [*exact, ("ft float", "2 plain float")]
        for ours in ("ft float", "ft exact"):
            pair = (ours, f"{PEER} ft")
            yield title, ft_rounds, dict.fromkeys(pair, works[ours]), [pair]


def chosen(all_heats: Iterable[Heat], only: str) -> Iterator[Heat]:
    """The heats cut down to the ratios that have a text in their name."""
    for title, rounds, works, pairs in all_heats:
        if wanted := [pair for pair in pairs if only in name_of(pair, title)]:
            yield title, rounds, {name: works[name] for name in works if any(name in pair for pair in wanted)}, wanted


def name_of(pair: tuple[str, str], title: str) -> str:
    """A ratio's key in the result."""
    return f"{' / '.join(pair)}, {title}"


def wait_for_quiet(share: float, patience_s: float) -> float:
    """Wait until others take no more than a share of this machine, or patience ends. Returns what they take."""
    until = time.monotonic() + patience_s
    while True:
        meter = OthersMeter()
        time.sleep(LOOK_S)
        if (taken := meter.share()) <= share or time.monotonic() > until:
            return taken


def find_peer(folder: Path, python: str) -> Path | None:
    """The peer's folder; None, and a word on stderr, if it can't be run."""
    for what, path in (("--peer", folder / "bench.py"), ("--peer-python", Path(python))):
        if not path.exists():
            print(f"bench/compare.py: torchtitan is left out: {what}: no {path}", file=sys.stderr)
            return None
    return folder


def main() -> None:
    """Measure, and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peer", type=Path, default=ROOT.parent / "shared" / "peer-bench", help="folder of bench.py")
    parser.add_argument("--peer-python", default="/tmp/titan/venv/bin/python", help="with torchtitan and torchft")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 2], help="of the plain trainers")
    parser.add_argument("--ft-rounds", type=int, default=3)
    parser.add_argument("--others", type=float, default=0.05)
    parser.add_argument("--patience", type=float, default=0.0, help="before each round")
    parser.add_argument("--only", default="", help="a part of the names of the ratios to measure")
    given = parser.parse_args()
    wanted = list(chosen(heats(given.ranks, given.rounds, given.ft_rounds), given.only))
    if given.only and not wanted:
        parser.exit(2, f"bench/compare.py: no ratio has {given.only!r} in its name: expected a part like 'batch 8'\n")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # Stopped processes don't end by themselves.
        signal.signal(number, lambda got, _: sys.exit(128 + got))
    folder = Path(tempfile.mkdtemp(prefix="outlast_compare_"))
    peer = [given.peer_python, str(given.peer / "bench.py")] if find_peer(given.peer, given.peer_python) else []
    result, others = dict[str, Any](), 0.0
    for title, rounds, works, pairs in wanted:
        seconds = dict[str, list[float]]()
        for _ in range(rounds if peer or not any(name.startswith(PEER) for name in works) else 0):
            others = max(others, wait_for_quiet(given.others, given.patience))
            try:
                for name, steps in measure(works, ROUND_STEPS, folder, peer).items():
                    seconds.setdefault(name, []).extend(steps)
            except (ChildProcessError, TimeoutError) as e:
                raise SystemExit(f"bench/compare.py: {e}; see the logs in {folder}") from None
        for ours, theirs in pairs:
            name = name_of((ours, theirs), title)
            result[name] = ratio(seconds[ours], seconds[theirs]) if seconds else None
            print(f"{name}: {result[name] or 'left out'}", file=sys.stderr, flush=True)
    shutil.rmtree(folder)
    print(json.dumps(result | {"rounds": given.rounds, "ft_rounds": given.ft_rounds, "others_most": others}))


if __name__ == "__main__":
    main()
