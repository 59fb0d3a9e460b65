"""Structural changes in a custom loop that no checkpoint can hold: new layers and hooks.

They are allowed. A process that loads a later state has to repeat them before its first microbatch, or is rejected.
The same holds for a new scheduler, unless the tracker has restored it.
The descriptions of the changes are stored in checkpoints and compared, so their wording is a format.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from types import FunctionType, MethodType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn
from torch.nn.utils.prune import BasePruningMethod
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from outlast.config.context import remedies
from outlast.errors import UserError
from outlast.programs.state.object_keys import named_objects
from outlast.programs.state.tensor_inventory import ModuleTree, has_own_tensors, hook_dicts
from outlast.programs.state.unregistered_optimizers import holds_reference
from outlast.utils.messages.log import logger
from outlast.utils.patching import replaced
from outlast.utils.user_sources import is_user_module

STRUCTURE = "structure"
"""The entry of `allow_change` that permits resuming without the layers, hooks or schedulers that a run had added."""


class _WatchedHook:
    """Wraps a hook that was registered during the run, to find out whether it affects training.

    A hook that has run and never returned a value is assumed to only observe, as a logging hook does. So is a library's
    function that has yet to run, such as those with which transformers collects hidden states in an evaluation.
    """

    def __init__(self, hook: Callable[..., Any]) -> None:
        self.__wrapped__ = hook
        self._has_run = False
        self._has_returned = False
        self._is_from_library = isinstance(hook, FunctionType) and not is_user_module(hook.__module__)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        result = self.__wrapped__(*args, **kwargs)
        self._has_run = True
        self._has_returned = self._has_returned or result is not None
        return result

    @property
    def only_observes(self) -> bool:
        return (self._has_run or self._is_from_library) and not self._has_returned


class StructureChanges:
    """Tracks the layers, hooks and schedulers that a script adds or changes during a run.

    A checkpoint holds only descriptions of these changes. After a load, this class checks that the script has made the
    same changes again.

    Args:
        objects: All objects that were passed to `outlast.run`.
        is_allowed: Whether to resume even if changes are missing.

    Attributes:
        log: Receives the warning.
    """

    _outlast_label = "StructureChanges"
    compared = False
    """Not compared between replica groups, because only the leader may have hooks for logging."""
    followed = False
    """Not sent to a group that replays an optimizer step, because its script makes the same changes."""

    def __init__(self, objects: Sequence[Any], is_allowed: bool) -> None:
        roots = named_objects(objects[0], objects[1:])
        self._modules = ModuleTree({name: o for name, o in roots.items() if isinstance(o, nn.Module)}).submodules
        self._objects = objects
        self._is_allowed = is_allowed
        self.log: Callable[[str], None] = logger.warning
        initial = self._modules()
        self._layers = {name: (module, _describe(module)) for name, module in initial.items()}
        self._functions = {
            (prefix, name): value
            for prefix, module in initial.items()
            for name, value in [("forward", None), *vars(module).items()]
            if name == "forward" or (name[0] != "_" and callable(value))
        }
        self._hooks = {
            f"{owner}.{kind}.{i}": (hooks, key, hook)
            for owner, kind, hooks in hook_dicts(initial)
            for i, (key, hook) in enumerate(hooks.items())
            if not isinstance(hook, BasePruningMethod)
        }
        self._hook_ids = {key for _, key, _ in self._hooks.values()}
        self._schedulers = WeakKeyDictionary[LRScheduler, int]()
        """The schedulers created during the run, each with the number of steps that this process had begun by then."""
        self._restored_schedulers = WeakSet[LRScheduler]()
        self._num_steps = 0
        self._steps_with_scheduler = set[int]()
        self._loaded: list[str] | None = None
        self._stale: list[str] = []
        """Changes that this process had made before the load, and that the loaded state doesn't have."""
        self._left_to_tracker = set[str]()
        """The changes to layers without tensors of their own, and those without effect. The tracker repeats and undoes
        those, or warns."""
        self._has_warned = False
        self._previous = list[str]()
        self._at_step_start = list[str]()
        self._in_microbatches = set[str]()

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Context manager that records new schedulers by patching their constructors; PyTorch has no hook for it."""

        def recording(init: Callable[..., None]) -> Callable[..., None]:
            @wraps(init)
            def wrapper(scheduler: LRScheduler, *args: Any, **kwargs: Any) -> None:
                init(scheduler, *args, **kwargs)
                if any(scheduler.optimizer is o for o in self._objects):
                    self._schedulers[scheduler] = self._num_steps
                    self._steps_with_scheduler.add(self._num_steps)

            return wrapper

        with ExitStack() as patches:
            for kind in (LRScheduler, ReduceLROnPlateau):
                patches.enter_context(replaced(kind, "__init__", recording(kind.__init__)))
            yield

    def note_restored(self, objects: Iterable[Any]) -> None:
        """Note the schedulers among some objects that the tracker has restored, which the script needn't create."""
        self._restored_schedulers.update(each for each in objects if issubclass(type(each), LRScheduler))

    def created_schedulers(self) -> list[LRScheduler]:
        """Return the schedulers that the script has created during the run, and still has."""
        return [*self._schedulers]

    def state_dict(self) -> dict[str, list[str]]:
        """Return descriptions of the changed layers, hooks and schedulers, and which initial hooks were removed."""
        removed = [name for name, (hooks, key, _) in self._hooks.items() if key not in hooks]
        return {"changes": self._changes() if self._loaded is None else self._loaded, "removed_hooks": removed}

    def load_state_dict(self, state: Mapping[str, list[str]]) -> None:
        """Remove the hooks that the stored run had removed, and record the changes that the script has to repeat."""
        self._loaded = state["changes"]
        allowed = {*self._loaded, *self._new_hooks(self._modules())}
        self._stale = [change for change in self._changes() if change not in allowed]
        for name, (hooks, key, hook) in self._hooks.items():
            if name in state["removed_hooks"]:
                hooks.pop(key, None)
            else:
                hooks.setdefault(key, hook)

    def before_microbatches(self) -> None:
        """Check that the script has repeated a loaded state's changes to layers, hooks and schedulers.

        Also warn once about such a change that lasts longer than a step, because no checkpoint can restore it.

        Raises:
            UserError: A change is missing, or this process has one that the state lacks.
        """
        changes = self._changes()
        loaded, self._loaded = self._loaded or [], None
        repeated = {*changes, *map(_describe_scheduler, self._restored_schedulers)}
        if not self._is_allowed and (missing := [change for change in loaded if change not in repeated]):
            raise UserError(
                f"the state being loaded was saved after {missing[0]}, a change that no checkpoint can hold and this "
                f"process hasn't made; make the change before {remedies.training()} (for schedulers, use "
                "SequentialLR) or repeat it at the start of a step, resume from an earlier step with load_step, or "
                f"continue without the change with {remedies.allow_change([STRUCTURE])}"
            )
        stale = [change for change in self._stale if change in changes and change not in self._left_to_tracker]
        self._stale = []
        if stale and not self._is_allowed:
            raise UserError(
                f"in this process {stale[0]}, but the state that was loaded afterwards doesn't have that change; make "
                f"such changes before {remedies.training()}, or derive them from the step number at the start of "
                "a step"
            )
        earlier = {change.partition(" (")[0] for change in self._previous if change not in self._left_to_tracker}
        lasting = [subject for change in changes if (subject := change.partition(" (")[0]) in earlier]
        if lasting and not self._has_warned:
            self._has_warned = True
            self.log(
                f"warning: {lasting[0]} during the run, a change that no checkpoint can hold. Resuming or recovering "
                "from a peer will fail unless the script repeats the change at the start of a step; preferably "
                f"make it before {remedies.training()}"
            )
        schedulers = {*self._new_schedulers()}  # the tracker names one that it can't store
        self._at_step_start = changes
        self._previous = [change for change in changes if change not in schedulers]
        self._num_steps += 1

    def after_microbatches(self) -> None:
        """Stop tracking layers, hooks and schedulers that the first step's microbatches set up lazily.

        Every process sets them up in the same way, so they don't prevent a resume.
        """
        if self._num_steps == 1:
            self._in_microbatches = {c for c in self._changes() if c not in self._at_step_start}

    def _changes(self) -> list[str]:
        modules = self._modules()
        changes = [*self._changed_layers(modules), *self._new_hooks(modules), *self._new_schedulers()]
        return [change for change in changes if change not in self._in_microbatches]

    def _changed_layers(self, modules: Mapping[str, nn.Module]) -> Iterator[str]:
        layers = {f"{name} was removed": module for name, (module, _) in self._layers.items() if name not in modules}
        for name, module in modules.items():
            initial, description = self._layers.get(name, (None, ""))
            if module is not initial and _describe(module) != description:
                layers[f"{name} was set to {_describe(module)}"] = module
        self._left_to_tracker |= {change for change, module in layers.items() if not has_own_tensors(module)}
        yield from layers
        for (prefix, name), initial in self._functions.items():
            value = vars(modules[prefix]).get(name) if prefix in modules else initial
            if value is not initial and _function_name(value) != _function_name(initial):
                change = f"{prefix}.{name} was set to {_function_name(value)}"
                if initial is None and _is_own_method(modules[prefix], name, value):  # as after a temporary patch
                    self._left_to_tracker.add(change)
                yield change

    def _new_hooks(self, modules: Mapping[str, nn.Module]) -> Iterator[str]:
        for owner, kind, hooks in hook_dicts(modules):
            for key in hooks.keys() - self._hook_ids:
                if isinstance(hooks[key], FunctionType | MethodType | partial) and "accumulate" not in kind:
                    hooks[key] = _WatchedHook(hooks[key])
                hook = hooks[key]
                if not isinstance(hook, BasePruningMethod) and not getattr(hook, "only_observes", False):
                    yield f"a hook was registered on {owner}"

    def _new_schedulers(self) -> Iterator[str]:
        for scheduler, step in self._schedulers.items():
            is_temporary = step - 1 in self._steps_with_scheduler and step >= self._num_steps - 1
            if not is_temporary and not holds_reference(self._objects, scheduler):
                yield _describe_scheduler(scheduler)


def _describe_scheduler(scheduler: LRScheduler) -> str:
    return f"a scheduler {type(scheduler).__name__} was created (last_epoch = {vars(scheduler).get('last_epoch')})"


def _describe(module: nn.Module) -> str:
    return f"{type(module).__name__}({module.extra_repr()})"


def _is_own_method(module: nn.Module, name: str, value: Any) -> bool:
    """Return whether a module's attribute is the method that it would have without that attribute."""
    return isinstance(value, MethodType) and value.__self__ is module and value.__func__ is getattr(type(module), name)


def _function_name(value: Any) -> str:
    return getattr(value, "__qualname__", type(value).__name__)
