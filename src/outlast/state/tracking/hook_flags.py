"""Finds the flags with which a program remembers that it has registered a hook.

No checkpoint holds a hook. A process that got such a flag without the hook would never register it, and a process that
lost the flag would register it twice. So each process keeps its own.

PyTorch numbers all hooks in the order of their registration, which shows when each one was registered.
"""

import functools
import gc
import inspect
import types
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import nn
from torch.nn.utils.prune import BasePruningMethod
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from outlast.state.tensor_inventory import hook_dicts
from outlast.state.tracking.objects import MISSING, Kind, Scope, attributes
from outlast.state.tracking.snapshot import Change, Entry, Snapshot

_OPTIMIZER_HOOKS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")


class Hook(NamedTuple):
    """A hook of a layer, a parameter or an optimizer.

    Attributes:
        id: The number that PyTorch has given it.
        name: Describes it alike in all processes.
        target: The layer or optimizer on which it is registered, or the layer of its parameter.
        function: What it calls.
    """

    id: int
    name: str
    target: Any
    function: Any

    @property
    def module(self) -> Any:
        """The name of the Python module that defines the function."""
        return getattr(_definition(self.function), "__module__", None)


def without_hook_flags(since: Snapshot, changes: Sequence[Change]) -> Sequence[Change]:
    """Return the changes since a snapshot of the current step, except for the flags of hooks that are new too."""
    hooks = find_hooks(since, since.next_hook_id) if any(map(_is_flag, changes)) else []
    return [c for c in changes if not (_is_flag(c) and any(_may_stand_for(c, hook, since.scope) for hook in hooks))]


def _is_flag(change: Change) -> bool:
    """Return whether a change sets a Boolean that the program may have tested before."""
    return type(change.value) is bool and change.key != "training" and not change.is_new_variable


def find_hooks(snapshot: Snapshot, first_id: int = 0) -> list[Hook]:
    """Return the hooks that a snapshot's objects have now, from a number on. Pruning is saved, so it is omitted."""
    found = list[Hook]()
    for entry in snapshot.entries.values():
        for place, hooks in _hooks_of(entry):
            for key, hook in hooks.items():
                if type(key) is int and key >= first_id and not isinstance(hook, BasePruningMethod):
                    function = inspect.unwrap(hook)
                    found.append(Hook(key, f"{_definition(function).__qualname__} on {place}", entry.value, function))
    return found


def _hooks_of(entry: Entry) -> Iterator[tuple[str, Mapping[Any, Any]]]:
    """Yield each dictionary of hooks in an object, with the name of what the hooks are registered on."""
    cls = type(entry.value)
    if entry.kind is Kind.OBJECT and issubclass(cls, nn.Module):
        for place, _, hooks in hook_dicts({entry.name: entry.value}):
            yield place, hooks
    elif issubclass(cls, Optimizer):
        for kind in _OPTIMIZER_HOOKS:
            yield entry.name, attributes(entry.value).get(kind, {})


def _definition(function: Any) -> Any:
    """Return the function or class that has the code of a callable."""
    while isinstance(function, functools.partial):
        function = function.func
    return function if hasattr(function, "__qualname__") else type(function)


def _may_stand_for(flag: Change, hook: Hook, scope: Scope) -> bool:
    """Return whether a flag that was set together with a hook may belong to the code that has registered the hook.

    Any flag may belong to the user's code. A library's flags are attributes of its own objects. Those that the user
    has added to such an object, or has declared in a subclass, don't count.
    """
    if scope.is_users(hook.module):
        return True
    cls = type(flag.entry.value)
    if _package(hook.module) not in {_package(base.__module__) for base in cls.__mro__} - {"outlast"}:
        return False
    if flag.old is MISSING:
        return str(flag.key).startswith("_")
    return not scope.is_users(cls.__module__)


def _package(module: Any) -> str:
    return str(module).partition(".")[0]


def _is_related(owner: Any, hook: Hook) -> bool:
    """Return whether an object contains a hook's target, or the hook refers to it, as a method does to its instance."""
    parts = owner.modules() if isinstance(owner, nn.Module) else [owner]
    if any(part is hook.target for part in parts):
        return True
    return any(each is owner for each in _bound_objects(hook.function))


def _bound_objects(function: Any) -> Iterator[Any]:
    """Yield a callable, and the objects that it gets besides its arguments."""
    yield function
    if isinstance(function, functools.partial):
        yield from (*function.args, *function.keywords.values(), *_bound_objects(function.func))
    elif isinstance(function, types.MethodType):
        yield function.__self__
    elif isinstance(function, types.FunctionType):
        yield from gc.get_referents(*function.__closure__ or ())


class HookFlags:
    """Follows which flags were set together with a hook, for as long as both last.

    The flags among the script's variables and the roots' attributes are read in every step, so they are matched with
    the hooks of the same step. Any other flag is found only when all values are examined, which may be many steps
    later. It is matched with the hooks of those steps that are related to its object.

    Attributes:
        hooks: The name of each such flag -> the name of one of its hooks, and whether that is the user's.
    """

    def __init__(self) -> None:
        self.hooks = dict[str, tuple[str, bool]]()
        self._values = dict[tuple[int, Any], bool]()
        """The flags that are read in every step, by the id of their owner and their key."""
        self._set_with = dict[tuple[int, Any], range]()
        """For each of those, the ids of the hooks of the step in which it has last changed."""
        self._first_unread_id = self._first_unexamined_id = RemovableHandle.next_id

    def read(self, initial: Snapshot) -> None:
        """Note which flags of the initial snapshot's roots have changed since the last call."""
        values = {
            (id(owner), key): value
            for owner in initial.roots.values()
            for key, value in [*(owner if type(owner) is dict else attributes(owner)).items()]
            if type(value) is bool
        }
        ids = range(self._first_unread_id, RemovableHandle.next_id)
        self._set_with |= {place: ids for place, _ in values.items() - self._values.items()}
        self._values, self._first_unread_id = values, ids.stop

    def examine(self, initial: Snapshot, changes: Sequence[Change], earlier: Collection[str]) -> None:
        """Update `hooks`.

        Args:
            initial: The snapshot from the beginning of the loop.
            changes: The changes since then.
            earlier: The names of those that were already known.
        """
        self.read(initial)
        flags = [c for c in changes if _is_flag(c) and (c.name in self.hooks or c.name not in earlier)]
        hooks = find_hooks(initial) if flags else []
        present = {hook.name for hook in hooks}
        lasting = {flag: (name, is_users) for flag, (name, is_users) in self.hooks.items() if name in present}
        self.hooks = {}
        for flag in flags:
            if flag.name in lasting:
                self.hooks[flag.name] = lasting[flag.name]
            elif hook := next((hook for hook in hooks if self._was_set_with(flag, hook, initial.scope)), None):
                self.hooks[flag.name] = hook.name, initial.scope.is_users(hook.module)

    def mark_examined(self) -> None:
        """Note that the flags of all present hooks have been found."""
        self._first_unexamined_id = RemovableHandle.next_id

    def _was_set_with(self, flag: Change, hook: Hook, scope: Scope) -> bool:
        owner = flag.entry.value
        if (ids := self._set_with.get((id(owner), flag.key))) is not None:
            return hook.id in ids and _may_stand_for(flag, hook, scope)
        return hook.id >= self._first_unexamined_id and _may_stand_for(flag, hook, scope) and _is_related(owner, hook)
