"""Finds the random number generators from which a dataset, a collate function or a sampler may draw.

A generator can be anywhere: in an attribute, a list of transforms, a closure, a class or a global variable. The search
follows all such references, but stays out of data, of models, and of library objects that load nothing.

It is too slow to repeat for every batch, and yet a dataset may get a new generator at any time. So the search notes
where it has looked, and `is_current` only compares the references in those places.

A generator's *path* joins the names of the references that lead to it. Seeds are derived from paths, so a change of
these names or of their order changes the batches of existing runs.
"""

import dis
import functools
import gc
import operator
import threading
import types
import warnings
from collections import deque
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn

from outlast.core.gradients.numerics.rng import GENERATORS
from outlast.programs.data.streams.hidden_state import MAX_ITEMS, MAX_OBJECTS, children_of, find_generators
from outlast.utils.references import referents
from outlast.utils.user_sources import is_user_module

_DATA = (int, float, str, bytes, type(None), torch.Tensor, np.ndarray, np.generic)
"""The types that can't lead to a generator."""
_CONTAINERS = (dict, list, tuple, deque)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))

_References = list[tuple[Any, Any]]
"""The objects to which one object refers, each after its name in a path."""


class GeneratorSearch:
    """One search for the generators to which some objects refer.

    Attributes:
        generators: The generators by path, without the global ones.
    """

    def __init__(self, roots: tuple[Any, ...]) -> None:
        self._watched = list[Any]()
        """The attribute dictionaries, containers, closure cells and objects with slots that were searched."""
        self._watched_globals = list[tuple[dict[str, Any], str]]()
        """The namespace and the name of each global variable that was searched."""
        self._num_visited = 0
        self.generators = find_generators(*roots, children=self._children)
        if self.generators and self._num_visited == MAX_OBJECTS:
            warnings.warn(
                f"{type(roots[0]).__name__} refers to more than {MAX_OBJECTS} objects, so some of its random number "
                "generators may not be seeded, and a restart may change its batches: share one generator",
                stacklevel=1,
            )
        self._values = self._read_watched()

    def is_current(self) -> bool:
        """Return whether another search would find the same generators: only data, such as a counter, has changed."""
        old = self._values
        new = self._read_watched()
        self._values = new
        if len(old) != len(new):
            return False
        if all(map(operator.is_, old, new)):  # the usual case, without a loop in Python
            return True
        return all(a is b or (isinstance(a, _DATA) and isinstance(b, _DATA)) for a, b in zip(old, new, strict=True))

    def _read_watched(self) -> list[Any]:
        """Return the objects that are now in the places which were searched."""
        global_values = (namespace.get(name) for namespace, name in self._watched_globals)
        return [*referents(*self._watched), *global_values]

    def _children(self, owner: Any) -> _References:
        """Return the references that the search follows from an object, and watch the places that hold them."""
        self._num_visited += 1
        if isinstance(owner, (*GENERATORS, types.ModuleType)):
            return []
        if isinstance(owner, types.FunctionType):
            found = self._function_variables(owner)
        elif isinstance(owner, types.MethodType | functools.partial):
            found = children_of(owner)
        elif isinstance(owner, types.BuiltinMethodType | staticmethod | classmethod | property):
            found = [(name, getattr(owner, name, None)) for name in ("__self__", "__func__", "fget")]
        elif isinstance(owner, type):
            found = self._class_members(owner)
        else:
            found = self._instance_members(owner)
        return [(name, value) for name, value in found if not isinstance(value, _DATA)]

    def _class_members(self, cls: type) -> _References:
        """Return all members and bases of a user's class, but only the methods through which a library's loads data."""
        if not is_user_module(cls.__module__):
            return [(name, vars(cls).get(name)) for name in ("__getitem__", "__call__", "__iter__")]
        self._watched += gc.get_referents(vars(cls))  # the dictionary behind the read-only proxy
        return [*vars(cls).items(), ("bases", cls.__bases__)]

    def _instance_members(self, owner: Any) -> _References:
        """Return an object's attributes and its class, and any items, slots or submodules."""
        kind = type(owner)
        attributes = getattr(owner, "__dict__", {}) if kind.__dictoffset__ or isinstance(owner, threading.local) else {}
        self._watched.append(attributes)
        found = [*attributes.items(), ("class", kind)]
        if isinstance(owner, _CONTAINERS):
            return found + self._items(owner)
        found += self._slots(owner, attributes)
        if isinstance(owner, nn.Module):
            return [(name, value) for name, value in found if name not in _MODULE_INTERNALS] + self._transforms(owner)
        if not is_user_module(kind.__module__) and not _may_load(owner):  # such as a trainer, which leads to everything
            return [(name, value) for name, value in found if isinstance(value, GENERATORS) or callable(value)]
        return found

    def _items(self, container: Any) -> _References:
        """Return a container's items, by their keys if those are strings, and otherwise by their positions."""
        if len(container) > MAX_ITEMS:  # too long to compare for every batch
            return [*enumerate(_distinct_items(container))]
        self._watched.append(container)
        return [(key if isinstance(key, str) else i, item) for i, (key, item) in enumerate(children_of(container))]

    def _slots(self, owner: Any, attributes: dict[str, Any]) -> _References:
        """Return what an object with `__slots__` refers to besides its `attributes`, by position."""
        if not getattr(type(owner), "__slots__", None) or isinstance(owner, set | frozenset):
            return []
        self._watched.append(owner)
        return [*enumerate(value for value in gc.get_referents(owner) if value is not attributes)]

    def _transforms(self, module: nn.Module) -> _References:
        """Return the submodules without parameters. The others are taken for parts of a model."""
        self._watched.append(module._modules)
        layers = module._modules.items()
        return [(name, layer) for name, layer in layers if layer is not None and next(layer.parameters(), None) is None]

    def _function_variables(self, function: types.FunctionType) -> _References:
        """Return a function's closure, its default arguments, and the global variables that it reads."""
        self._watched += function.__closure__ or ()
        return [*children_of(function), ("keywords", function.__kwdefaults__), *self._used_globals(function)]

    def _used_globals(self, function: types.FunctionType) -> _References:
        """Return the global variables that a user's function reads, in its own module and in imported ones."""
        if not is_user_module(function.__globals__.get("__name__", "")):
            return []
        variables, attributes = _names(function.__code__)
        used = [(function.__globals__, name) for name in variables]
        for module in [function.__globals__.get(name) for name in variables]:
            if isinstance(module, types.ModuleType) and is_user_module(module.__name__):
                used += [(vars(module), name) for name in attributes]
        self._watched_globals += used
        return [(f"{_module_name(namespace)}.{name}", namespace.get(name)) for namespace, name in used]


