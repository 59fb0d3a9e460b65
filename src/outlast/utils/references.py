"""References that keep a value alive only if they must."""

import weakref
from collections.abc import Callable
from typing import Any


def reference_to(value: Any) -> Callable[[], Any]:
    """Return a weak reference to a value, or a function that returns it if its type has no weak references."""
    if type(value).__weakrefoffset__:
        return weakref.ref(value)
    return lambda: value
