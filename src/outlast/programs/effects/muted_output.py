"""Keeps code that an earlier process has already run from printing, logging or reporting a second time.

The streams stay the same objects, because handlers and progress bars keep them. Their descriptors are left alone too,
because a child process would stay muted for good. So what native code and other programs print isn't covered.
"""

import io
import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.errors import EXIT_STOPPED
from outlast.programs.trackers.muted_calls import MUTED_CALLS
from outlast.utils.files.own_writes import is_own_write, own_writes
from outlast.utils.import_hooks import patched_when_imported
from outlast.utils.messages.log import logger
from outlast.utils.patching import assigned

MAX_HELD_CALLS = 10_000
"""How many writes and log records are held back. Beyond that, the oldest are dropped."""


class MutedOutput(ExitStack):
    """Holds back the program's output from `begin` until `discard`, and drops what it sends to experiment trackers.

    If this is closed without `discard`, the code hasn't reached the place that it once did. Its output may say why, so
    that is written after all.
    """

    def __init__(self) -> None:
        super().__init__()
        self._held = deque[Callable[[], object]](maxlen=MAX_HELD_CALLS)

    def begin(self) -> None:
        """Mute all threads of this process."""
        self.push(self._write_held)
        self.enter_context(assigned(launch_context, "is_muted", True))
        for stream in {sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__}:
            if isinstance(stream, io.TextIOWrapper):  # any other passes its text on to one of these
                self.enter_context(_substituted(stream, "write", self._write))
        self.enter_context(_substituted(logging.Logger, "callHandlers", self._log))
        for module, calls in MUTED_CALLS.items():
            self.enter_context(patched_when_imported(module, partial(_substituting_methods, calls)))

    def discard(self) -> None:
        """Forget the output so far, and let all further output through."""
        self._held.clear()
        self.close()

    def _write(self, write: Callable[[str], int], text: str) -> int:
        if _is_urgent():
            return write(text)
        self._held.append(partial(write, text))
        return len(text)

    def _log(self, call_handlers: Callable[..., None], source: logging.Logger, record: logging.LogRecord) -> None:
        if source is logger:
            with own_writes():
                call_handlers(source, record)
        elif _is_urgent():
            call_handlers(source, record)
        else:
            self._held.append(partial(call_handlers, source, record))

    def _write_held(self, kind: object, error: BaseException | None, trace: object) -> None:
        is_stop = isinstance(error, SystemExit) and error.code == EXIT_STOPPED
        for write in () if is_stop else [*self._held]:
            write()
        self._held.clear()


def _is_urgent() -> bool:
    """Return whether this thread is writing one of outlast's messages, or perhaps a traceback."""
    return is_own_write() or sys.exception() is not None


@contextmanager
def _substituting_methods(calls: dict[str, Callable[..., Any]], module: Any) -> Iterator[None]:
    with ExitStack() as stack:
        for target, substitute in calls.items():
            class_name, _, name = target.partition(".")
            if hasattr(owner := getattr(module, class_name, None), name):  # another release may lack it
                stack.enter_context(_substituted(owner, name, substitute))
        yield


@contextmanager
def _substituted(owner: Any, name: str, substitute: Callable[..., Any]) -> Iterator[None]:
    """Context manager in which this process calls `substitute(original, ...)` in place of a method.

    The program may keep the patch, as tqdm does, or wrap it, as wandb does. It then passes all later calls on.
    """
    original = getattr(owner, name)
    pid = os.getpid()
    is_active = True

    def call(*args: Any, **kwargs: Any) -> Any:
        if is_active and os.getpid() == pid:
            return substitute(original, *args, **kwargs)
        return original(*args, **kwargs)

    setattr(owner, name, call)
    try:
        yield
    finally:
        is_active = False
        if vars(owner).get(name) is call:
            setattr(owner, name, original)
