"""The `BatchSource` of a module's training loaders. Uses private names of Lightning."""

import copy
import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any, cast

import torch
import xxhash
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients.numerics.rng import seed_all
from outlast.errors import ConfigError
from outlast.frameworks.rejection import reject_undividable
from outlast.frameworks.starting_point import run_dir_in
from outlast.lightning.data.combined_source import MODES, PASS_STRIDE, CombinedSource
from outlast.lightning.hooks import inherits
from outlast.lightning.ranks.ddp_ranks import deal_to_turns, with_distributed_sampler
from outlast.lightning.ranks.rank_strategy import has_rank_loop
from outlast.programs.data.batch_loading import isolated_rng
from outlast.programs.data.batch_source import BatchSource, ExpectedReads
from outlast.programs.data.open_source import open_source, was_read_by_index
from outlast.programs.data.private_generators import PrivateGenerators
from outlast.programs.data.sample_orders import has_exact_length
from outlast.programs.data.sampler_snapshot import SamplerSnapshot
from outlast.programs.state.tracking.objects import Wrapper
from outlast.utils.patching import replaced


def open_loaders(loop: Any, loaders: Sequence[Any], seed: int, num_turns: int = 1) -> BatchSource:
    """Return a source of the batches that `training_step` receives. In the rank loop, the ranks take them in turn.

    Args:
        loop: Lightning's fit loop, after `setup_data`.
        loaders: The flattened training loaders.
        seed: The seed of the sample order and of random augmentation.
        num_turns: The number of DDP ranks for which each device works in turns; see `ddp_ranks`.

    Raises:
        UserError: The groups can't read the same batches.
    """
    combined = loop._combined_loader
    if combined._mode not in MODES:
        raise ConfigError(
            f"the training loaders have the mode {combined._mode!r}, which Lightning can't train on: expected one of "
            f"{', '.join(MODES)}"
        )
    strategy = loop.trainer.strategy
    cycles = combined._mode == "max_size_cycle" and len(loaders) > 1
    was_indexed = _was_read_by_index(loop.trainer)

    def open_loader(i: int, device: int | None) -> BatchSource:
        loader = loaders[i]
        own_seed = seed + (i << 32)
        if num_turns > 1 and loader is combined.flattened[i]:  # Lightning leaves a sequence of batches alone
            loader = with_distributed_sampler(loop.trainer, loader, seed)
        if has_rank_loop(loop.trainer) and count_shards(loader) > 1:
            _check_sharded(loader, count_shards(loader))
            loader = _with_sampler(loader, _InterleavedSampler(_sampler(loader), own_seed, count_shards(loader)))
        else:
            loader = _with_epoch_sampler(loader, own_seed, device, num_turns, cycles)
        if device is not None:  # or each process would start the workers of all devices, and not only of those it reads
            vars(loader)["persistent_workers"] = False
        device_seed = own_seed + ((device or 0) << 48)
        return open_source(loader, device_seed, was_indexed=was_indexed or device is not None)

    def open_device(device: int | None) -> BatchSource:
        sources = [open_loader(i, device) for i in range(len(loaders))]
        is_single = combined._spec.is_leaf()
        return sources[0] if is_single else CombinedSource(sources, combined._mode, combined._spec.unflatten)

    if has_rank_loop(loop.trainer) or not inherits(strategy, ["DeviceStrategy"]) or strategy.world_size == 1:
        return open_device(None)
    for loader in loaders:
        _check_sharded(loader, strategy.world_size)
    return _DeviceSources([open_device(device) for device in range(strategy.world_size)], strategy)


def snapshot_unseeded_samplers(loaders: Sequence[Any]) -> list[SamplerSnapshot]:
    """Return a snapshot of each sampler that has a generator which the operating system has seeded."""
    return [
        SamplerSnapshot(_sampler(loader), loader.dataset)
        for loader in loaders
        if isinstance(loader, DataLoader) and not has_exact_length(loader)
        if None in PrivateGenerators(_sampler(loader)).record_seeds().values()
    ]


