"""Reports the calls of `nn.Module`s, without a hook.

`torch.compile` would trace a hook, and compile the model again when that is removed. It doesn't see `sys.monitoring`.
In return, a call inside compiled code isn't reported.
"""

import os
import sys
import threading
from collections.abc import Callable
from types import CodeType
from typing import Any

import torch
from torch import nn

_CALL: CodeType = nn.Module._wrapped_call_impl.__code__
_TOOL_IDS = (4, 3)
"""The ids of `sys.monitoring` that aren't reserved for debuggers, coverage, profilers or optimizers."""


class ModuleCalls:
    """Calls a function before each call of a module in this thread, from `begin` until `end`.

    Args:
        on_call: Gets the module and its arguments. What it raises propagates to the module's caller.
    """

    def __init__(self, on_call: Callable[[nn.Module, Any], None]) -> None:
        self._on_call = on_call
        self._thread = os.getpid(), threading.get_ident()
        self._tool_id: int | None = None

    def begin(self) -> None:
        """Begin to report calls, unless that has begun, or other tools have taken all ids."""
        monitoring = sys.monitoring
        if self._tool_id is None:
            self._tool_id = next((each for each in _TOOL_IDS if monitoring.get_tool(each) is None), None)
            if self._tool_id is not None:
                monitoring.use_tool_id(self._tool_id, "outlast")
                monitoring.register_callback(self._tool_id, monitoring.events.PY_START, self._on_start)
                monitoring.set_local_events(self._tool_id, _CALL, monitoring.events.PY_START)

    def end(self) -> None:
        """Stop reporting calls, after which they cost nothing."""
        monitoring = sys.monitoring
        if self._tool_id is not None:
            monitoring.set_local_events(self._tool_id, _CALL, monitoring.events.NO_EVENTS)
            monitoring.register_callback(self._tool_id, monitoring.events.PY_START, None)
            monitoring.free_tool_id(self._tool_id)
            self._tool_id = None

    def _on_start(self, *_: object) -> None:
        if self._thread == (os.getpid(), threading.get_ident()) and not torch.compiler.is_compiling():
            variables = sys._getframe(1).f_locals
            self._on_call(variables["self"], (variables["args"], variables["kwargs"]))
