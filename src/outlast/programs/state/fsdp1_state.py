"""Reading and loading the local shards of a model that `FullyShardedDataParallel` (FSDP1) wraps.

Between steps, such a model's parameters are this rank's shards, so they are saved like any other rank's own tensors.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel

from outlast.core.checkpoint.flat_shards import FlatShard, Weight
from outlast.utils.patching import assigned

_HOOKS = ("_state_dict_pre_hooks", "_state_dict_hooks", "_load_state_dict_pre_hooks", "_load_state_dict_post_hooks")
_GATHERED = ("_full_param_padded", "_full_prec_full_param_padded")
"""The attributes of a flat parameter that receive its all-gather, in the precision of training and in full."""


class Fsdp1Wrappers:
    """The FSDP1 wrappers among some modules.

    Args:
        modules: The modules by name, parents first.

    Attributes:
        wrappers: The wrappers by name.
        gathers: Whether `local_state_dicts` has no effect.
    """

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        self.wrappers: dict[str, Any] = {n: m for n, m in modules.items() if isinstance(m, FullyShardedDataParallel)}
        self.gathers = False
        for wrapper in self.wrappers.values():
            wrapper.check_is_root()  # initializes it now, so that its streams and flags don't look like training state

    @contextmanager
    def local_state_dicts(self) -> Iterator[None]:
        """Context manager in which `state_dict()` and `load_state_dict()` treat the wrappers as plain modules.

        FSDP's hooks would gather the weights, with any `StateDictType` that supports `use_orig_params=True`.
        """
        with ExitStack() as stack:
            for wrapper in () if self.gathers else self.wrappers.values():
                for kind in _HOOKS:
                    stack.enter_context(assigned(wrapper, kind, _without_fsdps(getattr(wrapper, kind).items())))
            yield

    def reshard(self) -> None:
        """Register the shards as the parameters. With `SHARD_GRAD_OP`, a forward pass leaves that to its backward."""
        for handle in self._handles():
            if handle._skipped_use_sharded_views:
                handle._use_sharded_views()

    def discard_gathered_weights(self) -> None:
        """Free the weights that a forward pass has left gathered, which the next would use instead of loaded shards."""
        for handle in self._handles():
            for gathered in (getattr(handle.flat_param, name, None) for name in _GATHERED):
                if gathered is not None and gathered.untyped_storage().size():
                    torch.accelerator.synchronize(gathered.device)
                    gathered.untyped_storage().resize_(0)

    def tracker_filters(self) -> dict[Any, Callable[[Any, str], bool]]:
        """Return entries of `Scope.filters` for the views of gathered weights that each forward pass gives a layer."""
        flats = [handle.flat_param for handle in self._handles()]
        infos = [info for flat in flats for info in (*flat._param_infos, *flat._shared_param_infos)]
        views = {(id(info.module), info.param_name) for info in infos}
        return {nn.Module: lambda module, name: (id(module), name) not in views} if views else {}

    def flat_shards(self) -> Iterator[FlatShard]:
        """Describe the parameters that are shards."""
        for path, wrapper in self.wrappers.items():
            if wrapper._handle is None:
                continue
            flat = wrapper._handle.flat_param
            ranks = dist.get_process_group_ranks(wrapper.process_group)
            if not wrapper._handle.uses_sharded_strategy:
                ranks = [dist.get_rank()]
            layouts = zip(flat._fqns, flat._shapes, flat._strides, strict=True)
            weights = [Weight(f"{path}.{name}", [*shape], [*stride]) for name, shape, stride in layouts]
            if flat._params is None:  # without `use_orig_params`, the only parameter is the flat one
                yield FlatShard(
                    flat, ranks, flat._sharded_size.numel() * len(ranks), _one_after_another(weights, flat._numels)
                )
            else:
                for p, size, weight in zip(flat._params, flat._numels, weights, strict=True):
                    yield FlatShard(p, ranks, size, [weight])

    def _handles(self) -> list[Any]:
        return [wrapper._handle for wrapper in self.wrappers.values() if wrapper._handle is not None]


def _without_fsdps(hooks: Iterable[tuple[int, Any]]) -> OrderedDict[int, Any]:
    return OrderedDict(
        (key, hook)
        for key, hook in hooks
        if not str(getattr(hook, "__module__", "")).startswith("torch.distributed.fsdp.")
    )


def _one_after_another(weights: Sequence[Weight], sizes: Sequence[int]) -> list[Weight]:
    offsets = accumulate(sizes, initial=0)
    return [weight._replace(offset=offset) for weight, offset in zip(weights, offsets, strict=False)]