def _was_read_by_index(trainer: Any) -> bool:
    """Return whether the run that a trainer resumes has read its data by index."""
    root = Path(trainer.default_root_dir)
    if launched := launch_context.run_dir:
        return was_read_by_index(launched)
    if root.resolve() == Path.cwd():  # the default directory holds the runs of many experiments
        return False
    return was_read_by_index(run_dir_in(root))


def _with_epoch_sampler(loader: Any, seed: int, device: int | None, num_turns: int, cycles: bool) -> Any:
    """Return a loader with an `_EpochSampler` if devices, turns or cycling need one, or else the loader itself."""
    is_dealt = num_turns > 1 and isinstance(getattr(loader, "sampler", None), DistributedSampler)
    if device is not None or is_dealt or (cycles and _needs_epoch(loader)):
        sampler = _EpochSampler(_sampler(loader), seed, device, num_turns if is_dealt else 1)
        return _with_sampler(loader, sampler)
    return loader


def unsharded(loader: Any) -> Any:
    """Return a loader whose `DistributedSampler`, if it has one, covers all samples."""
    return resharded(loader, 1)


def resharded(loader: Any, num_shards: int) -> Any:
    """Return a loader whose `DistributedSampler`, if it has one, yields the first of this many shards."""
    if not isinstance(loader, DataLoader):
        return loader
    inner = [copy.copy(sampler) for sampler in _with_inner(_sampler(loader))[:2]]
    shard = inner[-1] if type(inner[0]) is BatchSampler else inner[0]
    if not isinstance(shard, DistributedSampler) or shard.num_replicas == num_shards:
        return loader
    if num_shards > 1 and type(shard) is not DistributedSampler:  # a subclass may derive more from that number
        return loader
    shard.rank = 0
    shard.num_replicas = num_shards
    share = len(cast(Any, shard.dataset)) / num_shards
    shard.num_samples = math.floor(share) if getattr(shard, "drop_last", False) else math.ceil(share)
    shard.total_size = shard.num_samples * num_shards
    if shard is not inner[0]:
        inner[0].sampler = shard
    return _with_sampler(loader, inner[0])


def count_shards(loader: Any) -> int:
    """Return among how many ranks a loader's sampler divides the samples."""
    samplers = _with_inner(_sampler(loader)) if isinstance(loader, DataLoader) else []
    return next((sampler.num_replicas for sampler in samplers if _is_shard(sampler)), 1)


def has_readable_shards(loader: Any) -> bool:
    """Return whether a loader's sampler divides the samples among ranks, and one process can read each rank's."""
    try:
        _check_sharded(loader, count_shards(loader))
    except ConfigError:
        return False
    return True


def _check_sharded(loader: Any, devices: int) -> None:
    """Raise a `ConfigError` unless each device's share of a loader can be read by changing its sampler's `rank`."""
    remedy = "or set devices=1 and use more groups with --data-parallel"
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        reject_undividable(
            f"a training loader is streamed to {devices} devices: expected a map-style dataset, {remedy}"
        )
    sampler = _sampler(loader)
    shards = [*filter(_is_shard, _with_inner(sampler))]
    if [shard.num_replicas for shard in shards] != [devices]:
        reject_undividable(
            f"a training loader has no DistributedSampler for {devices} devices: return a DataLoader and set "
            f"use_distributed_sampler=True, {remedy}"
        )
    first, second = (repr(_EpochSampler(sampler, 0, device).order(8)) for device in (0, 1))
    if first == second and type(shards[0]).__name__ not in ("DistributedSampler", "DistributedSamplerWrapper"):
        raise ConfigError(
            "a training loader's sampler gives the same batches whatever its `rank` is set to: expected one that reads "
            f"`rank` in __iter__, as DistributedSampler does, {remedy}"
        )


def _is_shard(sampler: Any) -> bool:
    return hasattr(sampler, "rank") and getattr(sampler, "num_replicas", 1) > 1


def _sampler(loader: "DataLoader[Any]") -> Any:
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def _with_sampler(loader: "DataLoader[Any]", sampler: Any) -> "DataLoader[Any]":
    changed = copy.copy(loader)
    vars(changed)["sampler" if loader.batch_sampler is None else "batch_sampler"] = sampler
    return changed


