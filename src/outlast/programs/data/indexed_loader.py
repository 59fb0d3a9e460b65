"""`outlast.batches`: random access to a dataset's batches by number, for custom training loops."""

import warnings
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, TypedDict, Unpack
from weakref import WeakSet

from torch.utils.data import DataLoader, Dataset, IterableDataset

from outlast.core.gradients.numerics.rng import derive_seed
from outlast.core.parallel import Ranks
from outlast.errors import DataError, exit_on_user_error
from outlast.programs.data.batch_loading import BatchRequest, isolated_rng, load_batch, pin_batch
from outlast.programs.data.batch_source import ExpectedReads
from outlast.programs.data.custom_iteration import apply_iter, is_per_batch, overrides
from outlast.programs.data.dataset_snapshot import DatasetSnapshot
from outlast.programs.data.epoch_order import EpochOrder
from outlast.programs.data.private_generators import PrivateGenerators
from outlast.programs.data.read_check import ReadCheck, UnrepeatableRead
from outlast.programs.data.sample_orders import SampleOrders
from outlast.programs.state.tracking.objects import Wrapper
from outlast.utils.messages.log import logger

if TYPE_CHECKING:
    from outlast.programs.data.loader_workers import PrefetchPool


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
    NumPy or torch, or from those of the dataset, its transforms or the collate function, which are seeded
    for each batch too. There is no state to checkpoint.

    The loader's `num_workers` processes prefetch, and one more loads the batches that weren't predicted. Unless they
    are persistent, the workers restart for each epoch and whenever an attribute of the dataset changes, so
    `dataset.set_epoch(epoch)` reaches them.

    If the sampler's `len` is an estimate, each epoch has the batches that the sampler really yields, and
    `len(batches)` counts those of the first.

    Args:
        data: A `DataLoader`, or a map-style dataset with a length.
        seed: The seed of the sample orders and of random augmentation. The loader's `generator` isn't used.
        options: `DataLoader` arguments, if `data` is a dataset. Unlike there, `shuffle` defaults to True.
    """
    with exit_on_user_error():
        result = Batches(_loader(data, options), seed)
    result.warn_of_bypass("pass the loader as outlast.run(data=…)")
    Batches.numbered.add(result)
    return result


class Batches(Wrapper):
    """An endless sequence of a loader's batches, indexed by number from 0. Its `len` is that of the first epoch.

    Create one with `outlast.batches`.

    Args:
        loader: Defines the batches and how they are loaded.
        seed: The seed of the sample orders and of random augmentation.
        ranks: The ranks that construct this and enter each epoch together, if any do.

    Attributes:
        bypasses_iter: Whether the loader's class iterates in a way that reading by index can't reproduce.
        added_length: See `SampleOrders`.

    Raises:
        DataError: The loader's batches can't be accessed by number.
    """

    _wrapped_attribute = "_loader"
    __iter__ = None  # otherwise Python would iterate through __getitem__, and never stop
    numbered: ClassVar[WeakSet["Batches"]] = WeakSet()
    """The results of `outlast.batches`, which a run compares between its ranks."""
    on_unrepeatable: ClassVar[Callable[[UnrepeatableRead], None] | None] = None
    """Receives a loader's first finding. A run sets it, and outside a run, reads aren't checked."""

    def __init__(self, loader: "DataLoader[Any]", seed: int = 0, ranks: Ranks | None = None) -> None:
        self._loader = loader
        self._seed = seed % 2**64
        ranks = ranks or Ranks()
        self._orders = SampleOrders(loader, self._seed, ranks)
        self._batches = BatchLoader(
            loader, BatchRequest(self._seed, self._orders.example, loader.batch_sampler is not None), ranks
        )
        # Persistent workers start now, so that they have the initial dataset in a resumed process too.
        self._pool = self._new_pool() if loader.num_workers and loader.persistent_workers else None
        self._epoch: int | None = None
        self._is_reported = False
        self._snapshot = DatasetSnapshot(loader)
        self.added_length = self._orders.added_length
        self._applies_iter = False
        self._applies_iter = overrides(loader) and is_per_batch(loader, self.peek)
        self.bypasses_iter = overrides(loader) and not self._applies_iter

    def __len__(self) -> int:
        return self._orders.first_length

    def __getitem__(self, number: int) -> Any:
        if number < 0:
            raise DataError(f"batches[{number}]: expected a non-negative batch number, such as microbatch.number")
        epoch, index = self._orders.locate(number)
        dataset = self._loader.dataset
        if self._epoch is None and epoch and hasattr(dataset, "set_epoch") and self._snapshot.is_current():
            warnings.warn(
                f"the first batch read is in epoch {epoch}, but {type(dataset).__name__}.set_epoch seems not to have "
                "been called. A resumed run starts in mid-epoch, so call set_epoch(microbatch.number // "
                "len(batches)) before every batch",
                stacklevel=2,
            )
        return self.read(epoch, index)

    def epoch_length(self, epoch: int) -> int:
        """Return the number of batches that the sampler yields in an epoch, whatever its `len` says."""
        return self._orders.order(epoch).length

    def read(self, epoch: int, index: int) -> Any:
        """Return a batch by its epoch and its index within that epoch."""
        order = self._enter(epoch)
        if self._loader.num_workers:
            self._pool = self._pool or self._new_pool()
            batch, finding = self._pool.get(index, partial(self._request, order), order.length)
        else:
            with isolated_rng():
                batch, finding = self._batches[self._request(order, index)]
            batch = pin_batch(batch) if self._loader.pin_memory else batch
        if finding and (report := self._report):
            report(finding)
            self._is_reported = True
        return apply_iter(self._loader, batch, derive_seed(order.batch_seed(index))) if self._applies_iter else batch

    def prefetch(self, epoch: int, reads: ExpectedReads) -> None:
        """Have the workers, if there are any, load these batches instead of guessing from the earlier reads."""
        if self._loader.num_workers:
            order = self._enter(epoch)
            self._pool = self._pool or self._new_pool()
            self._pool.expect(reads, partial(self._request, order), order.length)

    def peek(self, count: int) -> list[Any]:
        """Return up to `count` of the first batches, without fixing the first epoch's order or workers."""
        epoch = self._epoch
        first = [self.read(0, index) for index in range(min(count, len(self)))]
        self.refresh()
        self._epoch = epoch
        return first

    def warn_of_bypass(self, remedy: str) -> None:
        """Log a warning if the loader's own iteration has no effect."""
        if self.bypasses_iter:
            name = type(self._loader).__name__
            logger.warning(f"warning: batches are read by index, so the way {name} iterates has no effect: {remedy}")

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

    @property
    def _report(self) -> Callable[[UnrepeatableRead], None] | None:
        return None if self._is_reported else Batches.on_unrepeatable

    def _request(self, order: EpochOrder, index: int) -> BatchRequest:
        is_batch = self._loader.batch_sampler is not None
        return BatchRequest(order.batch_seed(index), order[index], is_batch, order.epoch if self._report else None)

    def _new_pool(self) -> "PrefetchPool":
        from outlast.programs.data.loader_workers import PrefetchPool

        return PrefetchPool(self._loader, self._batches)

    def _drop_prefetched(self) -> None:
        if self._pool and self._loader.persistent_workers:
            self._pool.discard()
        else:
            self.close()

    def _enter(self, epoch: int) -> EpochOrder:
        """Return an epoch's order, and drop the prefetched batches if the epoch or the dataset has changed."""
        if self._loader.num_workers and (epoch != self._epoch or not self._snapshot.is_current()):
            self._drop_prefetched()
            self._snapshot = DatasetSnapshot(self._loader)
        self._epoch = epoch
        self._batches.set_collate_fn(self._loader.collate_fn)
        return self._orders.order(epoch)


