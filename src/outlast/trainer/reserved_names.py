"""Detects a custom trainer that reuses a name of `Trainer`, as in `self.train = data`. Imports no torch."""

import inspect
import sys
from typing import Any

from outlast.errors import ConfigError
from outlast.utils.messages.log import STDERR, logger

HOOKS = frozenset(
    {
        *("open_data", "data_facts", "batch", "validation_batch", "build_model", "init_weights", "autocast", "loss"),
        *("evaluate", "build_optimizer", "learning_rate", "make_sums", "state", "config_class", "say"),
        *("begin", "more", "begin_step", "run_unit", "settle", "commit", "finish"),
    }
)
"""The members of `Trainer` that subclasses are meant to override."""
METHODS = (HOOKS - {"config_class"}) | {
    *("_loss", "after_commit", "config", "gradients_of", "judge", "loss_of", "move", "norm", "step"),
    *("tell_callbacks", "train", "train_step", "update", "writes"),
}
"""The methods and properties of `Trainer`. Adding one would break the subclasses that use its name."""
ATTRIBUTES = frozenset(
    {
        *("_data_facts", "_has_our_loss", "_lead", "_outlast_engine", "ahead", "callbacks", "device", "evaluator"),
        *("events", "last_norm", "metrics", "model", "optimizer", "params", "profiler", "ranks", "run_dir", "sums"),
        *("unit_size", "units"),
    }
)
"""The instance attributes of `Trainer`, except those that `open_data` sets."""
_DATA_ATTRIBUTES = frozenset(("corpus", "samples", "validation_samples"))
_REMEDY = "if that is an accident, choose another name"


def reject_shadowed_methods(cls: Any) -> None:
    """Make a trainer raise `ConfigError` when data or a module is assigned to the name of a `Trainer` method.

    An assignment to one of `ATTRIBUTES` logs a warning.
    """
    assign = cls.__setattr__
    unreported = set(ATTRIBUTES)

    def checked(self: object, name: str, value: object) -> None:
        caller = sys._getframe(1)
        where = f"{type(self).__name__} sets self.{name} ({caller.f_code.co_filename}:{caller.f_lineno})"
        if name in METHODS and (not callable(value) or hasattr(value, "state_dict")):
            raise ConfigError(
                f"{where}, and {name} is a method or property of outlast's trainer: choose another name, like "
                f"self.my_{name.lstrip('_')}"
            )
        if name in unreported and not caller.f_globals.get("__name__", "").startswith("outlast."):
            unreported.remove(name)
            logger.warning(f"outlast: {where}, which outlast's trainer uses itself: {_REMEDY}", extra=STDERR)
        assign(self, name, value)

    if getattr(assign, "__module__", "") != __name__:
        cls.__setattr__ = checked


def shadowing_warnings(cls: type) -> list[str]:
    """Return a warning for each `Trainer` member that a subclass replaces although it isn't meant to be overridden."""
    return [
        f"{owner.__name__}.{name} replaces Trainer.{name}, which isn't meant to be overridden: {_REMEDY}"
        for owner in cls.__mro__
        if not owner.__module__.startswith("outlast.")
        for name in sorted(vars(owner).keys() & (METHODS | ATTRIBUTES | _DATA_ATTRIBUTES) - HOOKS)
        if not mentions_super(vars(owner)[name])
    ]


def mentions_super(member: Any) -> bool:
    """Return whether a method or property refers to `super`, which suggests that it extends the inherited one.

    This reads the member's code, because the warning must appear before the method would run.
    """
    code = getattr(inspect.unwrap(getattr(member, "fget", member)), "__code__", None)
    return code is not None and "super" in code.co_names
