"""The running statistics of BatchNorm and InstanceNorm, as sequential PyTorch computes them.

A microbatch maps the statistics `r` to `decay * r + b`, where `b` depends only on its data. Each microbatch starts from
the step's `r0`, and reports its result and its decay. From those, every group composes the maps in order.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from outlast.errors import UserError
from outlast.state.scratch_buffers import ScratchMemory, is_swappable

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")

_HOOK = "outlast.statistics"
"""The key of our forward pre-hook. A numbered one would make `torch.compile` retrace in every microbatch."""
_BATCH_NORM, _INSTANCE_NORM = nn.BatchNorm1d.__mro__[1], nn.InstanceNorm1d.__mro__[1]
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
        self._num_ranks, self._warn, self._scratch = num_ranks, warn, ScratchMemory()
        self._calls: dict[int, list[float | None]] = {}
        """The momentum of each training-mode call in the open microbatch, by the layer's id."""
        self._evaluated = set[int]()

        def observe(layer: Any, _: object) -> None:  # not a method, which `deepcopy` of the model would follow
            is_training = layer.training and layer.track_running_stats
            if isinstance(layer, nn.SyncBatchNorm) and layer.training and num_ranks > 1:
                raise UserError(
                    f"SyncBatchNorm ran in training mode on {num_ranks} ranks: expected BatchNorm, because each rank's "
                    "batch is normalized on its own; remove convert_sync_batchnorm, or use one rank per group"
                )
            if torch.compiler.is_compiling():  # only tensor operations are replayed
                if is_training and isinstance(layer, _INSTANCE_NORM):
                    layer.num_batches_tracked.add_(1)
            elif is_training:
                self._calls.setdefault(id(layer), []).append(layer.momentum)
                if isinstance(layer, _INSTANCE_NORM):  # it doesn't count its calls; `_decay` discards this count
                    layer.num_batches_tracked.add_(1)
            else:
                self._evaluated.add(id(layer))

        self._observe = observe

    @contextmanager
    def recording(self, layers: Mapping[str, Any], record: dict[str, Any]) -> Iterator[None]:
        """Context manager for one microbatch, after which `record` holds its statistics, if it changed any."""
        tensors = _tensors(layers)
        self._calls, self._evaluated = {}, set()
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
        starts = np.cumsum([0, *(len(t) for t in committed[: len(layers)])])[:-1]
        differs = ((before != after) & ~(np.isnan(before) & np.isnan(after))).any(axis=0)
        changed, counts = np.logical_or.reduceat(differs, starts).tolist(), (new_counts - old_counts).tolist()
        if not any(changed) and not any(counts):
            return
        rows = [
            (*_decay(layer, count, self._calls.get(id(layer), []), is_changed), id(layer) in self._evaluated)
            for layer, count, is_changed in zip(layers.values(), counts, changed, strict=True)
        ]
        record["statistics"] = torch.from_numpy(after)
        record["layers"] = torch.tensor(rows, dtype=torch.float64)

    def apply(self, layers: Mapping[str, Any], records: Sequence[Mapping[str, Any]]) -> None:
        """Update the layers' statistics with the records of a step, in order. Non-finite statistics are ignored.

        Raises:
            UserError: Several microbatches changed statistics, and one did so other than by calling the layer.
        """
        tensors, names = _tensors(layers), list(layers)
        initial, initial_counts = _to_host(tensors)
        initial, sizes = initial.astype(np.float64), [len(t) for t in tensors[: len(layers)]]
        current, counts, is_updated = initial, initial_counts, np.zeros(len(layers), bool)
        for record in records:
            result = record["statistics"].numpy().astype(np.float64)
            decay, count, is_changed, was_evaluated = record["layers"].numpy().T
            for i in np.flatnonzero(is_updated & np.isnan(decay))[:1]:
                raise UserError(
                    f"{names[i]}.running_mean was reset or assigned in a microbatch: expected only the layer's forward "
                    "pass to change it there; do this between steps, or use one microbatch per step"
                )
            if (stale := np.flatnonzero(is_updated & (was_evaluated > 0))).size:
                self._warn(
                    f"warning: {names[stale[0]]} runs in both training and eval mode within a step. In eval mode it "
                    "doesn't see the running statistics of the step's earlier microbatches, unlike in plain PyTorch"
                )
            total = np.maximum(counts + count, 1)
            weight, initial_weight = (
                np.repeat(np.where(decay == _CUMULATIVE, n / total, np.nan_to_num(decay)), sizes)
                for n in (counts, initial_counts)
            )
            with np.errstate(all="ignore"):
                composed = result + (weight * (current - result) - initial_weight * (initial - result))
            composed = np.where(np.repeat(is_updated, sizes), composed, result)
            current = np.where(np.repeat(is_changed > 0, sizes) & np.isfinite(composed), composed, current)
            counts, is_updated = counts + count.astype(np.int64), is_updated | (is_changed > 0)
        current[1] = np.maximum(current[1], 0.0)  # rounding may have made a vanishing variance negative
        _from_host(tensors, torch.from_numpy(current), torch.from_numpy(counts), sizes)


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


def _to_host(tensors: Sequence[Tensor]) -> tuple[np.ndarray, np.ndarray]:
    """Return the result of `_tensors` as means and variances of shape [2, channels], and the counters."""
    split, device = len(tensors) // 3 * 2, tensors[0].device
    if any(t.device != device for t in tensors):
        tensors = [t.to(device) for t in tensors]
    with torch.no_grad(), torch.autocast(device.type, enabled=False):
        values, counts = torch.cat(list(tensors[:split])).cpu(), torch.stack(list(tensors[split:])).cpu()
    return values.to(torch.promote_types(values.dtype, torch.float32)).view(2, -1).numpy(), counts.long().numpy()


def _from_host(tensors: Sequence[Tensor], values: Tensor, counts: Tensor, sizes: list[int]) -> None:
    split, first = 2 * len(sizes), tensors[0]
    dtype = first.dtype if all(t.dtype == first.dtype for t in tensors[:split]) else values.dtype
    with torch.no_grad():
        torch._foreach_copy_(list(tensors[:split]), values.flatten().to(dtype).to(first.device).split(sizes * 2))
        torch._foreach_copy_(list(tensors[split:]), counts.to(first.device).unbind())
