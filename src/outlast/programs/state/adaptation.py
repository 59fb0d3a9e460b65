"""Adapting a stored state to this process: objects at other positions or in other wrappers, and another method."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from outlast.core.checkpoint.state_dict import StoredState
from outlast.programs.state.stateful_objects import StatefulObjects, display_name
from outlast.programs.state.tensor_inventory import wrappers


def adapt(objects: StatefulObjects, stored: StoredState, outer: Mapping[str, Tensor]) -> StoredState:
    """Return a stored state in the format and with the keys that `restore_state` expects.

    Args:
        objects: The objects that will receive the state.
        stored: A checkpoint, or a peer's state.
        outer: The outer weights and optimizer state of semi-synchronous training, if any.

    Raises:
        DataError: The checkpoint doesn't fit the objects.
    """
    if stored.facts.get("layout", {}).get("wrappers") not in (None, wrappers(objects.named_modules)):
        from outlast.programs.state.stored_names import Renamer

        stored = Renamer(objects, stored, outer).renamed()
    keys = _matching_keys(stored.facts["plain"], objects.named)
    metadata = {
        **stored.facts,
        "plain": {keys[key]: node for key, node in stored.facts["plain"].items() if key in keys},
    }
    if "layout" in metadata:
        groups = {keys[key]: groups for key, groups in metadata["layout"]["groups"].items() if key in keys}
        return replace(stored, facts={**metadata, "layout": {**metadata["layout"], "groups": groups}})
    from outlast.programs.migrations.first_layout import with_layout  # only for the first release

    return with_layout(objects, replace(stored, facts=metadata), outer)


def _matching_keys(stored: Mapping[str, Any], live: Mapping[str, Any]) -> dict[str, str]:
    """Map each object key in a stored state to the key of the same object in this process.

    An object whose position among the arguments of `outlast.run` has changed is matched by its class.
    """
    keys = {key: key for key in stored if key in live}
    for key in stored.keys() - live.keys():
        kind = display_name(key).removeprefix("FSDP")  # fully_shard renames a module's class
        moved = [other for other in live if other not in stored and display_name(other).removeprefix("FSDP") == kind]
        if len(moved) == 1:
            keys[key] = moved[0]
    return keys


def with_outer_state(stored: StoredState, outer: Mapping[str, Tensor]) -> StoredState:
    """Return a view of a checkpoint from which semi-synchronous training can read its `outer` tensors.

    The stored dtypes may differ: a synchronous run stores the model's, and up to version 0.3 all outer weights were
    float32. The outer optimizer's state may be missing, or be another method's. A tensor that an unchanged model
    doesn't store in a synchronous run, or that the first release didn't average, keeps its value.
    """
    if not outer or "trajectory" not in stored.facts:  # a peer's state fits, and only rank 0 may know its layout
        return stored
    layout = stored.layout()
    may_lack_weights = "ledger" not in stored.facts or stored.facts.get("layout", {}).get("migrated")
    absent = {name for name in outer.keys() - layout.keys() if may_lack_weights or name.startswith("outer.")}

    def read_into(tensors: Mapping[str, Tensor]) -> None:
        targets = {name: t for name, t in tensors.items() if name not in absent}
        targets |= {name: t.to(layout[name][1]) for name, t in targets.items() if name in outer and name in layout}
        stored.read_into(targets)
        with torch.no_grad():
            for name, t in targets.items():
                if t is not tensors[name]:
                    tensors[name].copy_(t)

    used = {name: entry for name, entry in layout.items() if name in outer or not name.startswith("outer.")}
    return replace(stored, layout=lambda: used, read_into=read_into)
