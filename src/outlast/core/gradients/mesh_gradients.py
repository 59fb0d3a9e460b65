"""Gradients of a group whose ranks compute each microbatch together, in any DTensor layout and in pipeline stages.

What the ranks send each other within a microbatch is floating point, and the model's concern. Each rank then adds its
part of the microbatch's gradient to its own sums. So the mesh, unlike the number of groups, affects rounding.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from outlast.core.gradients.numerics.replica_check import unequal_replicas
from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import DirectReduceScatter
from outlast.core.parallel.mesh import TARGET_DIMS, MeshLayout, ranks_of
from outlast.core.parallel.shards import fsdp_parameter_ids, local, use_sum_reduction
from outlast.errors import ConfigError, UserError


class MeshGradients:
    """Completes each microbatch's gradient: summed over the ranks that have targets, and placed like its parameter.

    All ranks construct it together.

    Args:
        trained: This rank's trained parameters, by name.
        modules: The modules that hold them.
        ranks: The ranks of this group, with a mesh.

    Attributes:
        slots: The trained parameters of all stages, with empty tensors for those of other stages. Accumulating these
            makes all ranks agree on the fixed-point ranges.
        num_elements: The number of trained elements in all stages.
        is_complete_in_backward: Whether each gradient is final when it first appears, so that it can be folded.

    Raises:
        ConfigError: The layout isn't supported.
    """

    def __init__(self, trained: Mapping[str, Tensor], modules: Sequence[nn.Module], ranks: Ranks) -> None:
        assert ranks.layout is not None
        self._ranks = ranks
        self._layout = (layout := ranks.layout)
        self._params = list(trained.values())
        managed = fsdp_parameter_ids(modules)
        if error := ranks.error(_unsupported(trained, modules, managed, layout)):
            raise ConfigError(error)
        if layout.size("ep") > 1 and not ranks.any(any(_is_expert(p, managed, layout) for p in self._params)):
            raise ConfigError(
                f"no parameter is sharded along ep in the mesh ({layout}), so each rank's experts would be trained as "
                "replicas of the others': expected experts as DTensors; wrap them with DTensor.from_local and Shard(0)"
            )
        self._unreduced = defaultdict[str, list[Tensor]](list)
        """The parameters whose gradients nothing else sums along a dimension of the mesh."""
        for dim in filter(TARGET_DIMS.__contains__, layout.sizes):
            line = layout.line(dim)
            for p in self._params:
                if not line <= _holders(p, layout):
                    self._unreduced[dim].append(p)
        is_complete = layout.size("pp") == 1 and not self._unreduced and all(id(p) in managed for p in self._params)
        self.is_complete_in_backward = not ranks.any(not is_complete)
        self.slots, self.num_elements = _slots(trained, ranks, layout)
        for module in modules:
            use_sum_reduction(module, ranks, DirectReduceScatter())

    @torch.no_grad()
    def complete(self) -> None:
        """Finish the reduction of each `p.grad` after a microbatch's backward passes. All ranks call this together."""
        for p in self._params:
            if isinstance(p, DTensor) and isinstance(p.grad, DTensor) and p.grad.placements != p.placements:
                p.grad = p.grad.redistribute(placements=p.placements)  # Partial, as after a sequence-parallel norm
        for dim, params in self._unreduced.items():
            _all_reduce(params, self._layout.mesh.get_group(dim))

    def check_replicas(self, params: Mapping[str, Tensor], is_initial: bool) -> None:
        """Check that ranks which hold the same part of a parameter have equal values. All ranks call this together.

        Raises:
            UserError: They don't.
        """
        ranks = self._ranks
        if not (name := next(filter(None, ranks.all(next(iter(unequal_replicas(params, ranks)), ""))), "")):
            return
        if is_initial:
            raise ConfigError(
                f"{name.removeprefix('model.')} differs between ranks of one stage that don't shard it as a DTensor: "
                "expected the same values; set the same seed on these ranks, or shard it with distribute_tensor"
            )
        raise UserError(
            f"the replicas of {name.removeprefix('model.')} differ after an update: expected the same gradient on all "
            "ranks that hold it; give tensor-parallel ranks the same batch, and make a parameter that sees a part of "
            "the sequence a DTensor, as SequenceParallel does"
        )


def _holders(p: Tensor, layout: MeshLayout) -> set[int]:
    """Return the ranks of a parameter's own mesh."""
    return set(ranks_of(p.device_mesh)) if isinstance(p, DTensor) else {layout.rank}


def _is_expert(p: Tensor, managed: set[int], layout: MeshLayout) -> bool:
    """Return whether something other than FSDP2 may have sharded a parameter across the expert-parallel ranks."""
    if not isinstance(p, DTensor) or not layout.line("ep") <= _holders(p, layout):
        return False
    return id(p) not in managed or p.device_mesh.ndim > 1 or "ep" in (p.device_mesh.mesh_dim_names or ())


