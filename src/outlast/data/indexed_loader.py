"""`outlast.batches`: random access to a dataset's batches by number, for custom training loops."""

import itertools
import struct
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, TypedDict, Unpack

import torch
import xxhash
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, SequentialSampler

from outlast.data.dataset_snapshot import DatasetSnapshot
from outlast.data.loader_workers import CPU, BatchRequest, PrefetchPool, isolated_rng, load_batch, pin_batch
from outlast.errors import DataError, UserError, exit_for_error
from outlast.numerics.rng import seed_all

_EPOCH = -1
"""A marker mixed into the seed of each epoch's sample order, so that it differs from the seeds of batches."""


class LoaderOptions(TypedDict, total=False):
    """The `DataLoader` keyword arguments that `outlast.batches` accepts."""

    batch_size: int | None
    shuffle: bool
    sampler: Iterable[Any]
    batch_sampler: Iterable[Any]
    num_workers: int
    collate_fn: Callable[[list[Any]], Any]
    pin_memory: bool
    drop_last: bool
    timeout: float
    worker_init_fn: Callable[[int], None]
    multiprocessing_context: Any
    prefetch_factor: int
    persistent_workers: bool


def batches(data: Any, *, seed: int = 0, **options: Unpack[LoaderOptions]) -> "Batches":
    """Return an endless sequence of batches, indexed by microbatch number, that is the same on every replica group.

        batches = outlast.batches(DataLoader(dataset, 16, shuffle=True, num_workers=2), seed=1)
        batches = outlast.batches(dataset, batch_size=16, num_workers=2, seed=1)  # the same

        for microbatch in step:
            x, y = batches[microbatch.number]

    After `len(batches)` batches the next epoch begins, in a new order if the loader shuffles. A number always yields
    the same batch. That includes random augmentation and masking, if they draw from the global generators of Python,
    NumPy or torch (on the CPU). There is no state to checkpoint. The loader's `num_workers` processes prefetch, and one
    more loads the batches that weren't predicted. Unless they are persistent, the workers restart for each epoch and
    whenever an attribute of the dataset changes, so `dataset.set_epoch(epoch)` reaches them.

    Args:
        data: A `DataLoader`, or a map-style dataset with a length.
        seed: The seed of the sample orders and of random augmentation. The loader's `generator` isn't used.
        options: `DataLoader` arguments, if `data` is a dataset. Unlike there, `shuffle` defaults to True.
    """
    try:
        return Batches(_loader(data, options), seed)
    except UserError as e:
        raise exit_for_error(e) from None


class Batches:
    """An endless sequence of a loader's batches, indexed by number from 0. Its `len` is that of one epoch.

    Create one with `outlast.batches`.

    Args:
        loader: Defines the batches and how they are loaded.
        seed: The seed of the sample orders and of random augmentation.

    Raises:
        DataError: The loader's batches can't be accessed by number.
    """

    __iter__ = None  # otherwise Python would iterate through __getitem__, and never stop

    def __init__(self, loader: "DataLoader[Any]", seed: int = 0) -> None:
        self._loader, self._seed = loader, seed % 2**64
        self._orders = SampleOrders(loader, self._seed)
        # Persistent workers start now, so that they have the initial dataset in a resumed process too.
        self._pool = PrefetchPool(loader) if loader.num_workers and loader.persistent_workers else None
        self._epoch: int | None = None
        self._snapshot = DatasetSnapshot(loader)

    def __len__(self) -> int:
        return len(self._orders)

    def __getitem__(self, number: int) -> Any:
        if number < 0:
            raise DataError(f"batches[{number}]: expected a non-negative batch number, such as microbatch.number")
        epoch = number // len(self)
        self._enter(epoch)
        if self._loader.num_workers:
            self._pool = self._pool or PrefetchPool(self._loader)
            return self._pool.get(number, self._request, range(epoch * len(self), (epoch + 1) * len(self)))
        with isolated_rng():
            batch = load_batch(self._loader.dataset, self._loader.collate_fn, self._request(number))
        return pin_batch(batch) if self._loader.pin_memory else batch

    def refresh(self) -> None:
        """Make a change to the dataset or sampler take effect with the next batch.

        Drops prefetched batches and sample orders, and restarts the workers unless they are persistent.
        """
        self._epoch = self._epoch or 0
        self._orders.clear()
        self._drop_prefetched()

    def close(self) -> None:
        """Stop the loader's worker processes and threads, and wait for them. Reading another batch restarts them."""
        pool, self._pool = self._pool, None
        if pool:
            pool.close()

    def _drop_prefetched(self) -> None:
        if self._pool and self._loader.persistent_workers:
            self._pool.discard()
        else:
            self.close()

    def _enter(self, epoch: int) -> None:
        """Switch to an epoch, and drop the prefetched batches if the epoch or the dataset has changed."""
        dataset = self._loader.dataset
        if self._epoch is None and epoch and hasattr(dataset, "set_epoch") and self._snapshot.is_current():
            warnings.warn(
                f"the first batch read is in epoch {epoch}, but {type(dataset).__name__}.set_epoch seems not to have "
                "been called. A resumed run starts in mid-epoch, so call set_epoch(microbatch.number // "
                "len(batches)) before every batch",
                stacklevel=3,
            )
        if self._loader.num_workers and (epoch != self._epoch or not self._snapshot.is_current()):
            self._drop_prefetched()
            self._snapshot = DatasetSnapshot(self._loader)
        self._epoch = epoch

    def _request(self, number: int) -> BatchRequest:
        return BatchRequest(
            _derive_seed(self._seed, number), self._orders[number], self._loader.batch_sampler is not None
        )


