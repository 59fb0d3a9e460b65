"""Train the entries of the libraries' catalogs without outlast, under outlast, and with a restart."""

import argparse
import contextlib
import gc
import importlib
import os
import random
import shutil
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import forked
import torch

from catalog.kinds import KINDS, load_kind
from catalog.trial import try_alone, try_heal, try_restart
from catalog.verdict import Status

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "USE_HUB_KERNELS": "NO",
    "TRL_EXPERIMENTAL_SILENCE": "1",
    "CUDA_VISIBLE_DEVICES": "",
}
LAZY_IMPORTS = ("torchdata.stateful_dataloader", "outlast.programs.loops.runtime")
"""Modules that each run would otherwise import for itself."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("scripts/catalog", description=__doc__)
    parser.add_argument("selection", nargs="*", default=[*KINDS], metavar="KIND[/NAME]", help=", ".join(KINDS))
    parser.add_argument("--sample", type=int, metavar="N", help="take a seeded sample of N entries from each KIND")
    parser.add_argument("--heal", choices=["none", "one", "all"], default="one", help="how many of a kind also heal")
    parser.add_argument("--alone", action="store_true", help="resume each trainer as an unchanged loop, and heal none")
    parser.add_argument("--directory", type=Path, help="where the runs of failed entries are kept")
    args = parser.parse_args()
    for kind, _, name in (selected.partition("/") for selected in args.selection):
        if kind not in KINDS:
            parser.error(f"unknown kind {kind}: expected one of {', '.join(KINDS)}")
        if name and name not in load_kind(kind).names():
            parser.error(f"unknown entry {kind}/{name}: expected one of {', '.join(load_kind(kind).names())}")
    return args


def select(selection: list[str], sample_size: int | None) -> Iterator[tuple[str, str]]:
    """Yield the kind and name of each entry. A sample also has the entry that heals."""
    for kind, _, name in (selected.partition("/") for selected in selection):
        names = [name] if name else load_kind(kind).names()
        if sample_size is not None and not name:
            names = sorted({load_kind(kind).healed, *random.Random(0).sample(names, min(sample_size, len(names)))})
        yield from ((kind, each) for each in names)


def print_counts(counts: dict[str, Counter[Status]]) -> None:
    print(f"\n{'':16}", *(f"{status:>10}" for status in Status))
    for kind, found in (counts | {"total": sum(counts.values(), Counter())}).items():
        print(f"{kind:16}", *(f"{found[status]:10}" for status in Status))


def main() -> int:
    os.environ.update(ENVIRONMENT)  # before the catalogs import their libraries
    torch.set_num_threads(1)
    gc.set_threshold(100_000)  # the imports create millions of objects, and hardly any garbage
    args = parse_arguments()
    for module in (*forked.PRELOAD, *LAZY_IMPORTS):
        with contextlib.suppress(ImportError):  # another release lacks it
            importlib.import_module(module)
    root = Path(tempfile.mkdtemp(prefix="outlast-catalog-", dir=args.directory)).resolve()
    counts, failed = defaultdict(Counter), list[str]()
    for kind, name in select(args.selection, args.sample):
        entry = f"{kind}/{name}"
        verdict = try_alone(entry, root / entry) if args.alone else try_restart(entry, root / entry)
        heals = args.heal == "all" or (args.heal == "one" and name == load_kind(kind).healed)
        if heals and not args.alone and verdict.status == Status.SURVIVES:
            verdict = try_heal(entry, root / entry)
        print(": ".join(filter(None, (entry, verdict.status, verdict.reason))), flush=True)
        counts[kind][verdict.status] += 1
        if verdict.status == Status.FAILED:
            failed.append(entry)
        else:
            shutil.rmtree(root / entry)
    print_counts(counts)
    if failed:
        print(f"\nThe failed runs are in {root}. To repeat them: scripts/catalog", *["--alone"] * args.alone, *failed)
        return 1
    shutil.rmtree(root)
    return 0


if __name__ == "__main__":
    sys.exit(main())
