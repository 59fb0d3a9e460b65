"""Finds the models, optimizers, schedulers and loss scalers that a script's variables lead to.

They are saved like the arguments of `outlast.run`. The tracker saves whatever else training changes.
"""

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from outlast.programs.state.deepspeed_state import is_deepspeed_optimizer
from outlast.programs.state.optimizer_state import optimizers_in
from outlast.programs.state.tracking.objects import Kind, Scope, attributes
from outlast.programs.state.tracking.program import reachable_entries
from outlast.programs.state.tracking.snapshot import Entry
from outlast.programs.state.tracking.trainer_objects import describe_trainer_objects


class SearchScope(Scope):
    """Also looks into the objects of libraries that the tracker leaves alone, such as Accelerate's wrappers."""

    def kind_in_library(self, value: Any) -> Kind:
        kind = super().kind_in_library(value)
        return Kind.OBJECT if kind is Kind.OPAQUE and attributes(value) else kind


def find_objects(packages: Collection[str]) -> tuple[nn.Module, list[Any], dict[str, Tensor]]:
    """Return one module that holds the script's models by the names of their variables, and its other objects.

    The third result has the tensors outside those models that get gradients, by name.

    Args:
        packages: The installed packages whose frames count as the script's.
    """
    scope = SearchScope(packages=packages)
    describe_trainer_objects(scope)
    entries = reachable_entries(scope)
    ids = {id(entry.value) for entry in entries}

    def instances(kind: type) -> dict[str, Any]:
        return {_name_of(entry, ids): entry.value for entry in entries if issubclass(type(entry.value), kind)}

    # A wrapper's own state is left to the tracker, because its `state_dict()` may omit that or need other ranks.
    optimizers = [each for each in instances(Optimizer).values() if not _wraps_optimizer(each)]
    others = [*optimizers, *instances(LRScheduler).values(), *instances(GradScaler).values()]
    model = _container(instances(nn.Module))
    in_model = set(map(id, model.parameters()))
    tensors = {name: t for name, t in instances(Tensor).items() if id(t) not in in_model}
    leaves = {name: t for name, t in tensors.items() if t.requires_grad and t.is_leaf}
    return model, others, leaves


def _name_of(entry: Entry, ids: Collection[int]) -> str:
    """Return an object's name. A key that is one of some objects' `id()` differs by process, so its index is used."""
    name = entry.name
    for owner in entry.owners:
        if type(owner.key) is int and owner.key in ids and owner.parent:
            name = name.replace(str(owner.key), f"#{[*owner.parent.contents].index(owner.key)}")
    return name


def _wraps_optimizer(optimizer: Optimizer) -> bool:
    if any(map(is_deepspeed_optimizer, attributes(optimizer).values())):
        return True
    return any(inner is not optimizer for inner in optimizers_in(optimizer, set()))


def _container(modules: Mapping[str, nn.Module]) -> nn.Module:
    """Return a module whose children are those of some modules that have tensors, and aren't part of another.

    A module with a tensor on the meta device is left to the tracker, because that tensor has no values to save.
    """
    modules = {name: module for name, module in modules.items() if not any(t.is_meta for t in _tensors(module))}
    parts = {id(part) for module in modules.values() for child in module.children() for part in child.modules()}
    container = nn.Module()
    for name, module in modules.items():
        if id(module) not in parts and _tensors(module):
            key = re.sub(r"\W+", "_", name.rpartition("().")[2]).strip("_")
            while hasattr(container, key):
                key += "_"
            container.add_module(key, module)
    return container


def _tensors(module: nn.Module) -> list[Tensor]:
    return [*module.parameters(), *module.buffers()]


class Gradients:
    """The gradients that parameters have between two steps, because a script may carry them into the next.

    Attributes:
        parameters: Returns all parameters, by name.
    """

    _outlast_label = "Gradients"
    compared = False

    def __init__(self) -> None:
        self.parameters: Callable[[], Mapping[str, Tensor]] = dict

    def state_dict(self) -> dict[str, Tensor]:
        """Return the gradients by the names of their parameters."""
        return {name: p.grad for name, p in self.parameters().items() if p.grad is not None}

    def load_state_dict(self, gradients: Mapping[str, Tensor]) -> None:
        """Assign the gradients. One that exists is overwritten, because it may be a view of a flat buffer."""
        for name, p in self.parameters().items():
            if name in gradients and p.grad is not None and not p.grad.is_sparse:
                p.grad.detach().copy_(gradients[name])
            else:
                p.grad = gradients.get(name)
