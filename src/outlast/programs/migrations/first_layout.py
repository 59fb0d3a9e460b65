"""The checkpoints of numerics 0.1.0, which have no `layout`, and in which an integration has wrapped the model."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor

from outlast.core.checkpoint.serialization import flatten, memory_of
from outlast.core.checkpoint.state_dict import StoredState
from outlast.errors import DataError
from outlast.programs.state.export_restore import live_tensors
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.stored_names import with_names


def with_layout(objects: StatefulObjects, stored: StoredState, outer: Mapping[str, Tensor]) -> StoredState:
    """Return such a checkpoint in today's format. For the arguments, see `adapt`."""
    unwrapped = _without_wrapper(objects, stored)
    return replace(unwrapped, facts={**stored.facts, "layout": _infer_layout(objects, unwrapped, outer)})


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
    return with_names(stored, names)


def _infer_layout(objects: StatefulObjects, stored: StoredState, outer: Mapping[str, Tensor]) -> dict[str, Any]:
    """Build the `layout` metadata that old checkpoints lack, from their tensors and this process's objects.

    State that the checkpoint doesn't contain keeps its initial value.
    """
    capture = objects.completed(objects.capture())
    in_files = stored.layout()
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
    constants = {name: flatten(t, name, {}) for name, t in capture.constants.items() if name in known}
    registered = {name: node for name, node in capture.structure["registered"].items() if name in known} | constants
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


def _tensor_names(node: Any) -> Iterator[str]:
    if isinstance(node, dict) and "tensor" in node:
        yield node["tensor"]
    elif isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from _tensor_names(child)
