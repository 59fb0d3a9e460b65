"""Mixins that override the methods of a framework's objects after they were constructed."""

from functools import cache
from typing import Any


def mix_in(instance: Any, mixin: type) -> None:
    """Change an object's class to a subclass in which `mixin` overrides the original methods."""
    instance.__class__ = with_mixin(type(instance), mixin)


@cache
def with_mixin(kind: type, mixin: type) -> type:
    """Return a subclass of `kind` that has its name, and in which `mixin` overrides its methods."""
    return type(kind.__name__, (mixin, kind), {"__module__": kind.__module__, "__doc__": kind.__doc__})
