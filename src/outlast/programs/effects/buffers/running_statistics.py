"""The running statistics of BatchNorm and InstanceNorm, as sequential PyTorch computes them.

A microbatch maps the statistics `r` to `decay * r + offset`, where the offset depends only on its data. So it can run
on the step's initial statistics and report that map, and every group composes the maps in order. With `momentum=None`
the map is `(n * r + offset) / (n + calls)`, where `n` counts the earlier calls.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from outlast.config.context.launch_context import launch_context
from outlast.errors import UserError
from outlast.programs.effects.buffers.scratch import ScratchMemory, is_swappable

Array = NDArray[Any]

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")

_HOOK = "outlast.statistics"
"""The key of our forward pre-hook. A numbered one would make `torch.compile` retrace in every microbatch."""
_BATCH_NORM = nn.BatchNorm1d.__mro__[1]
_INSTANCE_NORM = nn.InstanceNorm1d.__mro__[1]
_CUMULATIVE, _UNKNOWN = -1.0, math.nan
"""Stand-ins for a decay: the layer has `momentum=None`, or its statistics changed without a call of the layer."""


def tracks_statistics(module: nn.Module) -> bool:
    """Return whether a module is a BatchNorm or InstanceNorm layer with checkpointed running statistics."""
    if not isinstance(module, (_BATCH_NORM, _INSTANCE_NORM)) or module._non_persistent_buffers_set & {*STATISTICS}:
        return False
    mean, var, count = map(module._buffers.get, STATISTICS)
    if mean is None or var is None or count is None:
        return False
    return mean.dim() == 1 and mean.shape == var.shape and count.dim() == 0 and is_swappable(mean) and is_swappable(var)


class RunningStatistics:
    """Records how a microbatch changes the running statistics, and applies the records of a step in order.

    Args:
        num_ranks: The number of ranks in this replica group.
        warn: Logs a warning, once per text.
    """

    def __init__(self, num_ranks: int, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._scratch = ScratchMemory()
        self._calls: dict[int, list[float | None]] = {}
        """The momentum of each training-mode call in the open microbatch, by the layer's id."""
        self._evaluated = set[int]()

        def observe(layer: Any, _: object) -> None:  # not a method, which `deepcopy` of the model would follow
            is_training = layer.training and layer.track_running_stats
            counter = layer.num_batches_tracked
            if isinstance(layer, nn.SyncBatchNorm) and layer.training and num_ranks > 1:
                launch_context.on_undividable()
                raise UserError(
                    f"SyncBatchNorm ran in training mode on {num_ranks} ranks: expected BatchNorm, because each rank's "
                    "batch is normalized on its own; remove convert_sync_batchnorm, or use one rank per group"
                )
            if torch.compiler.is_compiling():  # only tensor operations are replayed
                if is_training and isinstance(layer, _INSTANCE_NORM):
                    counter.add_(1)
            elif is_training:
                self._calls.setdefault(id(layer), []).append(layer.momentum)
                if isinstance(layer, _INSTANCE_NORM):  # it doesn't count its calls; `_decay` discards this count
                    counter.add_(1)
            else:
                self._evaluated.add(id(layer))

        self._observe = observe

    @contextmanager
    def recording(self, layers: Mapping[str, Any], record: dict[str, Any]) -> Iterator[None]:
        """Context manager for one microbatch, after which `record` holds its statistics, if it changed any."""
        tensors = _tensors(layers)
        self._evaluated = set()
        self._calls = {}
        with self._scratch.swapped_in(tensors) as committed:
            for layer in layers.values():
                layer._forward_pre_hooks[_HOOK] = self._observe
            try:
                yield
                self._record(layers, committed, record)
            finally:
                for i, layer in enumerate(layers.values()):
                    layer._forward_pre_hooks.pop(_HOOK, None)
                    layer._buffers.update(zip(STATISTICS, tensors[i :: len(layers)], strict=True))  # if it assigns them

    def _record(self, layers: Mapping[str, Any], committed: Sequence[Tensor], record: dict[str, Any]) -> None:
        written = _tensors(layers)
        for i, (old, new) in enumerate(zip(committed, written, strict=True)):
            if not isinstance(new, Tensor) or new.shape != old.shape:  # pyright: ignore[reportUnnecessaryIsInstance]
                raise UserError(
                    f"{[*layers][i % len(layers)]}.{STATISTICS[i // len(layers)]} was removed or resized in a "
                    "microbatch: expected running statistics of a fixed shape; change the layer between steps"
                )
        (before, old_counts), (after, new_counts) = _to_host(committed), _to_host(written)
        sizes = [len(t) for t in committed[: len(layers)]]
        counts = new_counts - old_counts
        changed = _per_layer((before != after) & ~(np.isnan(before) & np.isnan(after)), sizes) > 0
        if not changed.any() and not counts.any():
            return
        rows = [
            (*_decay(layer, count, self._calls.get(id(layer), []), is_changed), id(layer) in self._evaluated)
            for layer, count, is_changed in zip(layers.values(), counts.tolist(), changed.tolist(), strict=True)
        ]
        table = np.column_stack([np.array(rows, np.float64), _checksums(before, sizes)])
        weight, divisor = _coefficients(table[:, 0], table[:, 1], old_counts, sizes)
        with np.errstate(all="ignore"):
            record["offsets"] = torch.from_numpy(after * divisor - weight * before)
        record["layers"] = torch.from_numpy(table)

    def apply(self, layers: Mapping[str, Any], records: Sequence[Mapping[str, Any]]) -> None:
        """Update the layers' statistics with some records, in order. Non-finite statistics are ignored.

        Raises:
            UserError: A microbatch assigned statistics that an earlier one had changed.
        """
        tensors = _tensors(layers)
        names = list(layers)
        (current, counts) = _to_host(tensors)
        sizes = [len(t) for t in tensors[: len(layers)]]
        for record in records:
            decay, calls, is_changed, was_evaluated, checksums = record["layers"].numpy().T
            has_read = np.isnan(decay) | (was_evaluated > 0)
            is_stale = has_read & (checksums != _checksums(current, sizes)) if has_read.any() else has_read
            if (assigned := np.flatnonzero(is_stale & np.isnan(decay))).size:
                raise UserError(
                    f"{names[assigned[0]]}.running_mean was reset or assigned in a microbatch: expected only the "
                    "layer's forward pass to change it there; do this between steps, or use one microbatch per step"
                )
            if (evaluated := np.flatnonzero(is_stale)).size:
                self._warn(
                    f"warning: {names[evaluated[0]]} runs in both training and eval mode within a step. In eval mode "
                    "it doesn't see the running statistics of the step's earlier microbatches, unlike in plain PyTorch"
                )
            weight, divisor = _coefficients(decay, calls, counts, sizes)
            with np.errstate(all="ignore"):
                composed = weight * current
                composed += record["offsets"].numpy()
                composed /= divisor
            np.maximum(composed[1], 0.0, out=composed[1])  # rounding may make a vanishing variance negative
            np.copyto(current, composed, where=np.repeat(is_changed > 0, sizes) & np.isfinite(composed))
            counts = counts + calls.astype(np.int64)
        _from_host(tensors, torch.from_numpy(current), torch.from_numpy(counts), sizes)