class SampleOrders:
    """The sample indices of each batch, as a pure function of its number, the loader's sampler and the seed.

    The order of a `RandomSampler` takes 8 bytes per sample, and that of a `SequentialSampler` none. For any other
    sampler, the epoch's output is kept as a list.

    Args:
        loader: The loader whose sampler is used.
        seed: The seed from which each epoch's seed is derived.
    """

    def __init__(self, loader: "DataLoader[Any]", seed: int) -> None:
        self._seed = seed
        self._sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        self._inner: Any = self._sampler
        self._batch_size = 0
        if type(self._sampler) is BatchSampler:
            self._inner, self._batch_size = self._sampler.sampler, self._sampler.batch_size
        self._is_builtin = type(self._inner) is SequentialSampler or (
            type(self._inner) is RandomSampler
            and not self._inner.replacement
            and self._inner.num_samples <= len(self._inner.data_source)
        )
        self._cached = dict[int, Sequence[Any]]()
        try:
            self._length = len(self._sampler)
        except TypeError:
            raise DataError(
                f"{self._name} has no length: expected a sampler with finite epochs; define its __len__"
            ) from None
        if not self._length:
            raise DataError("the loader has no batch: expected at least one per epoch; check batch_size and drop_last")
        if any(getattr(sampler, "num_replicas", 1) > 1 for sampler in _with_inner(self._sampler)):
            raise DataError(
                f"{self._name} gives each rank different samples: expected a sampler over the entire dataset, because "
                "outlast divides the batches among groups and ranks itself; remove the sampler and use shuffle=True"
            )
        if not self._is_builtin and self._sampled_order(0) != self._sampled_order(0):
            raise DataError(
                f"{self._name} gave two orders for the same epoch: expected a sampler that can be seeded; make the "
                "sampler draw from torch's global generator or its own `generator`, or define `set_epoch` on it"
            )

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, number: int) -> Any:
        """Return the sample indices of a batch, or a single index if the loader doesn't batch."""
        epoch, index = divmod(number, self._length)
        if epoch not in self._cached:
            if len(self._sampler) != self._length:
                raise DataError(
                    f"the loader has {len(self._sampler)} batches in epoch {epoch} and had {self._length} at the "
                    "start: expected epochs of equal length, so that a batch number determines its epoch"
                )
            last = [*self._cached.items()][-1:]  # a step may span two epochs
            self._cached = dict(
                [*last, (epoch, self._builtin_order(epoch) if self._is_builtin else self._sampled_order(epoch))]
            )
        order, size = self._cached[epoch], self._batch_size
        if not self._is_builtin:
            return order[index]
        return [int(i) for i in order[index * size : (index + 1) * size]] if size else int(order[index])

    def clear(self) -> None:
        """Forget the cached sample order of each epoch, because the sampler may have changed."""
        self._cached.clear()

    def _builtin_order(self, epoch: int) -> Any:
        count = len(self._inner.data_source)
        if type(self._inner) is SequentialSampler:
            return range(count)
        generator = torch.Generator().manual_seed(_derive_seed(self._seed, _EPOCH, epoch))
        return torch.randperm(count, generator=generator)[: self._inner.num_samples].numpy()

    def _sampled_order(self, epoch: int) -> Sequence[Any]:
        """Return one epoch's sample order from a custom sampler, by seeding the sampler and iterating over it."""
        seed = _derive_seed(self._seed, _EPOCH, epoch)
        with isolated_rng(), ExitStack() as cleanup:
            seed_all(seed, CPU)
            for sampler in _with_inner(self._sampler):
                if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
                    cleanup.callback(generator.set_state, generator.get_state())
                    generator.manual_seed(seed)
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            drawn = itertools.islice(self._sampler, self._length + 1)
            order = [batch.tolist() if hasattr(batch, "tolist") else batch for batch in drawn]
        if len(order) != self._length:
            found = "more" if len(order) > self._length else str(len(order))
            raise DataError(
                f"{self._name} yielded {found} in epoch {epoch}, but its length is {self._length}: expected epochs of "
                "that length, so that a batch number determines its epoch; make its __len__ and __iter__ agree"
            )
        return order

    @property
    def _name(self) -> str:
        return type(self._inner).__name__


def _with_inner(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps."""
    while sampler is not None:
        yield sampler
        sampler = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))


def _derive_seed(seed: int, *position: int) -> int:
    """Derive the seed of one batch or one epoch's order from the base seed."""
    return xxhash.xxh3_64_intdigest(struct.pack(f"<{len(position)}q", *position), seed=seed)


def _loader(data: Any, options: LoaderOptions) -> "DataLoader[Any]":
    """Return the given loader, or build one for a dataset. Raise a `DataError` if the data is unsuitable."""
    if isinstance(data, DataLoader) and options:
        raise DataError(
            f"outlast.batches(loader, {next(iter(options))}=…): options need a dataset, but a DataLoader was given; "
            "set the option on the DataLoader instead"
        )
    dataset: Any = data.dataset if isinstance(data, DataLoader) else data
    if isinstance(dataset, IterableDataset) or not (hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")):
        raise DataError(
            f"outlast.batches was given {type(dataset).__name__}, which can only be read in order: expected a dataset "
            "with __len__ and __getitem__, because any group may need any batch; a list works if it fits in memory"
        )
    if isinstance(data, DataLoader):
        return data
    if not len(dataset):
        raise DataError("outlast.batches was given a dataset without samples: expected at least one")
    if not {"shuffle", "sampler", "batch_sampler"} & options.keys():
        options["shuffle"] = True
    try:
        return DataLoader(dataset, **options)
    except (TypeError, ValueError) as e:
        raise DataError(f"outlast.batches: DataLoader rejected the options: {e}") from None
