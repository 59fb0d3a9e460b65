"""References that keep a value alive only if they must, and the objects to which others refer."""

import gc
import sys
import weakref
from collections.abc import Callable
from typing import Any


def reference_to(value: Any) -> Callable[[], Any]:
    """Return a weak reference to a value, or a function that returns it if its type has no weak references."""
    if type(value).__weakrefoffset__:
        return weakref.ref(value)
    return lambda: value


def referents(*owners: Any) -> list[Any]:
    """Return the objects to which some others refer, like `gc.get_referents`.

    In Python 3.13, that function omits the values of an instance's `__dict__`, because the instance holds them.
    """
    if sys.version_info >= (3, 14):
        return gc.get_referents(*owners)
    found = list[Any]()
    for owner in owners:
        found += gc.get_referents(owner) or (owner.values() if type(owner) is dict else ())
    return found
