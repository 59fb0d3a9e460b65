"""Reports the calls of `nn.Module`s, without a hook.

`torch.compile` would trace a hook, and compile the model again when that is removed. It doesn't see `sys.monitoring`.
In return, a call inside compiled code isn't reported.
"""

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch
from torch import nn

from outlast.utils.code_events import watch_code

_CALL = nn.Module._wrapped_call_impl.__code__


def report_module_calls(on_call: Callable[[nn.Module, Any], None]) -> None:
    """Give a function each module that this thread calls, with its arguments. What it raises reaches the caller."""
    thread = threading.get_ident()

    def on_start(frame: FrameType) -> None:
        if threading.get_ident() == thread and not torch.compiler.is_compiling():
            variables = frame.f_locals
            on_call(variables["self"], (variables["args"], variables["kwargs"]))

    watch_code(_CALL, {sys.monitoring.events.PY_START: on_start})


def ignore_module_calls() -> None:
    """Undo `report_module_calls`."""
    watch_code(_CALL, {})
