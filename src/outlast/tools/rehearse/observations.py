"""Records a process's warnings and its program's clock readings as events. Imports no torch."""

import functools
import logging
import os
import sys
import warnings
from pathlib import Path
from types import FrameType
from typing import Any

from outlast.core.events import EventLog
from outlast.tools.rehearse.request import CLOCK, MESSAGE
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.user_sources import is_user_module

_CLOCKS = {"time", "time_ns", "monotonic", "perf_counter", "datetime.now", "datetime.utcnow"}


class Observer(logging.Handler):
    """Emits an event in `directory` for each line that outlast logs, and each Python warning that is shown."""

    def __init__(self, directory: str) -> None:
        super().__init__()
        self._emit = functools.cache(EventLog(directory, f"{os.getpid()}").emit)
        show = warnings.showwarning

        def show_and_emit(message: Warning | str, category: type[Warning], *args: Any, **kwargs: Any) -> None:
            show(message, category, *args, **kwargs)
            if not issubclass(category, DeprecationWarning | FutureWarning):
                self._emit(MESSAGE, text=f"{category.__name__}: {message}".partition("\n")[0], is_warning=True)

        warnings.showwarning = show_and_emit
        logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        code = record.msg.code if isinstance(record.msg, StartupNotice) else ""
        self._emit(MESSAGE, text=record.getMessage(), is_warning=record.levelno == logging.WARNING, notice_code=code)

    def watch_clocks(self) -> None:
        """From now on, emit each line of the user's code that reads a clock in this thread. That slows Python down."""

        def on_call(frame: FrameType, event: str, function: Any) -> None:
            is_clock = event == "c_call" and function.__qualname__ in _CLOCKS
            if is_clock and is_user_module(frame.f_globals.get("__name__")):
                self._emit(CLOCK, place=f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")

        sys.setprofile(on_call)
