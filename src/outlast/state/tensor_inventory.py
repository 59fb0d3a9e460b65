"""The parameters and buffers of a script's modules and optimizers, by their names in the state."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from outlast.utils.module_wrappers import unwrap


@dataclass(frozen=True)
class ParameterInventory:
    """The parameters that modules and optimizers have registered at one moment.

    Attributes:
        parameters: Each parameter once, under its first name. One that is in no module is named after its optimizer and
            position.
        groups: Optimizer key -> the parameter names of each of its parameter groups.
    """

    parameters: dict[str, Tensor]
    groups: dict[str, list[list[str]]]

    @classmethod
    def of(
        cls,
        modules: Mapping[str, nn.Module],
        optimizers: Mapping[str, torch.optim.Optimizer],
        standalone: Mapping[str, Tensor],
    ) -> "ParameterInventory":
        """Build the inventory of the given modules and optimizers.

        `standalone` holds known parameters that are in no module. They keep their names even if their position in an
        optimizer has changed.
        """
        parameters, names = dict[str, Tensor](), dict[int, str]()

        def add(name: str, p: Tensor) -> str:
            if id(p) not in names:
                while name in parameters:
                    name += "'"
                parameters[name], names[id(p)] = p, name
            return names[id(p)]

        for prefix, module in modules.items():
            for name, p in _named_parameters(module, prefix):
                add(name, p)
        for name, p in standalone.items():
            add(name, p)
        groups = {}
        for key, optimizer in optimizers.items():
            groups[key], position = [], 0
            for group in optimizer.param_groups:
                numbered = enumerate(group["params"], position)
                groups[key].append([names.get(id(p)) or add(f"{key}.params.{i}", p) for i, p in numbered])
                position += len(group["params"])
        return cls(parameters, groups)


def _named_parameters(root: nn.Module, prefix: str) -> Iterable[tuple[str, Tensor]]:
    """Return `root.named_parameters(prefix)`, but faster because tied parameters may be repeated."""
    if getattr(root.named_parameters, "__func__", None) is not nn.Module.named_parameters:
        return root.named_parameters(prefix)
    members = ((path, module._parameters) for path, module in root.named_modules(prefix=prefix))
    return ((f"{path}.{name}", p) for path, each in members for name, p in each.items() if p is not None)


def submodules(modules: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    """Return the modules and all their descendants by name, each once, parents first."""
    seen = set[nn.Module]()
    return {name: m for prefix, module in modules.items() for name, m in module.named_modules(seen, prefix)}


def wrappers(modules: Mapping[str, nn.Module]) -> list[str]:
    """Return the names of the modules and descendants that only compile or checkpoint another module."""
    return [name for name, module in submodules(modules).items() if unwrap(module) is not module]


def buffers(modules: Mapping[str, nn.Module]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the persistent and the non-persistent buffers by name. `modules` must list every submodule."""
    persistent, others = dict[str, Tensor](), dict[str, Tensor]()
    for prefix, module in modules.items():
        for name, buffer in module._buffers.items():
            if buffer is not None:
                (others if name in module._non_persistent_buffers_set else persistent)[f"{prefix}.{name}"] = buffer
    return persistent, others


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
