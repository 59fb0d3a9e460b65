"""The real ranks of a script, and the state of its `DistributedDataParallel` wrappers."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

from outlast.config import Settings
from outlast.config.timeouts import Timeouts
from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import default_group_timeout_s
from outlast.core.parallel.mesh import MeshLayout
from outlast.errors import ConfigError
from outlast.utils.processes.rank_env import RankEnv


def connect_ranks(config: Settings, device: torch.device) -> Ranks:
    """Return the script's ranks, with a mesh, which makes each of them save a state of its own.

    Raises:
        ConfigError: There are several, but the script hasn't connected them.
    """
    rank_env = RankEnv.from_env()
    if rank_env.size > 1 and not dist.is_initialized():
        raise ConfigError(
            f"the script has its own loop and {rank_env.size} ranks, but no process group, so each rank would train "
            "its own model: launch it with --data-parallel 1 and without --ranks-per-group, or use DDP, FSDP2 or "
            "Accelerate in it"
        )
    # The other ranks may wait here, instead of in the script's next collective, while rank 0 evaluates for long.
    timeout_s = max(Timeouts.from_config(config.fault_tolerance).rank_collective, default_group_timeout_s())
    ranks = Ranks(rank_env, device, timeout_s)
    if ranks.group is not None:
        ranks.layout = MeshLayout(DeviceMesh.from_group(ranks.group, "cpu", mesh_dim_names=("dp",)), ranks.rank)
    return ranks


class DataParallelState:
    """What decides the rounding of DDP's next all-reduce, and whether its next forward pass broadcasts the buffers.

    DDP arranges its buckets anew after its first backward pass, in the order in which the gradients became ready. With
    three ranks or more, an element's place in its bucket determines the order of its sum. So a restarted process makes
    a backward pass of zeros in the stored order, which gives its first step the buckets that the earlier process had.

    Args:
        model: Holds the script's models.
    """

    _outlast_label = "DataParallelState"
    compared = False

    def __init__(self, model: nn.Module) -> None:
        self._wrappers = {name: m for name, m in model.named_modules() if isinstance(m, DistributedDataParallel)}
        self._orders = dict[str, list[str]]()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of each wrapper, by its name. All ranks call this together."""
        for name, ddp in self._wrappers.items():
            self._orders[name] = self._orders.get(name) or _bucket_order(ddp)
        return {
            name: {"order": self._orders[name], "syncs_buffers": ddp.require_forward_param_sync}
            for name, ddp in self._wrappers.items()
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the wrappers. This overwrites gradients, so it must precede `Gradients`."""
        for name, ddp in self._wrappers.items():
            if state[name]["order"] and not _bucket_order(ddp):
                _rebuild_buckets(ddp, state[name]["order"])
            ddp.require_forward_param_sync = state[name]["syncs_buffers"]


def _bucket_order(ddp: Any) -> list[str]:
    """Return the names of the parameters in the order of the rearranged buckets, if those exist and matter."""
    if ddp.process_group.size() < 3 or ddp.static_graph or not hasattr(ddp, "reducer"):
        return []
    ddp._has_rebuilt_buckets |= ddp.reducer._rebuild_buckets()  # as the next forward pass would
    buckets = ddp.reducer._get_zeros_like_grad_buckets() if ddp._has_rebuilt_buckets else ()
    names = {id(p): name for name, p in ddp.module.named_parameters()}
    return [names[id(p)] for bucket in buckets for p in bucket.parameters()]


def _rebuild_buckets(ddp: Any, order: Sequence[str]) -> None:
    ddp.reducer.prepare_for_backward([])
    with torch.enable_grad():
        for p in map(ddp.module.get_parameter, order):
            p.backward(torch.zeros_like(p))
    ddp._has_rebuilt_buckets = ddp.reducer._rebuild_buckets()
