"""Mixins that override the methods of a framework's objects after they were constructed."""

from abc import ABCMeta
from functools import cache
from typing import Any

from outlast.utils.patching import replaced


def mix_in(instance: Any, mixin: type) -> None:
    """Change an object's class to a subclass in which `mixin` overrides the original methods."""
    object.__setattr__(instance, "__class__", with_mixin(type(instance), mixin))  # a dataclass may be frozen


@cache
def with_mixin(kind: type, mixin: type) -> type:
    """Return a subclass of `kind` that has its name, and in which `mixin` overrides its methods."""
    with replaced(kind, "__init_subclass__", classmethod(lambda _: None)):
        # Python can change an object's class only if the first base has the same memory layout. `kind` itself can't
        # come first, because its methods would then take precedence.
        layout = _subclass(kind, (kind,))
        # Python would put the mixin's own bases after `kind`, unless they are listed before it.
        mixins = [base for base in mixin.__mro__ if base not in kind.__mro__]
        return _subclass(kind, (layout, *mixins, kind))


def original_class(instance: Any) -> type:
    """Return the class that an object had before `mix_in`."""
    return type(instance).__bases__[-1]


def without_mixin(instance: Any) -> Any:
    """Return a proxy with the methods that an object would have if the mixin class itself defined none."""
    return super(type(instance).__bases__[1], instance)


def _subclass(kind: type, bases: tuple[type, ...]) -> type:
    """Create a class that looks like `kind`. A custom metaclass doesn't run, since it may register or reject it."""
    namespace = {"__module__": kind.__module__, "__doc__": kind.__doc__, "__slots__": ()}
    metaclass: Any = type(kind)
    base_metaclass = ABCMeta if issubclass(metaclass, ABCMeta) else type
    return base_metaclass.__new__(metaclass, kind.__name__, bases, namespace)
