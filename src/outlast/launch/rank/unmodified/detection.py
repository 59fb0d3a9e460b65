"""Detection of whether a script has begun to train, or has imported outlast so that the launcher leaves it alone."""

import sys
import traceback
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.config.sources.torchtitan_args import is_running_torchtitan_train

_PACKAGES = ("outlast", "outlast.hf", "outlast.lightning", "outlast.titan")
_HELPERS = {"shards", "get_data_parallel_size"}
"""The attributes for which a script may import `outlast` without calling `run` or `survive` itself."""
_ENTRY_POINTS = {("outlast.programs.api.run", "run"), *((f"{package}.trainer", "survive") for package in _PACKAGES[1:])}


def imports_outlast() -> bool:
    """Return whether the script has begun a run, or a module or running function has imported outlast to do so."""
    if launch_context.has_begun and not launch_context.is_unmodified:
        return True
    if is_running_torchtitan_train():  # the search would slow that program's restart
        return launch_context.has_begun
    packages = _PACKAGES[1:] if outlast._used & _HELPERS else _PACKAGES
    return any(
        (type(value) is FunctionType and (value.__module__, value.__name__) in _ENTRY_POINTS)
        or (type(value) is ModuleType and vars(value).get("__name__") in packages)
        for scope in _user_scopes()
        for value in [*scope.values()]
    )


def uses_outlast() -> bool:
    """Return whether the script imports outlast at all. One that only uses its helpers is written for a pool."""
    return bool(outlast._used & _HELPERS) or imports_outlast()


def has_started(run_dir: Path) -> bool:
    """Return whether any process has begun to train in a run directory."""
    from outlast.programs.api.resume.adopted_entries import stored_fingerprint  # it imports the engine

    return bool(stored_fingerprint(run_dir))


def _user_scopes() -> list[dict[str, Any]]:
    """Return the variables of each module and of each running function, in all threads, except those of outlast."""
    modules = [module for name, module in [*sys.modules.items()] if not _is_in_outlast(name)]
    scopes = [getattr(module, "__dict__", {}) for module in modules]
    for frame in _user_frames():
        scopes += [frame.f_globals, frame.f_locals]
    return scopes


def _user_frames() -> list[FrameType]:
    # A variable with this function's own frame would be a reference cycle, which keeps all callers' tensors alive.
    return [
        frame
        for top in sys._current_frames().values()
        for frame, _ in traceback.walk_stack(top)
        if not _is_in_outlast(frame.f_globals.get("__name__", ""))
    ]


def _is_in_outlast(module_name: str) -> bool:
    return module_name.partition(".")[0] == "outlast"
