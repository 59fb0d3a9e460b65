"""Rejects a resume on another number of ranks, which all get rank 0's state, if that would lose the others' part."""

from collections.abc import Collection

from torch.distributed.tensor import DTensor

from outlast.config.context import remedies
from outlast.core.checkpoint.mesh_state import unequal_names
from outlast.core.checkpoint.state_dict import StoredState
from outlast.errors import UserError
from outlast.programs.state.stateful_objects import StatefulObjects, display_name
from outlast.utils.messages.formatting import pluralize

RANK_STATE = "rank_state"
"""The entry of `allow_change` that lets other ranks continue from rank 0's weights and optimizers, if those differ."""


def check_other_ranks(
    objects: StatefulObjects, stored: StoredState, is_sharded: bool, allow_change: Collection[str]
) -> None:
    """Check that a checkpoint of another number of ranks can be loaded. All ranks call this together.

    Args:
        objects: The script's objects.
        stored: The checkpoint.
        is_sharded: Whether a library is known to shard the state, without DTensors.
        allow_change: The launch's setting of that name.

    Raises:
        UserError: The state is sharded, or the checkpoint's ranks have different parameters or optimizer states.
    """
    ranks = objects.ranks
    num_stored = stored.facts["ranks"]
    remedy = f"this launch has {ranks.size}: use the same number, or start a new run from its weights"
    inventory = objects.inventory()
    has_dtensors = any(isinstance(p, DTensor) for p in inventory.parameters.values())
    # As with `ZeroRedundancyOptimizer`, each rank may update other parameters.
    has_own_groups = inventory.groups != ranks.first(inventory.groups)
    if ranks.any(is_sharded or has_dtensors or has_own_groups):
        raise UserError(
            f"{stored.source} has a state that is sharded over {pluralize(num_stored, 'rank')}, but {remedy}"
        )

    parameters = set(stored.facts["layout"]["parameters"])
    in_optimizers = tuple(f"{key}." for key in objects.named_optimizers)
    unequal = [name for name in unequal_names(stored) if name in parameters or name.startswith(in_optimizers)]
    if unequal and RANK_STATE not in allow_change:
        name = display_name(unequal[0])
        raise UserError(
            f"{stored.source} has another {name} for each of {num_stored} ranks, as if it were sharded, but {remedy}. "
            f"If all ranks can continue from rank 0's, add {remedies.allow_change([RANK_STATE])}"
        )
