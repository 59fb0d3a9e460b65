"""The parameters and buffers of a script's modules and optimizers, by their names in the state."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, compress, count
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn

from outlast.programs.state.deepspeed_state import own_shard
from outlast.utils.dict_contents import DictContents
from outlast.utils.module_wrappers import unwrap

_MODULE_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_TENSOR_HOOKS = ("_backward_hooks", "_post_accumulate_grad_hooks")


class ModuleTree:
    """Lists the descendants of some modules, and walks them again only if one's children have changed.

    It compares each module's children with a copy, because PyTorch has no hook for a deletion or an insertion.
    """

    def __init__(self, roots: Mapping[str, nn.Module]) -> None:
        self.roots = roots
        self._modules = dict[str, nn.Module]()
        self._names: list[str] = []
        self._children = list[dict[str, nn.Module | None]]()
        self._order = list[nn.Module | None]()
        self._live_children: list[dict[str, nn.Module | None]] = []
        self._live_buffers: list[dict[str, Tensor | None]] = []
        """With `_live_children`, each module's own dictionaries, as the last call of `submodules` found them."""

    def submodules(self) -> Mapping[str, nn.Module]:
        """Return `submodules(roots)`."""
        self._find_dictionaries()
        order = chain.from_iterable(each.values() for each in self._live_children if each)  # which `==` ignores
        if not (self._has_same_children() and all(map(is_, order, self._order))):
            self._modules = submodules(self.roots)
            self._names = [*self._modules]
            self._find_dictionaries()
            self._children = [dict(each.items()) for each in self._live_children]
            self._order = [child for each in self._children for child in each.values()]
        return self._modules

    def buffer_owners(self) -> dict[str, nn.Module]:
        """Return the submodules that have buffers of their own, without visiting the others.

        This notices any layer or buffer that is added, replaced or removed. Only `submodules`, which a script's step
        calls before its microbatches, notices a new order, or an assignment to a module's `_modules` or `_buffers`.
        """
        if not self._has_same_children():
            self.submodules()
        names = (self._names[i] for i in compress(count(), self._live_buffers))
        return {name: self._modules[name] for name in names}

    def _find_dictionaries(self) -> None:
        self._live_children = []
        self._live_buffers = []
        for module in self._modules.values():
            self._live_children.append(module._modules)
            self._live_buffers.append(module._buffers)

    def _has_same_children(self) -> bool:
        return bool(self._modules) and self._live_children == self._children


@dataclass(frozen=True)
class ParameterInventory:
    """The parameters that modules and optimizers have registered at one moment.

    Attributes:
        parameters: Each parameter once, under its first name. One that is in no module is named after its optimizer and
            position. For one that ZeRO 3 has partitioned, this has the rank's shard.
        groups: Optimizer key -> the parameter names of each of its parameter groups.
        modules: All submodules, by name.
    """

    parameters: dict[str, Tensor]
    groups: dict[str, list[list[str]]]
    modules: Mapping[str, nn.Module]

    @classmethod
    def of(
        cls, tree: ModuleTree, optimizers: Mapping[str, torch.optim.Optimizer], standalone: Mapping[str, Tensor]
    ) -> "ParameterInventory":
        """Build the inventory of the given modules and optimizers.

        `standalone` holds known parameters that are in no module. They keep their names even if their position in an
        optimizer has changed.
        """
        parameters = dict[str, Tensor]()
        names = dict[int, str]()
        modules = tree.submodules()

        def add(name: str, p: Tensor) -> str:
            if id(p) not in names:
                while name in parameters:
                    name += "'"
                parameters[name] = p
                names[id(p)] = name
            return names[id(p)]

        for name, p in chain(_named_parameters(tree.roots, modules), standalone.items()):
            add(name, own_shard(p))
        groups = {}
        for key, optimizer in optimizers.items():
            groups[key] = []
            position = 0
            for group in optimizer.param_groups:
                numbered = enumerate(group["params"], position)
                groups[key].append([names.get(id(p)) or add(f"{key}.params.{i}", p) for i, p in numbered])
                position += len(group["params"])
        return cls(parameters, groups, modules)


