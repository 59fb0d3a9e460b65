"""Starts helper processes, such as the fork server, the lighthouse and the one that runs a store's driver."""

import subprocess
import sys
from typing import Any

from outlast.utils.processes.signals import block_stop_signals


def module_command(module: str, *args: object) -> list[str]:
    """Return the command that runs a module, without the working directory in its `sys.path`."""
    return [sys.executable, "-P", "-m", module, *map(str, args)]


def start_helper(module: str, *args: object, **options: Any) -> subprocess.Popen[Any]:
    """Run a module in a process that stop signals and Ctrl-C don't reach. `options` are those of `Popen`."""
    defaults: dict[str, Any] = {"stdin": subprocess.DEVNULL, "start_new_session": True}
    with block_stop_signals():
        return subprocess.Popen(module_command(module, *args), **defaults | options)
