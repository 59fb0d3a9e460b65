"""Tracking of the changes that a custom training loop makes to its objects and that their `state_dict()` misses."""

from argparse import Namespace
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import is_dataclass
from types import SimpleNamespace
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from outlast.log import logger
from outlast.state.object_keys import object_key
from outlast.state.omitted_attributes import OmittedAttributes
from outlast.state.script_attributes import ForwardCounters, Key, ScriptAttributes
from outlast.state.structure_changes import STRUCTURE, StructureChanges
from outlast.state.tensor_inventory import submodules


class ScriptChanges:
    """Tracks the attributes, layers, hooks and schedulers of the objects that were passed to `outlast.run`.

    Attributes:
        states: The stateful objects that hold the changes.
        log: Receives the warnings.
    """

    def __init__(self, model: nn.Module, others: Sequence[Any], allow_change: Collection[str]) -> None:
        named = {"model": model} | {object_key(i, o): o for i, o in enumerate(others)}
        self._roots = {
            name: o.module if isinstance(o, DistributedDataParallel) else o
            for name, o in named.items()
            if isinstance(o, nn.Module)
        }
        self.log: Callable[[str], None] = logger.warning
        self._warned = set[str]()
        custom = {name: o for name, o in named.items() if name not in self._roots and not _is_from_torch(o)}
        self._owners = {
            name: o for name, o in custom.items() if getattr(type(o), "state_dict", 0) is Optimizer.state_dict
        }
        omitted = OmittedAttributes({name: o for name, o in custom.items() if name not in self._owners}, self._warn)
        self._owners |= _configs(self._modules())
        self._attributes = ScriptAttributes(lambda: self._modules() | self._owners, self._warn)
        self.structure = StructureChanges(self._modules, [model, *others], self._warn, STRUCTURE in allow_change)
        self.states = [self._attributes, self.structure, omitted]
        self._counters = ForwardCounters({})
        self._seen: list[dict[Key, Any]] | None = None

    def _modules(self) -> dict[str, nn.Module]:
        return submodules(self._roots)

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self.log(text)

    def before_microbatches(self) -> None:
        """Check the model's structure and snapshot the tracked attributes, before a step's microbatches run.

        Raises:
            UserError: A loaded state has changes that this process lacks.
        """
        self.structure.before_microbatches()
        self._attributes.before_microbatches()

    def after_microbatches(self) -> None:
        """Exclude from checkpoints the caches and lazily built structure that the step's microbatches created."""
        self._attributes.after_microbatches()
        self.structure.after_microbatches()

    @contextmanager
    def finding_counters(self) -> Iterator[None]:
        """Context manager that finds the module attributes that every forward pass increments.

        The enclosed block must compute one microbatch twice. The counters are reset afterwards.
        """
        self._counters = counters = ForwardCounters(self._modules())
        self._seen = seen = []
        yield
        self._seen = None
        counters.narrow(seen[0], seen[1], counters.values())
        counters.restore(seen[0])
        for key in counters.keys:
            self._attributes.add_counter(key)
        modules = self._modules()
        for prefix, name in [key for key in counters.keys if key[1] not in modules[key[0]]._buffers][:1]:
            self._warn(
                f"warning: {prefix}.{name} changes with every forward pass, so its value differs between replica "
                "groups; if training depends on it, derive it from microbatch.number or collect it through "
                "microbatch.values"
            )

    @contextmanager
    def repeating(self) -> Iterator[None]:
        """Context manager for recomputing a microbatch, which undoes its increments of the modules' counters."""
        before = self._counters.values()
        yield
        if self._seen is None:
            self._counters.restore(before)
        else:
            self._seen.append(before)


def _is_from_torch(o: Any) -> bool:
    return type(o).__module__.startswith("torch.")


def _configs(modules: Mapping[str, nn.Module]) -> dict[str, Any]:
    """Return the namespaces and dataclass instances that the modules have as attributes, each under its first name."""
    found: dict[int, tuple[str, Any]] = {}
    for prefix, module in modules.items():
        for name, value in vars(module).items():
            if (isinstance(value, SimpleNamespace | Namespace) or is_dataclass(value)) and not isinstance(value, type):
                found.setdefault(id(value), (f"{prefix}.{name}", value))
    return {name: value for name, value in found.values() if hasattr(value, "__dict__")}
