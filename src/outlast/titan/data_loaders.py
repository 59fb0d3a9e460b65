"""Loaders like a torchtitan trainer's own, for any shard, and what this rank has to agree on with the others."""

from collections.abc import Sequence
from contextlib import closing
from typing import Any

import torch
import torch.distributed as dist

from outlast.core.gradients.numerics.rng import derive_seed
from outlast.errors import DataError
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.streams.reader import StreamReader
from outlast.programs.data.streams.worker import STATE_INTERVAL
from outlast.titan import internals
from outlast.titan.data_stream import LoaderReader, LoaderStream


class TrainerLoaders:
    """Builds loaders from a trainer's config, as the trainer has built `trainer.dataloader`.

    Attributes:
        name: The loader's class name.
        rank: This rank's data-parallel rank.
        size: The number of batches in a microbatch.
        is_endless: Whether the config says that the data is repeated forever.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        config = trainer.config.dataloader
        self.name = type(trainer.dataloader).__name__
        self.rank, self._degree = internals.data_parallel(trainer)
        self.size: int = internals.pipeline_microbatches(trainer)
        is_built_in = type(trainer.dataloader).__module__.startswith("torchtitan.")
        sources = getattr(config, "sources", None) or [config]
        is_repeated = all(getattr(each, "infinite", getattr(each, "repeat", False)) for each in sources)
        self.is_endless: bool = is_built_in and is_repeated

    def build(self, shard: int = 0, shards: int = 1) -> Any:
        """Return a new loader for this rank's part of a shard. Shards are divided as torchft divides replicas."""
        arguments = internals.loader_arguments(self._trainer, snapshot_interval=STATE_INTERVAL * self.size)
        split = {"dp_world_size": self._degree * shards, "dp_rank": self._degree * shard + self.rank}
        return self._trainer.config.dataloader.build(tokenizer=self._trainer.tokenizer, **split, **arguments)

    def readers(self, origins: Sequence[Any]) -> list[StreamReader]:
        """Return a reader for each shard, given the loader states at which they start."""
        return [self._reader(self.stream(shard, len(origins), origin), shard) for shard, origin in enumerate(origins)]

    def stream(self, shard: int = 0, shards: int = 1, origin: Any = None) -> LoaderStream:
        """Return the microbatches of this rank's part of a shard, from the loader state `origin` on."""
        return LoaderStream(lambda: self.build(shard, shards), self.size, origin)

    def _reader(self, stream: LoaderStream, shard: int = 0) -> StreamReader:
        """Return a reader of a shard's stream. Ranks with the same data give their loaders the same random numbers."""
        seed = (self._trainer.config.debug.seed or 0) % 2**64
        return LoaderReader(stream, derive_seed(seed, self._degree * shard + self.rank), self.name)

    def check_rebuilt(self) -> int:
        """Check that a new loader starts as the trainer's does, which is used up. Return a hash of all ranks' starts.

        Raises:
            DataError: It doesn't.
        """
        own, rebuilt = map(self._hash_first, (LoaderStream(lambda: self._trainer.dataloader, self.size), self.stream()))
        if self._sum_over_ranks(int(own != rebuilt)):
            raise DataError(
                f"trainer.dataloader ({self.name}) starts with other batches than a new loader from config.dataloader: "
                "expected the same, because every group builds its own; give the loader a fixed seed, and choose it "
                "through config.dataloader instead of assigning it"
            )
        return self._sum_over_ranks(hash_batch([self.rank, rebuilt]) >> 24)

    def has_any_run_out(self, has_run_out: bool) -> bool:
        """Return whether any rank of the group has run out of data. All of them must call it."""
        return has_run_out if self.is_endless else bool(self._sum_over_ranks(int(has_run_out)))

    def _hash_first(self, stream: LoaderStream) -> int | None:
        with closing(stream):
            return next((hash_batch(batches) for batches, _ in self._reader(stream).read(0)), None)

    def _sum_over_ranks(self, value: int) -> int:
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return value
        total = torch.tensor(value, device=getattr(self._trainer, "engine", self._trainer).device)
        dist.all_reduce(total)
        return int(total)
