"""Mixins that override the methods of a framework's objects after they were constructed.

A mixin annotates the attributes that it keeps on an object. `remove_mixin` deletes those. A copy or a pickle of the
object has neither them nor the mixin, so it can be loaded without outlast.

Mixins are needed because a framework's hooks can't replace its loop over the microbatches.
"""

import inspect
from abc import ABCMeta
from functools import cache
from typing import Any

from outlast.utils.patching import replaced


def mix_in(instance: Any, mixin: type) -> None:
    """Change an object's class to a subclass in which `mixin` overrides the original methods."""
    object.__setattr__(instance, "__class__", with_mixin(type(instance), mixin))  # a dataclass may be frozen


def remove_mixin(instance: Any) -> dict[str, Any]:
    """Undo the last `mix_in` on an object, and return the attributes that the mixin had kept on it."""
    names = _mixin_attributes(type(instance)) & vars(instance).keys()
    object.__setattr__(instance, "__class__", original_class(instance))
    return {name: vars(instance).pop(name) for name in names}


@cache
def with_mixin(kind: type, mixin: type) -> type:
    """Return a subclass of `kind` that has its name, and in which `mixin` overrides its methods."""
    with replaced(kind, "__init_subclass__", classmethod(lambda _: None)):
        # Python can change an object's class only if the first base has the same memory layout. `kind` itself can't
        # come first, because its methods would then take precedence.
        layout = _subclass(kind, (kind,))
        # Python would put the mixin's own bases after `kind`, unless they are listed before it.
        mixins = [base for base in mixin.__mro__ if base not in kind.__mro__]
        return _subclass(kind, (layout, *mixins, kind), __reduce__=_reduce_without_mixins)


def original_class(instance: Any) -> type:
    """Return the class that an object had before `mix_in`."""
    return type(instance).__bases__[-1]


def without_mixin(instance: Any) -> Any:
    """Return a proxy with the methods that an object would have if the mixin class itself defined none."""
    return super(type(instance).__bases__[1], instance)


def _mixin_attributes(mixed: type) -> set[str]:
    return {name for mixin in mixed.__bases__[1:-1] for name in inspect.get_annotations(mixin)}


def _reduce_without_mixins(instance: Any) -> tuple[Any, ...]:
    """Tell `copy` and `pickle` how to rebuild an object with its original class and attributes."""
    kind = type(instance)
    state = instance.__getstate__()
    while vars(kind).get("__reduce__") is _reduce_without_mixins:
        added = _mixin_attributes(kind)
        if isinstance(state, dict):
            state = {name: value for name, value in state.items() if name not in added}
        kind = kind.__bases__[-1]
    return object.__new__, (kind,), state


def _subclass(kind: type, bases: tuple[type, ...], **members: Any) -> type:
    """Create a class that looks like `kind`. A custom metaclass doesn't run, since it may register or reject it."""
    namespace = {"__module__": kind.__module__, "__doc__": kind.__doc__, "__slots__": (), **members}
    metaclass: Any = type(kind)
    base_metaclass = ABCMeta if issubclass(metaclass, ABCMeta) else type
    return base_metaclass.__new__(metaclass, kind.__name__, bases, namespace)
