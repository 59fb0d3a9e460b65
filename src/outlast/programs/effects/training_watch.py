"""Watches of what a `state_dict()` or a flag holds, and so isn't among a program's tracked values."""

from collections.abc import Mapping, Sequence
from itertools import starmap
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from outlast.programs.effects.bulk_snapshot import BulkSnapshot
from outlast.programs.effects.watch import Watch, combine
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.snapshot import Limits, Snapshot

FLAGS = "flags"
"""The root of `watch_flags`. A change below it can be undone, but has no path by which it could be replayed."""
_OPTIMIZER_STATE = Limits(elements=4096, hashed_bytes=0)
"""Of a large tensor in an optimizer's state, only the version and a sample are kept."""


def watch_optimization(objects: StatefulObjects) -> Watch:
    """Watch the optimizers, the schedulers, and which parameters require a gradient."""
    return combine(watch_schedules(objects), watch_optimizer_states(objects), watch_flags(objects.parameters()))


def schedule_roots(objects: StatefulObjects) -> dict[str, Any]:
    """Return the schedulers and the optimizers' lists of parameter groups, by name."""
    schedulers = {_numbered("scheduler", i): each for i, each in enumerate(objects.schedulers())}
    groups = {f"{_numbered('optimizer', i)}.param_groups": o.param_groups for i, o in enumerate(objects.optimizers)}
    return schedulers | groups


def watch_schedules(objects: StatefulObjects) -> Watch:
    """Watch the schedulers, and the settings of the optimizers' parameter groups, such as their learning rates."""
    roots = schedule_roots(objects)
    scope = Scope(inspected=set(map(id, roots.values())), opaque_types=(Optimizer, nn.Module), follows_code=False)
    parameter_lists = {id(group["params"]) for optimizer in objects.optimizers for group in optimizer.param_groups}
    return Watch(BulkSnapshot(roots, scope, Limits(), skipped=parameter_lists))


def watch_optimizer_states(objects: StatefulObjects) -> Watch:
    """Watch what the optimizers keep for each parameter, such as its momentum."""
    roots = {f"{_numbered('optimizer', i)}.state": getattr(o, "state", None) for i, o in enumerate(objects.optimizers)}
    return Watch(Snapshot(roots, Scope(follows_code=False), _OPTIMIZER_STATE))


def watch_flags(parameters: Mapping[str, Tensor], layers: Mapping[str, nn.Module] | None = None) -> Watch:
    """Watch whether some parameters require a gradient, and whether some layers are in training mode."""
    owners: dict[str, tuple[Any, str]] = {
        f"{name}.requires_grad": (p, "requires_grad") for name, p in parameters.items()
    }
    owners |= {f"{name}.training": (layer, "training") for name, layer in (layers or {}).items()}
    flags = _Flags(owners)
    return Watch(BulkSnapshot({FLAGS: flags.values}, Scope(), Limits()), mirrors=[flags])


def tensor_dicts(models: Sequence[nn.Module], *kinds: str) -> dict[str, Any]:
    """Return the dictionaries that hold each layer's tensors, by name. `kinds` are `_buffers` and `_parameters`."""
    layers = (item for i, model in enumerate(models) for item in model.named_modules(prefix=_numbered("model", i)))
    found = ((f"{name}.{kind}", vars(layer).get(kind)) for name, layer in layers for kind in kinds)
    return {name: tensors for name, tensors in found if tensors}


class _Flags:
    """A `Mirror` of attributes that aren't in a `__dict__`, or that a scope omits.

    Args:
        owners: For each flag's name, its object and its attribute.
    """

    def __init__(self, owners: dict[str, tuple[Any, str]]) -> None:
        self._owners = owners
        self.values: dict[str, Any] = {"__name__": "", "__builtins__": None}
        """The flags. The two other keys make a watch name them as it does a script's variables."""
        self.read()

    def read(self) -> None:
        self.values.update(zip(self._owners, starmap(getattr, self._owners.values()), strict=True))

    def write(self) -> None:
        for name, (owner, attribute) in self._owners.items():
            if getattr(owner, attribute) != self.values[name]:
                setattr(owner, attribute, self.values[name])


def _numbered(name: str, position: int) -> str:
    return f"{name}{position or ''}"
