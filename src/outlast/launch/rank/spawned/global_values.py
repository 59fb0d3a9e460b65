"""A copy of the global variables of the user's modules, and of the containers and plain objects that they lead to."""

import sys
from argparse import Namespace
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from outlast.utils.user_sources import is_user_module

MAX_ITEMS = 10_000
"""A longer container is data rather than a setting, and isn't searched for further containers."""


class GlobalValues:
    """Records which objects the variables, attributes and containers hold. It copies no tensor or array."""

    def __init__(self) -> None:
        self._restorers = list[Callable[[], None]]()
        seen = set[int]()
        pending: list[object] = [*_global_scopes()]
        while pending:
            value = pending.pop()
            if id(value) not in seen:
                seen.add(id(value))
                pending += self._record(value)

    def restore(self) -> None:
        """Give all of them their recorded contents, in place."""
        for restore in self._restorers:
            restore()

    def _record(self, value: Any) -> Iterator[object]:
        """Record what an object holds, and yield the objects to record next. This runs none of the user's code."""
        kind = type(value)
        if issubclass(kind, dict):
            base: Any = OrderedDict if issubclass(kind, OrderedDict) else dict
            items = dict(base.items(value))
            self._restorers.append(partial(_restore_items, base, value, items))
            yield from _few([item for key, item in items.items() if not _is_special(key)])
        elif kind is list:
            self._restorers.append(partial(value.__setitem__, slice(None), [*value]))
            yield from _few(value)
        elif issubclass(kind, type):
            if is_user_module(value.__module__):
                attributes = _attributes_of_class(value)
                self._restorers.append(partial(_restore_class, value, attributes))
                yield from attributes.values()
            return
        is_plain = issubclass(kind, dict | Namespace | SimpleNamespace) or is_user_module(kind.__module__)
        if is_plain and kind.__dictoffset__:
            yield object.__getattribute__(value, "__dict__")


def _global_scopes() -> list[dict[str, Any]]:
    scopes = [vars(module) for name, module in [*sys.modules.items()] if module and is_user_module(name)]
    # In a child, the main module has only a copy of the variables that its functions use.
    functions = [value for value in vars(sys.modules["__main__"]).values() if type(value) is FunctionType]
    return scopes + [each.__globals__ for each in functions if is_user_module(each.__globals__.get("__name__"))]


def _few(values: list[object]) -> Iterable[object]:
    return values if len(values) <= MAX_ITEMS else ()


def _is_special(key: object) -> bool:
    return type(key) is str and key.startswith("__") and key.endswith("__")


def _attributes_of_class(cls: type) -> dict[str, object]:
    return {name: value for name, value in vars(cls).items() if not _is_special(name)}


def _restore_items(base: Any, mapping: dict[Any, Any], items: dict[Any, Any]) -> None:
    for key, value in [*base.items(mapping)]:
        if key not in items and not isinstance(value, ModuleType):  # a package must keep the modules imported since
            base.__delitem__(mapping, key)
    for key, value in items.items():
        base.__setitem__(mapping, key, value)


def _restore_class(cls: type, attributes: dict[str, object]) -> None:
    present = _attributes_of_class(cls)
    for name in present.keys() - attributes.keys():
        type.__delattr__(cls, name)
    for name, value in attributes.items():
        if name not in present or present[name] is not value:
            type.__setattr__(cls, name, value)
