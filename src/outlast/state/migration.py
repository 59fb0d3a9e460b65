"""Adapting a stored state to this process: objects at other positions, and checkpoints of earlier versions."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from outlast.checkpoint.serialization import flatten, memory_of
from outlast.checkpoint.state_dict import StoredState
from outlast.errors import DataError
from outlast.state.export_restore import live_tensors
from outlast.state.stateful_objects import StatefulObjects, display_name


def migrate(objects: StatefulObjects, stored: StoredState, outer: Mapping[str, Tensor]) -> StoredState:
    """Return a stored state in the format and with the keys that `restore_state` expects.

    Args:
        objects: The objects that will receive the state.
        stored: A checkpoint, or a peer's state.
        outer: The outer weights and optimizer state of semi-synchronous training, if any.

    Raises:
        DataError: The checkpoint doesn't fit the objects.
    """
    keys = _matching_keys(stored.facts["plain"], objects.named)
    metadata = {
        **stored.facts,
        "plain": {keys[key]: node for key, node in stored.facts["plain"].items() if key in keys},
    }
    if "layout" in metadata:
        groups = {keys[key]: groups for key, groups in metadata["layout"]["groups"].items() if key in keys}
        return replace(stored, facts={**metadata, "layout": {**metadata["layout"], "groups": groups}})
    stored = _without_wrapper(objects, replace(stored, facts=metadata))
    return replace(stored, facts={**metadata, "layout": _infer_layout(objects, stored, outer)})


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


def _without_wrapper(objects: StatefulObjects, stored: StoredState) -> StoredState:
    """Convert the tensor names of an old checkpoint in which an integration had wrapped the model.

    The wrapper added a `model.` prefix and a `numbers` tensor; both are dropped. Other checkpoints are unchanged.
    """
    layout = stored.layout()
    in_model = [name for name in layout if name.startswith("model.") and name != "model.numbers"]
    is_wrapped = "model.numbers" in layout and all(name.startswith("model.model.") for name in in_model)
    if not is_wrapped or "model.numbers" in objects.parameters():
        return stored
    names = {
        name.replace(".model.", ".", 1) if name.startswith(("model.", "outer.")) else name: name
        for name in layout
        if not name.startswith(("model.numbers", "outer.numbers."))
    }
    return replace(
        stored,
        layout=lambda: {new: layout[old] for new, old in names.items()},
        read_into=lambda tensors: stored.read_into({names[name]: t for name, t in tensors.items()}),
    )


def _infer_layout(objects: StatefulObjects, stored: StoredState, outer: Mapping[str, Tensor]) -> dict[str, Any]:
    """Build the `layout` metadata that old checkpoints lack, from their tensors and this process's objects.

    State that the checkpoint doesn't contain keeps its initial value.
    """
    capture, in_files = objects.capture(), stored.layout()
    live = live_tensors(capture, in_files.keys())
    specs = {
        name: {"name": name, "dtype": str(dtype), "shape": [*shape], "in_place": True}
        for name, (shape, dtype) in in_files.items()
    }
    for name in specs.keys() & live.keys() & outer.keys():
        specs[name]["dtype"] = str(live[name].dtype)
    first = {memory_of(t): name for name, t in live.items() if name in specs}
    aliases = {name: first[memory_of(t)] for name, t in live.items() if name not in specs and memory_of(t) in first}
    for alias, name in aliases.items():
        specs[name].setdefault("aliases", []).append(alias)
    known = specs.keys() | aliases.keys()
    needed = {name for node in stored.facts["plain"].values() for name in _tensor_names(node)}
    if missing := sorted(needed - known):
        raise DataError(f"{stored.source} lacks the tensor {missing[0]}; resume it with the script that wrote it")
    constants = capture.constant_parameters | capture.constant_buffers
    nodes = capture.structure["registered"] | {
        name: flatten(t, name, {}) for name, t in constants.items() if name in known
    }
    registered = {name: node for name, node in nodes.items() if name in known}
    for name in registered.keys() & specs.keys() & set(capture.parameter_names):
        if [*live[name].shape] != specs[name]["shape"]:
            raise DataError(
                f"{stored.source}: {name} has shape {specs[name]['shape']}, not {[*live[name].shape]} as in this "
                "model; resume with the model that wrote the checkpoint"
            )
    used = {aliases.get(name, name) for name in needed | registered.keys()}
    return {
        **capture.structure,
        "migrated": True,
        "registered": {name: node for name, node in registered.items() if name not in constants},
        "constants": {name: node for name, node in registered.items() if name in constants},
        "extra": {"dict": []},
        "parameters": capture.parameter_names,
        "in_eval_mode": capture.in_eval_mode,
        "device": None,
        "tensors": [specs[name] for name in sorted(used, key=lambda name: (name not in registered, name))],
    }


def read_outer(stored: StoredState, outer: Mapping[str, Tensor]) -> None:
    """Load the stored outer weights and outer optimizer state of semi-synchronous training into `outer`.

    Earlier versions didn't average parameters and running statistics outside the first model. Those have no outer
    optimizer state, and are stored in the model's dtype, or not at all.
    """
    layout, is_migrated = stored.layout(), stored.facts["layout"].get("migrated")
    targets = {} if is_migrated else dict(outer)
    targets |= {name: t.to(layout[name][1]) for name, t in outer.items() if name in layout}
    stored.read_into(targets)
    with torch.no_grad():
        for name, t in targets.items():
            if t is not outer[name]:
                outer[name].copy_(t)


def _tensor_names(node: Any) -> Iterator[str]:
    if isinstance(node, dict) and "tensor" in node:
        yield node["tensor"]
    elif isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from _tensor_names(child)
