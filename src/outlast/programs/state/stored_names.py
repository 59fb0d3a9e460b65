"""Finds a stored state's tensors if its modules had other wrappers."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor

from outlast.core.checkpoint.state_dict import StoredState
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tensor_inventory import submodules, wrappers
from outlast.utils.module_wrappers import unwrapped_name


class Renamer:
    """Renames a state that was saved with other wrappers of `torch.compile` or activation checkpointing."""

    def __init__(self, objects: StatefulObjects, stored: StoredState, outer: Mapping[str, Tensor]) -> None:
        self._stored = stored
        self._layout = stored.facts["layout"]
        self._live = objects.completed(objects.capture())
        self._modules = submodules(objects.named_modules)
        by_position = {key.partition(".")[0]: key for key in objects.named_modules}
        wrapped = {*self._layout["wrappers"], *wrappers(objects.named_modules)}
        pairs = ((key, by_position.get(key.partition(".")[0], key)) for key in stored.facts["plain"])
        self._keys: dict[str, Any] = {"model": "model"} | {
            old: new if {old, new} & wrapped else old for old, new in pairs
        }
        live = self._live
        self._names = _by_unwrapped(
            [*self._modules, *outer, *live.tensors, *live.structure["registered"], *live.parameter_names]
        )

    def renamed(self) -> StoredState:
        stored = self._stored
        layout = dict(self._layout)
        live = self._live
        for field in ("trained", "frozen", "parameters"):
            layout[field] = [*map(self._name, layout[field])]
        for field in ("registered", "constants"):
            layout[field] = {self._name(name): self._node(node, {}) for name, node in layout[field].items()}
        evaluating = {self._name(name) for name in layout["in_eval_mode"] if name not in layout["wrappers"]}
        layout["in_eval_mode"] = [name for name in self._modules if self._name(name) in evaluating]
        layout["groups"] = {key: [[*map(self._name, g)] for g in groups] for key, groups in layout["groups"].items()}
        layout["extra"] = self._node(layout["extra"], _by_unwrapped(_strings(live.structure["extra"])))
        layout["tensors"] = [
            spec | {"name": self._name(spec["name"]), "aliases": [*map(self._name, spec.get("aliases", ()))]}
            for spec in layout["tensors"]
        ]
        plain = {
            self._keys[key]: self._node(node, _by_unwrapped(_strings(live.plain.get(self._keys[key]))))
            for key, node in stored.facts["plain"].items()
        }
        stored = replace(stored, facts={**stored.facts, "layout": layout, "plain": plain})
        return with_names(stored, {self._name(name): name for name in stored.layout()})

    def _name(self, name: str) -> str:
        """Return this process's name for a stored module or tensor."""
        key = ".".join(name.split(".")[:2])
        parts = unwrapped_name(name.replace(key, self._keys.get(key, key), 1)).split(".")
        for end in range(len(parts), 0, -1):
            if prefix := self._names.get(".".join(parts[:end])):
                return ".".join([prefix, *parts[end:]])
        return name

    def _node(self, node: Any, keys: Mapping[str, str], field: str = "") -> Any:
        """Rename an encoded state dict, given the keys that it has in this process."""
        match node:
            case str() if field in ("tensor", "parameter", "id", "reference"):
                return self._keys.get(node) or self._name(node)
            case str() if unwrapped_name(node) in keys:
                return keys[unwrapped_name(node)]
            case str() if unwrapped_name(node) != node:  # a key that was added during the run
                return self._names.get(f"model.{unwrapped_name(node)}", f"model.{node}").removeprefix("model.")
            case list():
                return [self._node(child, keys) for child in node]
            case dict():
                return {name: self._node(child, keys, name) for name, child in node.items()}
        return node


def _by_unwrapped(names: Iterable[str]) -> dict[str, str]:
    return {unwrapped_name(name): name for name in names}


def _strings(node: Any) -> Iterator[str]:
    """Yield the strings in an encoded value, except the names of tensors."""
    if isinstance(node, str):
        yield node
    elif isinstance(node, list) or (isinstance(node, dict) and "tensor" not in node):
        for child in node.values() if isinstance(node, dict) else node:
            yield from _strings(child)


def with_names(stored: StoredState, names: Mapping[str, str]) -> StoredState:
    """Return a stored state with renamed tensors, given each new name -> the stored name."""
    layout = stored.layout()
    return replace(
        stored,
        layout=lambda: {new: layout[old] for new, old in names.items()},
        read_into=lambda tensors: stored.read_into({names[name]: t for name, t in tensors.items()}),
    )