def _with_inner(sampler: Any) -> list[Any]:
    """Return a sampler and those that it wraps."""
    inner = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))
    if inherits(sampler, ["DistributedSamplerWrapper"]):
        inner = sampler.dataset._sampler
    return [sampler, *([] if inner is None else _with_inner(inner))]


def _needs_epoch(loader: Any) -> bool:
    """Return whether a loader's sampler has `set_epoch`, and covers the entire dataset."""
    samplers = _with_inner(_sampler(loader)) if isinstance(loader, DataLoader) else []
    return any(hasattr(s, "set_epoch") for s in samplers) and not any(map(_is_shard, samplers))


class _EpochSampler(Wrapper):
    """A sampler wrapper that gives one device's batches, and the trainer's epoch in every pass of a loader that cycles.

    Args:
        sampler: The loader's sampler.
        seed: The seed of its random draws, which is the same for all devices so that their shares don't overlap.
        device: The `rank` of a distributed sampler.
        num_turns: The number of consecutive batches among which the samples are dealt out.
    """

    _wrapped_attribute = "_samplers"

    def __init__(self, sampler: Any, seed: int, device: int | None, num_turns: int = 1) -> None:
        self._samplers = _with_inner(sampler)
        self._seed = seed
        self._device = device
        self._epoch = 0
        self._num_turns = num_turns

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def order(self, limit: int | None = None) -> list[Any]:
        """Return the sample indices of the current epoch's batches."""
        seed = xxhash.xxh3_64_intdigest(str(self._epoch).encode(), seed=self._seed % 2**64)
        with isolated_rng(), ExitStack() as stack:
            seed_all(seed)
            for sampler in self._samplers:
                if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
                    stack.callback(generator.set_state, generator.get_state())
                    generator.manual_seed(seed)
                if self._device is not None and _is_shard(sampler):
                    stack.enter_context(replaced(sampler, "rank", self._device))
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(self._epoch % PASS_STRIDE)
            return deal_to_turns([*islice(self._samplers[0], limit)], self._num_turns)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.order(2 * len(self) + 1))  # bounded, in case the sampler never ends

    def __len__(self) -> int:
        return len(self._samplers[0])


class _InterleavedSampler(_EpochSampler):
    """A wrapper of a distributed sampler that gives the first batch of each shard, then the second, and so on."""

    def __init__(self, sampler: Any, seed: int, num_shards: int) -> None:
        super().__init__(sampler, seed, device=0)
        self._num_shards = num_shards

    def order(self, limit: int | None = None) -> list[Any]:
        """Return the sample indices of all shards' batches in the current epoch."""
        orders = []
        for shard in range(self._num_shards):
            with replaced(self, "_device", shard):
                orders.append(super().order(limit))
        return [batch for batches in zip_longest(*orders) for batch in batches if batch is not None]

    def __len__(self) -> int:
        return super().__len__() * self._num_shards


class _DeviceSources:
    """An indexed `BatchSource` that reads the batches of the device for which this process is working."""

    is_indexed = True
    has_fixed_shards = False
    may_reuse_buffers = True

    def __init__(self, sources: Sequence[BatchSource], strategy: Any) -> None:
        if not all(source.is_indexed for source in sources):
            reject_undividable(
                f"a training loader can only be read in order, but the trainer has {len(sources)} devices: expected a "
                "sampler with an exact length; or set devices=1 and use more groups with --data-parallel"
            )
        self._sources = sources
        self._strategy = strategy
        first = sources[0]
        self.length = first.length
        self.available = first.available
        self.commit = first.commit
        self.state_dict = first.state_dict
        self.load_state_dict = first.load_state_dict

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        return self._sources[self._strategy.device_index or 0].read(epoch, index, record)

    def prefetch(self, epoch: int, reads: ExpectedReads) -> None:
        pass  # the indices don't say which device's batches are meant

    def refresh(self) -> None:
        for source in self._sources:
            source.refresh()

    def close(self) -> None:
        for source in self._sources:
            source.close()
