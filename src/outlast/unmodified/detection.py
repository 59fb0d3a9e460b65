"""Detection of whether a script calls outlast itself, in which case the launcher leaves it alone."""

import sys
from types import FunctionType, ModuleType

from outlast.api.run import Run
from outlast.utils.user_sources import user_sources

_ENTRY_POINTS = {"outlast.api.run": "run", "outlast.hf.trainer": "survive", "outlast.lightning.trainer": "survive"}
"""Module -> the name of its function through which a script trains with outlast."""


def calls_outlast() -> bool:
    """Return whether the script has called `outlast.run` or `survive`, or contains a call that may still come."""
    if Run.begun:
        return True
    sources = user_sources()
    imports_outlast = [s for s in sources if any(name.partition(".")[0] == "outlast" for name in s.imports)]
    return any(source.names & {*_ENTRY_POINTS.values(), "*"} for source in imports_outlast) or _is_used_by_a_package()


def _is_used_by_a_package() -> bool:
    """Return whether any loaded module, such as an installed training framework, has imported an entry point."""
    for name, module in [*sys.modules.items()]:
        if name.partition(".")[0] in ("outlast", "__main__"):
            continue
        for value in [*getattr(module, "__dict__", {}).values()]:
            if type(value) is FunctionType and _ENTRY_POINTS.get(value.__module__) == value.__name__:
                return True
            if type(value) is ModuleType and vars(value).get("__name__") in (
                "outlast",
                "outlast.hf",
                "outlast.lightning",
            ):
                return True
    return False
