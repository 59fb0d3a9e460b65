"""Measure what it costs to observe a script's `DataLoader`, and to return to a late position in its epoch.

    python -m bench loader_positions [--batches 100000] [--batch-size 8] [--accelerate]

The loop is `for i, batch in enumerate(loader)`, over a shuffled dataset whose samples cost nearly nothing, without
workers. Prints one JSON line, with CPU times:

    plain_us, observed_us    per batch
    state_dict_ms, state_kb  for the positions at the end of the epoch
    early_s, late_s          a restart's way back to the 10th batch, and to the 10th from the end
"""

import argparse
import json
import time
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader

from outlast.programs.data.positions.loader_positions import LoaderPositions


def make_header(args: argparse.Namespace) -> Iterator[Any]:
    """Return what the loop iterates over."""
    torch.manual_seed(0)
    samples: Any = range(args.batches * args.batch_size)
    loader = DataLoader(samples, args.batch_size, shuffle=True)
    if args.accelerate:
        from accelerate.data_loader import prepare_data_loader

        loader = prepare_data_loader(loader, torch.device("cpu"), 1, 0, put_on_device=True)
    return enumerate(loader)


def time_items(items: Iterator[Any], count: int) -> float:
    """Return the seconds that some items take."""
    start = time.process_time()
    deque(islice(items, count), maxlen=0)
    return time.process_time() - start


def time_restart(args: argparse.Namespace, state: dict[str, Any], count: int) -> float:
    """Return the seconds from loading a state to having the next batch."""
    positions = LoaderPositions()
    with positions.installed():
        start = time.process_time()
        positions.load_state_dict(state)
        items = positions.iterate(0, make_header(args))
        time_items(items, count)
        positions.finish_replay()
        next(items)
        return time.process_time() - start


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--batches", type=int, default=100_000)
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--accelerate", action="store_true")
    args = parser.parse_args()
    late = args.batches - 10
    results = {"plain_us": 1e6 * time_items(make_header(args), late) / late}
    positions = LoaderPositions()
    with positions.installed():
        items = positions.iterate(0, make_header(args))
        time_items(items, 10)
        early_state = positions.state_dict()
        results["observed_us"] = 1e6 * time_items(items, late - 10) / (late - 10)
        start = time.process_time()
        late_state = positions.state_dict()
        results["state_dict_ms"] = 1e3 * (time.process_time() - start)
    results["state_kb"] = len(late_state["encoded"]) / 1e3
    results["early_s"] = time_restart(args, early_state, 10)
    results["late_s"] = time_restart(args, late_state, late)
    print(json.dumps({name: round(value, 3) for name, value in results.items()}))


if __name__ == "__main__":
    main()
