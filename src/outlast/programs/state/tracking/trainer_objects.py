"""What the objects of transformers, Lightning and Accelerate are, for a script whose own loops are resumed.

A trainer's library counts as part of the script, so its state is found like any other, and this only names what isn't
state. Accelerate's objects mostly describe the process, so this names what is.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any

from outlast.programs.state.tracking.objects import MISSING, Scope
from outlast.programs.state.tracking.snapshot import Change

_LIBRARIES = ("transformers", "lightning", "pytorch_lightning")
_LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_OF_PROCESS = (
    "transformers.trainer_callback:ProgressCallback",
    "transformers.trainer_utils:TrainerMemoryTracker",
    "LIGHTNING.callbacks:ProgressBar",
    "LIGHTNING.profilers:Profiler",
    "LIGHTNING.trainer.connectors.signal_connector:_SignalConnector",
)
"""The classes whose instances show, measure or stop one process."""
_ACCELERATE_STATE = {
    "accelerate.accelerator:Accelerator": ("step", "flag_tensor", "gradient_state", "project_configuration"),
    "accelerate.state:GradientState": ("sync_gradients", "plugin_kwargs"),
    "accelerate.utils.dataclasses:ProjectConfiguration": ("iteration",),
}
"""The attributes that decide when gradients are applied, hold a trigger, and number the script's own checkpoints."""


def describe_trainer_objects(scope: Scope) -> None:
    """Keep a scope from inspecting what belongs to the process, and what each evaluation assigns before it reads it."""
    scope.trainer_packages = _LIBRARIES
    blanks = {
        **dict.fromkeys(_OF_PROCESS, lambda owner, name: name in _library_names(type(owner))),
        "transformers.trainer_callback:CallbackHandler": lambda _, name: name == "eval_dataloader",
        "LIGHTNING.loops.evaluation_loop:_EvaluationLoop": lambda _, name: name == "_data_fetcher",
        "LIGHTNING.utilities.combined_loader:CombinedLoader": _is_evaluation_iterator,
    }
    scope.blanks = {cls: is_blank for name, is_blank in blanks.items() for cls in _imported_classes(name)}


def track_accelerators(scope: Scope) -> None:
    """Make a scope inspect the attributes of Accelerate's objects that training changes, and no others."""

    def only(names: tuple[str, ...]) -> Callable[[Any, str], bool]:
        # Any attribute of a user's subclass may be state.
        return lambda owner, name: name in names or scope.is_users(type(owner).__module__)

    filters = {cls: only(names) for path, names in _ACCELERATE_STATE.items() for cls in _imported_classes(path)}
    scope.inspected_types = tuple(filters)
    scope.filters = {**scope.filters, **filters}


def is_evaluation_setup(change: Change) -> bool:
    """Return whether a trainer has made a loader for its evaluations, as it does whenever it finds none."""
    if change.action != "set" or not (change.old is None or change.old is MISSING):
        return False
    owners = {
        "_eval_dataloaders": "transformers.trainer:Trainer",
        "_combined_loader": "LIGHTNING.loops.evaluation_loop:_EvaluationLoop",
    }
    return change.key in owners and isinstance(change.entry.value, tuple(_imported_classes(owners[change.key])))


def _is_evaluation_iterator(loader: Any, name: str) -> bool:
    """Return whether an attribute is the iterator of a sequential `CombinedLoader`, on which Lightning can't train."""
    return name == "_iterator" and vars(loader).get("_mode") == "sequential"


@functools.cache
def _library_names(cls: type) -> set[str]:
    """Return the names that the libraries' methods of a class use. What a user's subclass adds may be state."""
    bases = (base for base in cls.__mro__ if base.__module__.partition(".")[0] in _LIBRARIES)
    members = (member for base in bases for member in vars(base).values())
    methods = (member.fset if isinstance(member, property) else member for member in members)
    return {name for method in methods if inspect.isfunction(method) for name in method.__code__.co_names}


def _imported_classes(name: str) -> Iterator[type]:
    """Yield the class `MODULE:CLASS` if it is imported. `LIGHTNING` stands for each of that library's packages."""
    module_name, _, class_name = name.partition(":")
    for each in {module_name.replace("LIGHTNING", package) for package in _LIGHTNING_PACKAGES}:
        cls = getattr(sys.modules.get(each), class_name, None)
        if cls:
            yield cls
