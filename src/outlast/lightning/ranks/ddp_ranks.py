"""The samples and the logged values of DDP's N ranks, however they are spread. Uses private names of Lightning.

A trainer with D devices has N / D *turns*: that many consecutive batches of Lightning's loop form one global batch. In
turn w, device d works as rank `w * D + d`. There is one turn without `--data-parallel`, and in the rank loop.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from outlast.lightning.hooks import inherits
from outlast.lightning.internals import import_for
from outlast.programs.api.checks.collectives import describe_remedy, reject_difference, warn_of_difference
from outlast.programs.effects.compilation import run_eagerly
from outlast.utils.patching import replaced

_UNDIVIDED_SAMPLERS = (RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler)


def with_distributed_sampler(trainer: Any, loader: Any, seed: int, num_shards: int = 1) -> Any:
    """Return a training loader with the shuffling sampler that Lightning would give it on the first of some ranks."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return loader
    if isinstance(loader.sampler, DistributedSampler) or not trainer._accelerator_connector.use_distributed_sampler:
        return loader
    connector = import_for(trainer, "trainer.connectors.data_connector")
    sampler = connector._get_distributed_sampler(
        loader, True, trainer.overfit_batches, num_replicas=num_shards, rank=0, seed=seed
    )
    try:
        return connector._update_dataloader(loader, sampler)
    except (TypeError, connector.MisconfigurationException):  # DDP would fail
        warn_of_difference(f"{type(loader).__name__} isn't shuffled, because Lightning can't replace its sampler")
        return loader


def check_differences(trainer: Any, loaders: Sequence[Any]) -> None:
    """Reject or name each setting of a trainer that doesn't have the effect it has under DDP."""
    has_batch_norm = any(isinstance(layer, _BatchNorm) for layer in trainer.lightning_module.modules())
    if has_batch_norm and trainer._accelerator_connector._layer_sync:
        reject_difference(f"sync_batchnorm has no effect: {describe_remedy(False)}")
    is_undivided = not trainer._accelerator_connector.use_distributed_sampler and any(
        isinstance(loader, DataLoader) and isinstance(loader.sampler, _UNDIVIDED_SAMPLERS) for loader in loaders
    )
    if is_undivided:
        warn_of_difference(
            "use_distributed_sampler=False doesn't make each rank read all samples: an epoch has each sample once"
        )


def deal_to_turns(batches: list[Any], num_turns: int) -> list[Any]:
    """Return batches of indices with the samples of each global batch dealt out as `DistributedSampler` deals them.

    An incomplete last global batch stays as it is.
    """
    dealt = list[Any]()
    for start in range(0, len(batches), num_turns):
        turns = batches[start : start + num_turns]
        if len(turns) == num_turns and all(isinstance(batch, list) and len(batch) == len(turns[0]) for batch in turns):
            samples = [sample for batch in turns for sample in batch]
            turns = [samples[turn::num_turns] for turn in range(num_turns)]
        dealt += turns
    return dealt


@contextmanager
def reducing_turns(trainer: Any, num_turns: int) -> Iterator[None]:
    """Context manager in which the value that is logged for a step is rank 0's, or with `sync_dist` all ranks'."""
    epoch_loop = trainer.fit_loop.epoch_loop
    results = epoch_loop._results
    log = epoch_loop._results.log
    logged = dict[str, tuple[int, dict[int, Tensor]]]()
    """Each key's last global batch, by the number of its first batch, and its values in that one by turn."""

    @run_eagerly
    def log_and_reduce(hook: str, name: str, value: Any, **options: Any) -> None:
        log(hook, name, value, **options)
        if not (isinstance(value, Tensor) and options["on_step"]):
            return
        progress = epoch_loop.batch_progress
        result = results[key := f"{hook}.{name}"]
        turn = (progress.current.ready - 1) % num_turns
        if key not in logged or logged[key][0] != progress.total.ready - turn:
            logged[key] = progress.total.ready - turn, {}
        by_turn = logged[key][1]
        by_turn[turn] = result._forward_cache
        if is_synced(options):
            values = [(each, None) for each in by_turn.values()]
            result._forward_cache, _ = reduce_logged(values, options["reduce_fx"], on_epoch=False)
        else:
            result._forward_cache = by_turn[min(by_turn)]
        if not options["on_epoch"]:
            result.value = result._forward_cache

    with replaced(results, "log", log_and_reduce):
        yield


@contextmanager
def honoring_sync_dist(trainer: Any) -> Iterator[None]:
    """Context manager in which a trainer with one device doesn't ignore `sync_dist`, and still adds no samplers."""
    epoch_loop = trainer.fit_loop.epoch_loop
    with ExitStack() as stack:
        if not inherits(trainer.strategy, ["DeviceStrategy"]) or trainer.strategy.num_devices == 1:
            stack.enter_context(replaced(trainer.strategy, "is_distributed", True))
            stack.enter_context(replaced(trainer._data_connector, "_requires_distributed_sampler", lambda _: False))
            epoch_loop.val_loop._results.clear()  # a name can't be logged with other options than in the sanity check
            stack.callback(epoch_loop.val_loop._results.clear)
        yield


def reduce_logged(
    logged: Sequence[tuple[Tensor, int | None]], reduce_fx: Any, on_epoch: bool
) -> tuple[Tensor, int | None]:
    """Combine the values and batch sizes that the ranks pass to one `self.log(sync_dist=True)` call."""
    values = torch.stack([value.to(logged[0][0].device) for value, _ in logged])
    values = values if values.dtype is torch.float64 else values.float()
    sizes = [size for _, size in logged if size]
    total = sum(sizes) if len(sizes) == len(logged) else None
    name = (reduce_fx if isinstance(reduce_fx, str) else reduce_fx.__name__).lower()
    if name not in ("mean", "avg"):
        return getattr(torch, name)(values), total
    return ((values * values.new_tensor(sizes)).sum() / total if total and on_epoch else values.mean()), total


def is_synced(options: Mapping[str, Any]) -> bool:
    """Return whether DDP reduces a value that is logged with these options."""
    return options["sync_dist"] and not options["rank_zero_only"]
