"""Tells the attributes that a user's subclass of a trainer adds from those that the library manages.

The library's attributes are found in its bytecode, because a fixed list would go out of date.
"""

import dis
import inspect
import sys
from functools import cache
from itertools import pairwise
from typing import Any

LIBRARIES = ("transformers", "trl", "peft", "sentence_transformers", "torchtitan", "outlast")
_OWN_ATTRIBUTES = ("_run_options", "_sharding", "_num_runs", "_evaluator_metrics", "_instance_train", "_session")


def is_user_class(cls: type) -> bool:
    """Return whether a class is user code, defined outside the trainers' libraries and outlast."""
    return cls is not object and cls.__module__.partition(".")[0] not in LIBRARIES


def is_from(owner: Any, package: str) -> bool:
    """Return whether an object's class or one of its bases is defined in a package, which needn't be installed."""
    return any(f"{cls.__module__}.".startswith(f"{package}.") for cls in type(owner).__mro__)


def user_attributes(owner: Any) -> dict[str, Any]:
    """Return the attributes that user code has set on an object, omitting those of its library base classes."""
    return {name: value for name, value in vars(owner).items() if not _assigning_methods(type(owner), name)}


@cache
def _assigning_methods(cls: type, name: str) -> set[str]:
    """Return the methods of a class's library bases that assign an attribute."""
    members = (item for base in cls.__mro__ if not is_user_class(base) for item in vars(base).items())
    codes = ((method, inspect.unwrap(value).__code__) for method, value in members if inspect.isfunction(value))
    return {method for method, code in codes if name in code.co_names and name in _stored(code)}


def assigned_in_module(name: str, owner: str) -> set[str]:
    """Return the attributes that an imported module's code assigns to any variable or attribute named `owner`."""
    loader: Any = sys.modules[name].__loader__
    found = set[str]()
    pending = [loader.get_code(name)]
    while pending:
        code = pending.pop()
        pending += filter(inspect.iscode, code.co_consts)
        if dis.opmap["STORE_ATTR"] not in code.co_code[::2]:
            continue
        for load, store in pairwise(each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"):
            loaded = load.argval[-1] if type(load.argval) is tuple and load.argval else load.argval  # two loads in one
            if store.opname == "STORE_ATTR" and loaded == owner:
                found.add(store.argval)
    return found


@cache
def _stored(code: Any) -> set[str]:
    if dis.opmap["STORE_ATTR"] not in code.co_code[::2]:
        return set()
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR"}


def is_tracked_attribute(owner: Any, name: str) -> bool:
    """Return whether an attribute is the user's, or a setting such as DPO's `beta` that only the user would change."""
    methods = _assigning_methods(type(owner), name)
    return (
        name not in _OWN_ATTRIBUTES
        and not inspect.isfunction(vars(owner).get(name))
        and (not methods or (methods == {"__init__"} and type(vars(owner).get(name)) in (int, float)))
    )