def _module_name(namespace: dict[str, Any]) -> str:
    """Return a module's name in the main process. A worker that isn't a fork runs the script under another one."""
    name = str(namespace.get("__name__"))
    return "__main__" if name == "__mp_main__" else name


def _distinct_items(container: Any) -> list[Any]:
    """Return a long container's first item, or all if each has its own generator, as in a `ConcatDataset`."""
    kind: Any = next(kind for kind in _CONTAINERS if isinstance(container, kind))
    iterate = kind.values if isinstance(container, dict) else kind.__iter__  # a subclass's own method may load data
    items = [*islice(iterate(container), MAX_OBJECTS)]
    generator_sets = {frozenset(map(id, find_generators(item).values())) for item in items[:2]}
    return items if len(generator_sets) > 1 else items[:1]


def _may_load(value: Any) -> bool:
    """Return whether an object could be a transform, a dataset or a sampler."""
    return callable(value) or hasattr(type(value), "__getitem__") or hasattr(type(value), "__iter__")


@functools.lru_cache(4096)
def _names(code: types.CodeType) -> tuple[list[str], list[str]]:
    """Return the global variables that some code loads, and all its names, including those of nested functions."""
    variables = {each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"}
    names = set(code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            nested_variables, nested_names = _names(constant)
            variables.update(nested_variables)
            names.update(nested_names)
    return sorted(variables), sorted(names)