def _coefficients(decay: Array, calls: Array, counts: Array, sizes: Sequence[int]) -> tuple[Array, Array]:
    """Return each channel's `weight` and `divisor` in the map `(weight * r + offset) / divisor`."""
    is_cumulative = decay == _CUMULATIVE
    weight = np.where(is_cumulative, counts, np.nan_to_num(decay))
    divisor = np.where(is_cumulative, counts + calls, 1)
    return np.repeat(weight, sizes), np.repeat(divisor, sizes)


def _per_layer(values: Array, sizes: Sequence[int]) -> Array:
    """Sum integers of shape [2, channels] over the channels of each layer."""
    return np.add.reduceat(values.sum(axis=0, dtype=np.int64), np.cumsum([0, *sizes[:-1]]))


def _checksums(statistics: Array, sizes: Sequence[int]) -> Array:
    """Return a number for each layer that shows whether its statistics are still those that a microbatch began with."""
    return _per_layer(statistics.astype(np.float32).view(np.int32), sizes).astype(np.float64)


def _decay(layer: Any, count: int, seen: Sequence[float | None], is_changed: bool) -> tuple[float, int, bool]:
    """Return a layer's decay in one microbatch, the increment of its counter, and whether it has updated anything.

    Args:
        layer: The layer.
        count: How much `num_batches_tracked` has grown, which includes calls that a hook can't see.
        seen: The momentum of each call that the hook saw.
        is_changed: Whether the mean or the variance differs from before.
    """
    if count < 0 or (is_changed and not count and not seen):
        return _UNKNOWN, count, True
    if not count and not is_changed:
        return 1.0, 0, False
    momenta = [*seen, *[layer.momentum] * count][: count or len(seen)]  # a subclass may not count its calls
    if isinstance(layer, _INSTANCE_NORM):
        return math.prod(1 - (m or 0.0) for m in momenta), 0, True
    if None in momenta:
        return _CUMULATIVE if count and len({*momenta}) == 1 else _UNKNOWN, count, True
    return math.prod(1 - float(m or 0.0) for m in momenta), count, True


def _tensors(layers: Mapping[str, Any]) -> list[Tensor]:
    """Return the means of all layers, then their variances, then their counters."""
    return [layer._buffers.get(name) for name in STATISTICS for layer in layers.values()]


def _to_host(tensors: Sequence[Tensor]) -> tuple[Array, Array]:
    """Return the result of `_tensors` as float64 means and variances of shape [2, channels], and the counters."""
    split = len(tensors) // 3 * 2
    device = tensors[0].device
    if any(t.device != device for t in tensors):
        tensors = [t.to(device) for t in tensors]
    with torch.no_grad(), torch.autocast(device.type, enabled=False):
        values = torch.cat(list(tensors[:split])).cpu()
        counts = torch.stack(list(tensors[split:])).cpu()
    return values.double().view(2, -1).numpy(), counts.long().numpy()


def _from_host(tensors: Sequence[Tensor], values: Tensor, counts: Tensor, sizes: list[int]) -> None:
    split = 2 * len(sizes)
    first = tensors[0]
    dtype = first.dtype if all(t.dtype == first.dtype for t in tensors[:split]) else values.dtype
    targets = [t.data for t in tensors]  # like `batch_norm`, keep the versions, which a pending backward pass checks
    torch._foreach_copy_(targets[:split], values.flatten().to(dtype).to(first.device).split(sizes * 2))  # pyright: ignore[reportPrivateImportUsage]
    torch._foreach_copy_(targets[split:], counts.to(first.device).unbind())  # pyright: ignore[reportPrivateImportUsage]