def _unsupported(
    trained: Mapping[str, Tensor], modules: Sequence[nn.Module], managed: set[int], layout: MeshLayout
) -> str:
    """Return why this rank's gradients can't be summed correctly, or ""."""
    for m in (m for module in modules for m in module.modules() if not isinstance(m, FSDPModule)):
        if isinstance(m, DistributedDataParallel) or hasattr(m, "set_requires_gradient_sync"):
            return (
                f"{type(m).__name__} averages gradients across ranks: expected fully_shard or a plain module; remove "
                "the wrapper, because outlast sums gradients along the mesh's data-parallel dimensions"
            )
    lines = {dim: layout.line(dim) for dim in layout.sizes if dim in TARGET_DIMS}
    for name, p in trained.items():
        if p.device.type != layout.mesh.device_type:
            return (
                f"{name.removeprefix('model.')} is on {p.device.type}: expected the mesh's device type, "
                f"{layout.mesh.device_type}; move the model there, and turn off CPU offloading"
            )
        if not isinstance(p, DTensor):
            continue
        name = name.removeprefix("model.")
        holders = _holders(p, layout)
        if any(placement.is_partial() for placement in p.placements):
            return f"{name} has the placements {p.placements}: expected Shard or Replicate; redistribute it"
        if layout.rank not in holders or not holders <= set(layout.stage_ranks):
            return (
                f"{name} is distributed over ranks {sorted(holders)}: expected ranks of one pipeline stage, "
                f"{layout.stage_ranks}; check the order of the mesh's dimensions"
            )
        if dim := next((dim for dim, line in lines.items() if 1 < len(line & holders) < len(line)), ""):
            return (
                f"{name} is distributed over ranks {sorted(holders)}, a part of the mesh dimension {dim!r}: expected "
                "all of its ranks or one; split that dimension into dp_replicate and dp_shard"
            )
    sharded = [p for p in trained.values() if id(p) in managed and isinstance(p, DTensor)]
    if sharded and all(_sums_same_targets(p, layout) for p in sharded):  # experts may, since each has other tokens
        return (
            f"fully_shard reduces gradients across ranks that have the same targets in the mesh ({layout}): expected "
            "it on a data-parallel dimension; name that dimension dp, and give each of its ranks its own samples"
        )
    return ""


def _sums_same_targets(p: DTensor, layout: MeshLayout) -> bool:
    """Return whether FSDP2, whose dimensions come first in a parameter's mesh, spans tensor-parallel ranks."""
    mesh = p.device_mesh
    dims = range(2 if mesh.ndim > 1 and p.placements[0].is_replicate() else 1)
    lines = [dist.get_process_group_ranks(mesh.get_group(dim)) for dim in dims if mesh.size(dim) > 1]
    return any(len({layout.index(*TARGET_DIMS, rank=rank) for rank in line}) < len(line) for line in lines)


def _slots(trained: Mapping[str, Tensor], ranks: Ranks, layout: MeshLayout) -> tuple[dict[str, Tensor], int]:
    """Return `MeshGradients.slots` and `num_elements`."""
    own = [(name, str(p.dtype).removeprefix("torch."), p.numel()) for name, p in trained.items()]
    stages = ranks.by_stage(own)
    if ranks.any(list(map(tuple, stages[layout.stage])) != own):
        raise ConfigError(
            f"ranks of one stage of the mesh ({layout}) train different parameters: expected the same names and "
            "shapes; give the mesh a dimension named pp for pipeline stages"
        )
    slots = dict[str, Tensor]()
    for stage, params in enumerate(stages):
        for name, dtype, _ in params:
            empty = torch.empty(0, dtype=getattr(torch, dtype), device=ranks.device)
            slots[f"stage{stage}/{name}" if len(stages) > 1 else name] = (
                trained[name] if stage == layout.stage else empty
            )
    return slots, sum(size for params in stages for *_, size in params)


def _all_reduce(params: Sequence[Tensor], group: dist.ProcessGroup) -> None:
    """Sum gradients across a process group, in place. One that only some of its ranks have is zero on the others."""
    exists = torch.tensor([p.grad is not None for p in params], dtype=torch.int32, device=local(params[0]).device)
    dist.all_reduce(exists, group=group)
    works = []
    for p, count in zip(params, exists.tolist(), strict=True):
        if count:
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad.to_dense() if p.grad.is_sparse else p.grad
            p.grad = p.grad.contiguous()
            works.append(dist.all_reduce(local(p.grad), group=group, async_op=True))
    for work in works:
        assert work is not None
        work.wait()
