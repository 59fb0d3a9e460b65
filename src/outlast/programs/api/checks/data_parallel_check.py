"""The check that a script without `mesh=` uses a group's ranks only for data parallelism.

Each of its ranks computes other microbatches. That is right only if they all have the same model, either complete or
sharded by `fully_shard`.
"""

from collections.abc import Mapping, Sequence

from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard

from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import fsdp_parameter_ids
from outlast.errors import ConfigError


def check_data_parallel(params: Mapping[str, Tensor], modules: Sequence[nn.Module], ranks: Ranks) -> None:
    """Check that the model is either replicated or sharded by `fully_shard`. All ranks call this together.

    Raises:
        ConfigError: The model is parallelized in another way.
    """
    _check_placements(params, modules, ranks)
    _check_same_parameters(params, ranks)


def _check_placements(params: Mapping[str, Tensor], modules: Sequence[nn.Module], ranks: Ranks) -> None:
    """Check that each DTensor is one that `fully_shard` has sharded over all ranks."""
    fsdp_ids = fsdp_parameter_ids(modules)
    for name, p in params.items():
        if not isinstance(p, DTensor):
            continue
        is_from_fsdp = id(p) in fsdp_ids
        if is_from_fsdp and p.device_mesh.size() == ranks.size and tuple(p.placements) == (Shard(0),):
            continue
        origin = "" if is_from_fsdp else ", set by something other than fully_shard"
        raise ConfigError(
            f"{name} has the placements {p.placements} on {p.device_mesh.size()} ranks{origin}: expected "
            f"fully_shard(model) on all {ranks.size} ranks of the group, or an unsharded model; for "
            "tensor parallelism or HSDP, pass mesh= to outlast.run"
        )


def _check_same_parameters(params: Mapping[str, Tensor], ranks: Ranks) -> None:
    """Check that all ranks have parameters of the same names and shapes."""
    own = [f"{name} {list(p.shape)}" for name, p in params.items()]
    by_rank = [set(descriptions) for descriptions in ranks.all(own)]
    only_on_some = set.union(*by_rank) - set.intersection(*by_rank)
    if only_on_some:
        raise ConfigError(
            f"only some ranks of the group have the parameter {min(only_on_some)}: expected the same model on each "
            "rank; for pipeline parallelism, pass mesh= to outlast.run"
        )