class BatchLoader(Dataset[Any]):
    """Returns the collated batch when indexed with a `BatchRequest`, in this process or as a worker's dataset.

    It loads one batch when it is constructed, as worker 0 if the loader has workers, to learn the user's seeds of the
    generators that `worker_init_fn` or a first use creates.

    Args:
        loader: Provides the dataset, the collate function and the worker options.
        first: The request for that batch, which must be the same in all processes.
        ranks: The ranks that construct this together, and all take the seeds of rank 0.
    """

    def __init__(self, loader: "DataLoader[Any]", first: BatchRequest, ranks: Ranks) -> None:
        self.dataset = loader.dataset
        self._collate_fn = [loader.collate_fn]
        self._first = first
        self._generators = PrivateGenerators(self.dataset, self._collate_fn)
        self._is_new_worker = bool(loader.num_workers)
        self._check = ReadCheck()
        if loader.num_workers:
            from outlast.programs.data.loader_workers import (
                load_user_seeds,  # only a loader with workers loads their code
            )

            self._generators.user_seeds = load_user_seeds(loader, self)
        else:
            with isolated_rng():
                self[None]
        self._generators.user_seeds = ranks.first(self._generators.user_seeds)

    def set_collate_fn(self, collate_fn: Callable[[Any], Any]) -> None:
        """Follow a script that replaces its loader's collate function."""
        self._collate_fn[0] = collate_fn

    def __getitem__(self, request: BatchRequest | None) -> Any:
        """Return a batch and the finding of `ReadCheck` if it has one, or for None, the user's seeds."""
        load = partial(load_batch, self.dataset, self._collate_fn[0])
        if request is None:
            return self._generators.record_seeds(partial(load, self._first))
        if self._is_new_worker and self._generators.user_seeds:
            self._is_new_worker = False
            with suppress(Exception):  # what a dataset draws at its first use must not depend on the worker's batch
                self._generators.call(partial(load, self._first), 0)
        seeded_load = partial(self._generators.call, partial(load, request), request.seed)
        if request.checked_epoch is None:
            return seeded_load(), None
        roots = {"dataset": self.dataset, "collate_fn": self._collate_fn[0]}
        return self._check.read(seeded_load, roots, request.checked_epoch)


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
            "with __len__ and __getitem__, because any group may need any batch; give a stream to outlast.run(data=…)"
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
