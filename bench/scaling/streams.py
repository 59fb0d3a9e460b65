"""Measure what rejoining a stream costs, and how much each group decodes with and without fixed shards.

    python -m bench streams

A step has one batch of 8 samples. Prints one JSON line per kind of stream, with the samples decoded and the CPU seconds
used by a new source that loads the state of step 1,000 or 10,000 and reads that step's batch. A last line has the
samples that each of 4 groups decodes in an epoch of 8 unequal shards.
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import datasets
from torch.utils.data import DataLoader, IterableDataset

import outlast
from outlast.programs.data.open_source import open_source

BATCH_SIZE, STEPS, SAMPLES = 8, (1_000, 10_000), 100_000
decoded = Counter[Any]()


class Plain(IterableDataset):
    """A stream without a state."""

    def __init__(self, size: int = SAMPLES, owner: Any = None) -> None:
        self.size, self.owner, self.position = size, owner, 0

    def __iter__(self) -> Iterator[int]:
        while self.position < self.size:
            self.position += 1
            decoded[self.owner] += 1
            yield self.position
        self.position = 0


class Stateful(Plain):
    """A stream that can be resumed."""

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


def count_rows(batch: dict[str, list[int]]) -> dict[str, list[int]]:
    decoded[None] += len(batch["x"])
    return batch


def library_stream() -> Any:
    """Return a `datasets` stream whose first stage stands for tokenization."""
    rows = datasets.Dataset.from_dict({"x": range(SAMPLES)})
    return rows.to_iterable_dataset(20).map(count_rows, batched=True, batch_size=100)


def rejoin_costs(make: Callable[[], Any]) -> dict[str, float]:
    """Return the cost of rejoining at each of `STEPS`."""
    source, costs = open_source(DataLoader(make(), BATCH_SIZE), 0), {}
    for step in range(1, STEPS[-1] + 1):
        source.commit(0, step, [{}])
        if step in STEPS:
            new = open_source(DataLoader(make(), BATCH_SIZE), 0)
            decoded.clear()
            started = time.process_time()
            new.load_state_dict(source.state_dict())
            new.available(0, step, 1)
            costs |= {f"decoded_{step}": decoded[None], f"cpu_s_{step}": round(time.process_time() - started, 3)}
    return costs


def decodes_per_group(sizes: list[int], groups: int) -> list[int]:
    """Return how many samples each group decodes, if it computes the same share of each step's microbatches."""
    parts = [[Stateful(size, group) for size in sizes] for group in range(groups)]
    sources, start = [open_source(DataLoader(outlast.shards(own), BATCH_SIZE), 0) for own in parts], 0
    while count := max(source.available(0, start, len(sizes)) for source in sources):
        records = [dict[str, Any]() for _ in range(count)]
        for i, record in enumerate(records):
            sources[i * groups // len(sizes)].read(0, start + i, record)
        start += count
        for source in sources:
            source.commit(0, start, records)
    return [decoded[group] for group in range(groups)]


def main() -> None:
    streams = {
        "no state": Plain,
        "state_dict": Stateful,
        "datasets": library_stream,
        "datasets, shuffled": lambda: library_stream().shuffle(seed=0, buffer_size=1000),
    }
    for name, make in streams.items():
        print(json.dumps({"stream": name, **rejoin_costs(make)}), flush=True)
    sizes = [4000 + 80 * (3 * i % 8) for i in range(8)]
    print(json.dumps({"samples": sum(sizes), "decoded_per_group": decodes_per_group(sizes, 4)}))


if __name__ == "__main__":
    main()
