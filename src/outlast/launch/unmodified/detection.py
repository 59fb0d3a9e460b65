"""Detection of whether a script has imported outlast itself, in which case the launcher leaves it alone."""

import sys
import traceback
from types import FunctionType, ModuleType

import outlast
from outlast.config.launch_context import launch_context
from outlast.config.torchtitan_args import is_running_torchtitan_train

_PACKAGES = ("outlast", "outlast.hf", "outlast.lightning", "outlast.titan")
_HELPERS = {"shards", "get_data_parallel_size"}
"""The attributes for which a script may import `outlast` without calling `run` or `survive` itself."""
_ENTRY_POINTS = {("outlast.api.run", "run"), *((f"{package}.trainer", "survive") for package in _PACKAGES[1:])}


def imports_outlast() -> bool:
    """Return whether a run has begun, or a module or running function has imported `outlast`, `run` or `survive`."""
    if launch_context.has_begun or is_running_torchtitan_train():  # the search would slow that program's restart
        return launch_context.has_begun
    packages = _PACKAGES[1:] if outlast._used & _HELPERS else _PACKAGES
    scopes = [(name, getattr(module, "__dict__", {})) for name, module in [*sys.modules.items()]]
    for frame, _ in (each for top in sys._current_frames().values() for each in traceback.walk_stack(top)):
        scopes += [(frame.f_globals.get("__name__", ""), scope) for scope in (frame.f_globals, frame.f_locals)]
    return any(
        (type(value) is FunctionType and (value.__module__, value.__name__) in _ENTRY_POINTS)
        or (type(value) is ModuleType and vars(value).get("__name__") in packages)
        for name, scope in scopes
        if name.partition(".")[0] != "outlast"
        for value in [*scope.values()]
    )
