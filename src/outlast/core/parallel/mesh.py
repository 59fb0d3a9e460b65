"""The roles of a group's ranks when they compute each microbatch together: `outlast.run(..., mesh=)`."""

import math
from dataclasses import dataclass
from functools import cache, cached_property

import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from outlast.errors import ConfigError

SAMPLE_DIMS = ("dp", "dp_replicate", "dp_shard", "ep")
"""The mesh dimensions along which ranks have different samples."""
TARGET_DIMS = (*SAMPLE_DIMS, "cp")
"""The mesh dimensions along which ranks have different targets, so that their gradients are summed."""
DIMS = (*TARGET_DIMS, "tp", "pp")


@dataclass(frozen=True)
class MeshLayout:
    """Says which ranks of a group have different targets, and which hold different pipeline stages.

    Parameters may be sharded over other meshes of the same ranks.

    Attributes:
        mesh: All ranks of the group, with dimension names from `DIMS`.
        rank: This process's rank.
    """

    mesh: DeviceMesh
    rank: int

    @classmethod
    def of(cls, mesh: object, rank: int, num_ranks: int) -> "MeshLayout | None":
        """Return the layout of a user's mesh, or None if the group has one rank.

        Raises:
            ConfigError: The mesh doesn't describe the group.
        """
        if not isinstance(mesh, DeviceMesh):
            raise ConfigError(
                f"outlast.run(mesh={type(mesh).__name__}): expected a DeviceMesh, as init_device_mesh returns it"
            )
        if mesh.size() != num_ranks:
            raise ConfigError(
                f"the mesh has {mesh.size()} ranks: expected all {num_ranks} ranks of the group; pass the whole mesh, "
                "not a slice of it"
            )
        if not mesh.mesh_dim_names or not set(mesh.mesh_dim_names) <= set(DIMS):
            raise ConfigError(
                f"the mesh has mesh_dim_names={mesh.mesh_dim_names}: expected names from {', '.join(DIMS)}, which say "
                "how ranks divide a microbatch; pass a second mesh of the same shape with such names"
            )
        return cls(mesh, rank) if num_ranks > 1 else None

    def __str__(self) -> str:
        return ", ".join(f"{name}={size}" for name, size in self.sizes.items())

    @cached_property
    def sizes(self) -> dict[str, int]:
        """The size of each dimension that has several ranks."""
        pairs = zip(self.mesh.mesh_dim_names or (), self.mesh.shape, strict=True)
        return {name: size for name, size in pairs if size > 1}

    @cached_property
    def _coordinates(self) -> dict[int, dict[str, int]]:
        """Each rank's position along each dimension of `sizes`."""
        coordinates = dict[int, dict[str, int]]()
        for offset, rank in enumerate(ranks_of(self.mesh)):
            coordinates[rank] = position = {}
            for name, size in reversed(self.sizes.items()):
                offset, position[name] = divmod(offset, size)
        return coordinates

    def size(self, *dims: str) -> int:
        """Return the number of positions along some dimensions together."""
        return math.prod(self.sizes.get(name, 1) for name in dims)

    def index(self, *dims: str, rank: int | None = None) -> int:
        """Return a rank's position along some dimensions together, in the mesh's order. Default: this rank's."""
        position = self._coordinates[self.rank if rank is None else rank]
        index = 0
        for name, size in self.sizes.items():
            index = index * size + position[name] if name in dims else index
        return index

    @cached_property
    def stage(self) -> int:
        """This rank's position along `pp`."""
        return self.index("pp")

    @cached_property
    def stage_ranks(self) -> list[int]:
        """The ranks that hold the same layers as this one, in order."""
        return sorted(rank for rank in self._coordinates if self.index("pp", rank=rank) == self.stage)

    def line(self, dim: str) -> set[int]:
        """Return the ranks whose position differs from this rank's only along one dimension."""
        return set(dist.get_process_group_ranks(self.mesh.get_group(dim)))

    def has_replicas(self, t: Tensor) -> bool:
        """Return whether another rank of this stage holds the same part of a tensor."""
        if not isinstance(t, DTensor):
            return len(self.stage_ranks) > 1
        pairs = zip(t.device_mesh.shape, t.placements, strict=True)
        return math.prod(size for size, placement in pairs if not placement.is_replicate()) < len(self.stage_ranks)

    def is_primary(self, t: Tensor) -> bool:
        """Return whether this rank is the first of those that hold the same part of a tensor."""
        if not isinstance(t, DTensor):
            return self.rank == self.stage_ranks[0]
        pairs = zip(t.device_mesh.get_coordinate() or (), t.placements, strict=True)
        is_first_replica = not any(index for index, placement in pairs if placement.is_replicate())
        return is_first_replica and self.stage_ranks[0] in ranks_of(t.device_mesh)


@cache
def ranks_of(mesh: DeviceMesh) -> tuple[int, ...]:
    """Return the ranks of a mesh, in row-major order."""
    return tuple(mesh.mesh.flatten().tolist())


def shard_position(t: Tensor) -> list[int]:
    """Return numbers that are equal exactly on the ranks of a stage that hold the same part of a tensor."""
    if not isinstance(t, DTensor):
        return []
    pairs = zip(t.device_mesh.get_coordinate() or (), t.placements, strict=True)
    return [index for index, placement in pairs if not placement.is_replicate()]