class InventoryCache:
    """Builds a `ParameterInventory` again only if a module or an optimizer has other parameters than last time.

    The arguments are those of `ParameterInventory.of`.
    """

    def __init__(
        self, tree: ModuleTree, optimizers: Mapping[str, torch.optim.Optimizer], standalone: Mapping[str, Tensor]
    ) -> None:
        self._tree = tree
        self._optimizers = optimizers
        self._standalone = standalone
        self._inventory = ParameterInventory({}, {}, {})
        self._registered = DictContents([])
        self._optimized_ids: list[list[list[int]]] = []
        """By optimizer and parameter group. The inventory keeps the parameters alive, so the ids aren't reused."""

    def get(self) -> ParameterInventory:
        """Return the present inventory, which the caller must not modify."""
        modules = self._tree.submodules()
        registered = [module._parameters for module in modules.values()]
        ids = [[[*map(id, group["params"])] for group in each.param_groups] for each in self._optimizers.values()]
        is_current = modules is self._inventory.modules and ids == self._optimized_ids
        if not (is_current and self._registered.matches(registered)) or _overrides_parameters(self._tree.roots):
            self._inventory = ParameterInventory.of(self._tree, self._optimizers, self._standalone)
            self._registered = DictContents(registered)
            self._optimized_ids = ids
        return self._inventory


def _overrides_parameters(roots: Mapping[str, nn.Module]) -> bool:
    return any(getattr(r.named_parameters, "__func__", None) is not nn.Module.named_parameters for r in roots.values())


def _named_parameters(roots: Mapping[str, nn.Module], modules: Mapping[str, nn.Module]) -> Iterable[tuple[str, Tensor]]:
    """Return the `named_parameters` of all roots, given their submodules. Tied parameters may be repeated."""
    if _overrides_parameters(roots):
        return chain.from_iterable(root.named_parameters(prefix) for prefix, root in roots.items())
    members = [(path, each) for path, module in modules.items() if len(each := module._parameters)]
    return [(f"{path}.{name}", p) for path, each in members for name, p in each.items() if p is not None]


def submodules(modules: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    """Return the modules and all their descendants by name, each once, parents first."""
    seen = set[nn.Module]()
    return {name: m for prefix, module in modules.items() for name, m in module.named_modules(seen, prefix)}


def wrappers(modules: Mapping[str, nn.Module]) -> list[str]:
    """Return the names of the modules and descendants that only compile or checkpoint another module."""
    return [name for name, module in submodules(modules).items() if unwrap(module) is not module]


def buffers(modules: Mapping[str, nn.Module]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the persistent and the non-persistent buffers by name. `modules` must include all their owners."""
    persistent = dict[str, Tensor]()
    others = dict[str, Tensor]()
    for prefix, module in modules.items():
        for name, buffer in module._buffers.items():
            if buffer is not None:
                (others if name in module._non_persistent_buffers_set else persistent)[f"{prefix}.{name}"] = buffer
    return persistent, others


def has_own_tensors(module: nn.Module) -> bool:
    """Return whether a module has a parameter or a buffer, apart from those of its children."""
    return any(t is not None for t in chain(module._parameters.values(), module._buffers.values()))


def hook_dicts(modules: Mapping[str, nn.Module]) -> Iterator[tuple[str, str, dict[int, Any]]]:
    """Yield `(owner name, hook kind, hook dictionary)` for each module and parameter that has hooks."""
    for prefix, module in modules.items():
        for kind in _MODULE_HOOKS:
            if hooks := vars(module).get(kind):
                yield prefix, kind, hooks
        for name, p in module._parameters.items():
            for kind in _TENSOR_HOOKS:
                if hooks := getattr(p, kind, None):
                    yield f"{prefix}.{name}", kind, hooks


def set_modes(modules: Mapping[str, nn.Module], in_eval_mode: Collection[str]) -> None:
    """Put the modules named in `in_eval_mode` in eval mode, and all others in training mode.

    `modules` must list every submodule.
    """
    evaluating = set(in_eval_mode)
    for name, module in modules.items():
        if module.training == (name in evaluating):
            module.train(name not in evaluating)  # an override may do more than set the flag
    for name, module in modules.items():
        module.training = name not in evaluating
