"""Temporary replacement of attributes."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Context manager that overrides an attribute of a module, a class or a single object."""
    members = vars(owner)  # written directly if possible, since `nn.Module` and properties intercept `setattr`
    is_class = isinstance(owner, type)
    originals = [members[name]] if name in members else []
    assign = partial(setattr, owner) if is_class else members.__setitem__
    assign(name, value)
    try:
        yield
    finally:
        if originals:
            assign(name, originals[0])
        elif is_class:
            delattr(owner, name)
        else:
            del members[name]


@contextmanager
def assigned(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Context manager that assigns to an existing attribute or property, and on exit assigns its earlier value."""
    earlier = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, earlier)
