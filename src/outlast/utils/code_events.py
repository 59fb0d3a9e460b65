"""Calls functions when some Python code runs, through `sys.monitoring`. All other code runs at its usual speed."""

import os
import sys
from collections.abc import Callable, Mapping
from functools import cache, partial, reduce
from operator import or_
from types import CodeType, FrameType

_TOOL_IDS = (4, 3)
"""The ids that aren't reserved for debuggers, coverage, profilers or optimizers."""
_events = sys.monitoring.events
_SUPPORTED = (_events.PY_START, _events.PY_RESUME, _events.PY_YIELD, _events.PY_RETURN, _events.LINE)

Callbacks = Mapping[int, Callable[[FrameType], None]]
"""By event of `sys.monitoring`, a function that gets the frame. What it raises propagates to that frame."""
_watched: dict[int, tuple[int, Callbacks]] = {}
"""By the id of a code object, the process that watches it, and its callbacks. Equal code objects may be distinct."""


def watch_code(code: CodeType, callbacks: Callbacks) -> bool:
    """Replace the callbacks for a code object in this process. Return False if other tools have taken all ids."""
    if (tool_id := _tool_id()) is None:
        return False
    _watched[id(code)] = os.getpid(), callbacks
    sys.monitoring.set_local_events(tool_id, code, reduce(or_, callbacks, _events.NO_EVENTS))
    return True


@cache
def _tool_id() -> int | None:
    tool_id = next((each for each in _TOOL_IDS if sys.monitoring.get_tool(each) is None), None)
    if tool_id is not None:
        sys.monitoring.use_tool_id(tool_id, "outlast")
        for event in _SUPPORTED:
            sys.monitoring.register_callback(tool_id, event, partial(_dispatch, event))
    return tool_id


def _dispatch(event: int, code: CodeType, *_: object) -> None:
    pid, callbacks = _watched[id(code)]
    if pid == os.getpid() and event in callbacks:  # a forked worker inherits the events
        callbacks[event](sys._getframe(1))
