"""The training loaders' batches by epoch and index. Uses private names of Lightning."""

import math
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from outlast.errors import ConfigError
from outlast.frameworks.ddp_sampling import DdpSampling
from outlast.lightning.data.loader_sources import open_loaders
from outlast.lightning.ranks.multiplied_batches import device_multiplier
from outlast.lightning.ranks.rank_strategy import call_in_own_view, has_rank_loop, num_loop_ranks
from outlast.programs.data.batch_contents import tensors_in
from outlast.programs.data.batch_source import BatchSource
from outlast.programs.data.open_source import as_loader


class TrainingData:
    """Provides the batches of Lightning's training loaders by epoch and index.

    Args:
        loop: Lightning's fit loop, after `setup_data`.
        seed: The seed of the sample order and of random augmentation.
        sampling: Whether the batches are those of DDP's ranks.

    Attributes:
        loaders: The training loaders. A sequence of batches is wrapped in a DataLoader.
        source: Their batches, in the structure that `training_step` receives.
        num_ranks: How many consecutive batches of the source belong to one batch of Lightning's loop. It is 1 except
            in the rank loop.

    Raises:
        UserError: The groups can't read the same batches.
    """

    def __init__(self, loop: Any, seed: int, sampling: DdpSampling) -> None:
        self._loop = loop
        self._trainer = loop.trainer
        self._seed = seed
        self.sampling = sampling
        self.loaders = [as_loader(loader) for loader in loop._combined_loader.flattened]
        self.loader = self.loaders[0]
        self.num_ranks = num_loop_ranks(self._trainer) if has_rank_loop(self._trainer) else 1
        self._open()
        self.source.refresh()

    def _open(self) -> None:
        num_turns = device_multiplier(self._trainer) if self.sampling.num_ranks > 1 else 1
        self.source: BatchSource = open_loaders(self._loop, self.loaders, self._seed, num_turns)
        self._lengths = self._loader_lengths()
        if has_rank_loop(self._trainer):  # a dataset that asks the trainer must not keep only rank 0's samples
            for name in ("available", "read", "prefetch", "commit", "load_state_dict"):
                setattr(self.source, name, partial(call_in_own_view, self._trainer, getattr(self.source, name)))

    def _loader_lengths(self) -> list[int]:
        return [len(loader) for loader in filter(_is_map_style, self.loaders)]

    @property
    def length(self) -> int:
        """The number of batches that Lightning's loop has in this epoch."""
        return math.ceil(self.num_batches / self.num_ranks)

    @property
    def num_batches(self) -> int:
        """The number of the source's batches that this epoch trains on."""
        if not self.source.is_indexed or self.source.length is None:
            raise ConfigError("a training loader can only be read in order: expected a map-style dataset")
        return min(self.source.length, self._loop.max_batches * self.num_ranks)

    def enter(self, epoch: int) -> None:
        """Make an epoch's batches and their order reflect what hooks have changed in the datasets or the samplers."""
        if self.source.is_indexed and self._loader_lengths() != self._lengths:
            self.source.close()
            self._open()
        self.source.refresh()
        if self.source.is_indexed:
            self.source.available(epoch, 0, 1)

    def first_batch(self) -> Any:
        """Return the run's first batch for the fingerprint, which omits the structure around a single loader."""
        batch = self.source.read(0, 0, {})
        return self._loop._combined_loader._spec.flatten_up_to(batch)[0] if len(self.loaders) == 1 else batch

    def close(self) -> None:
        """Stop the loaders' worker processes."""
        self.source.close()

    def transfer(self, batch: Any) -> Any:
        """Move a batch to the device, through the module's hooks."""
        batch = self._trainer.precision_plugin.convert_input(batch)
        batch = self._trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        return self._trainer.strategy.batch_to_device(batch, dataloader_idx=0)


class UnreadBatch:
    """Takes a batch's place in Lightning's loop if no hook receives it, because another group may compute it.

    Attributes:
        read: Returns the batch on the device, which its first call loads.
    """

    def __init__(self, load: Callable[[], Any]) -> None:
        self.read = cache(load)

    def __iter__(self) -> Iterator[Any]:
        """Yield the batch, for Lightning's inference of the batch size in `self.log`."""
        yield self.read()


def _is_map_style(loader: Any) -> bool:
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def batch_signature(batch: Any) -> list[Any]:
    """Return a value that changes when a hook replaces or writes to a tensor of a batch."""
    # It holds the tensors, so that a replacement can't get the same id.
    return [(id(t), 0 if t.is_inference() else t._version, t) for t in tensors_in(batch)]
