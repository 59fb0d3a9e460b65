"""Finds the flags with which a program remembers that it has registered a hook.

No checkpoint holds a hook. A process that got such a flag without the hook would never register it, and a process that
lost the flag would register it twice.

PyTorch numbers all hooks in the order of their registration, which shows when each one was registered.
"""

import functools
import inspect
import sys
import types
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from torch import nn
from torch.nn.utils.prune import BasePruningMethod
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from outlast.programs.state.tensor_inventory import hook_dicts
from outlast.programs.state.tracking.objects import Kind, Scope, attributes
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import Change, Entry, Snapshot

_OPTIMIZER_HOOKS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")


class Hook(NamedTuple):
    """A hook of a layer, a parameter or an optimizer: its number, and the name of the Python module with its code."""

    id: int
    module: str


class HookFlags:
    """Leaves a flag that stands for a hook to each process, where that is known to be safe.

    It is safe for a library's own flag, and for the flag of a microbatch's own hook, which `SideEffects` finds.
    Other code behind a flag may do more than register the hook, such as lower a learning rate, so it can't run twice.
    """

    def __init__(self, program: TrackedProgram) -> None:
        self._program = program
        self._first_new_id = 0
        self._repeated_ids = range(0)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Context manager for the start of training, which registers its hooks again in a restarted process."""
        first_id = RemovableHandle.next_id
        yield
        self._repeated_ids = range(first_id, RemovableHandle.next_id)

    def examine(self, changes: Sequence[Change]) -> list[str]:
        """Stop tracking the flags of new hooks among some new changes. Return the names of the uncertain ones."""
        program = self._program
        flags = [*filter(_is_flag, changes)]
        first_id = max(self._first_new_id, program.initial.next_hook_id)
        hooks = _find_hooks(program.initial, first_id) if flags else []
        has_users_hook = any(program.scope.is_users_own(h.module) and h.id not in self._repeated_ids for h in hooks)
        uncertain = list[str]()
        for flag in flags:
            if _is_library_flag(flag, hooks, program.scope):
                program.ignored[flag.name] = ""
            elif has_users_hook:
                uncertain.append(flag.name)
        return uncertain

    def mark_examined(self) -> None:
        """Note that the flags of all present hooks have been seen."""
        self._first_new_id = RemovableHandle.next_id


def without_hook_flags(since: Snapshot, changes: Sequence[Change]) -> Sequence[Change]:
    """Return the changes that a step's batches have made since a snapshot, except for the flags of their new hooks."""
    hooks = _find_hooks(since, since.next_hook_id) if any(map(_is_flag, changes)) else []
    has_users_hook = any(since.scope.is_users_own(hook.module) for hook in hooks)
    return [c for c in changes if not (_is_flag(c) and (has_users_hook or _is_library_flag(c, hooks, since.scope)))]


def _is_flag(change: Change) -> bool:
    """Return whether a change sets a Boolean that the program may have tested before."""
    return type(change.value) is bool and change.key != "training" and not change.is_new_variable


def _is_library_flag(flag: Change, hooks: Sequence[Hook], scope: Scope) -> bool:
    """Return whether a flag is an attribute that a library uses in the Python module which defines one of the hooks."""
    is_public_in_users_class = scope.is_users_own(type(flag.entry.value).__module__) and not str(flag.key).startswith(
        "_"
    )
    if flag.entry.kind is not Kind.OBJECT or is_public_in_users_class:
        return False
    return any(flag.key in _names_in_module(hook.module) for hook in hooks if not scope.is_users_own(hook.module))


@functools.cache
def _names_in_module(name: str) -> frozenset[str]:
    """Return the attribute names and the strings in the code of an imported module."""
    with suppress(KeyError, AttributeError, ImportError, OSError):  # a native module has no code
        loader: Any = sys.modules[name].__loader__
        return frozenset(_names_in_code(loader.get_code(name)))
    return frozenset()


def _names_in_code(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, types.CodeType):
            yield from _names_in_code(constant)


def _find_hooks(snapshot: Snapshot, first_id: int) -> list[Hook]:
    """Return the hooks that a snapshot's objects have now, from a number on, except for outlast's and for pruning."""
    found = [
        Hook(key, _module_of(hook))
        for entry in snapshot.entries.values()
        for hooks in _hooks_of(entry)
        for key, hook in hooks.items()
        if type(key) is int and key >= first_id and not isinstance(hook, BasePruningMethod)
    ]
    return [hook for hook in found if not hook.module.startswith("outlast.")]


def _hooks_of(entry: Entry) -> list[Mapping[Any, Any]]:
    """Return the dictionaries of hooks in an object."""
    cls = type(entry.value)
    if entry.kind is Kind.OBJECT and issubclass(cls, nn.Module):
        return [hooks for _, _, hooks in hook_dicts({"": entry.value})]
    if issubclass(cls, Optimizer):
        return [attributes(entry.value).get(kind, {}) for kind in _OPTIMIZER_HOOKS]
    return []


def _module_of(hook: Any) -> str:
    """Return the name of the Python module that defines a callable."""
    function = inspect.unwrap(hook)
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__module__", None) or "builtins"
