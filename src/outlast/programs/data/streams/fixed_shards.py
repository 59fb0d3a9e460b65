"""`outlast.shards`: a stream made of fixed parts, so that each group decodes only the parts that it trains on."""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from torch.utils.data import IterableDataset, get_worker_info

from outlast.errors import DataError, exit_for_error


def shards(parts: Iterable[Iterable[Any]]) -> "Shards":
    """Combine streams that hold different samples into one, of which each group reads only its share.

        data = outlast.shards(DataLoader(stream.shard(8, i), 16) for i in range(8))
        data = DataLoader(outlast.shards(stream.shard(8, i) for i in range(8)), 16)  # the same

    Batch `i` of an epoch comes from shard `i % 8`, or, if that has ended, from the next one that hasn't. So every
    sample is used once, and the batches don't depend on the number of groups. Groups save work if the number of
    microbatches in a step is a multiple of the number of shards, ideally equal to it.

    Args:
        parts: The shards. They yield batches, or samples if the result is a `DataLoader`'s dataset. That loader makes
            each batch from one shard, and if it has workers, starts one for each shard.
    """
    is_collection = isinstance(parts, Iterable) and not isinstance(parts, IterableDataset | Mapping | str)
    listed = list(parts) if is_collection else []
    wrong = [part for part in listed if isinstance(part, Mapping | str) or not isinstance(part, Iterable)]
    if wrong or not listed:
        found = f"a {type(wrong[0]).__name__} as a shard" if wrong else "no shards" if is_collection else "one object"
        raise exit_for_error(
            DataError(f"outlast.shards was given {found}: expected a list of loaders or iterable datasets")
        )
    return Shards(listed)


class Shards(IterableDataset[Any]):
    """The result of `outlast.shards`. Iterating over it interleaves the shards' items."""

    def __init__(self, parts: list[Any]) -> None:
        self.parts = parts

    def set_epoch(self, epoch: int) -> None:
        """Call `set_epoch` on each shard that has it, or on its dataset."""
        for part in self.parts:
            owner = part if hasattr(part, "set_epoch") else getattr(part, "dataset", None)
            if set_epoch := getattr(owner, "set_epoch", None):
                set_epoch(epoch)

    def __iter__(self) -> Iterator[Any]:
        if (info := get_worker_info()) and info.num_workers > 1:
            raise DataError(
                f"outlast.shards is read by {info.num_workers} workers of a plain DataLoader, which would repeat its "
                "samples: expected at most one; give the loader to outlast.run, or set num_workers=1"
            )
        iterators = [iter(part) for part in self.parts]
        for index in itertools.count():
            for shard in shard_order(index, len(self.parts)):
                try:
                    item = next(iterators[shard])
                except StopIteration:
                    iterators[shard] = iter(())
                    continue
                yield item
                break
            else:
                return


def shard_order(index: int, count: int) -> Iterator[int]:
    """Yield the shards in the order in which they are asked for an epoch's batch `index`."""
    return ((index + offset) % count for offset in range(count))
