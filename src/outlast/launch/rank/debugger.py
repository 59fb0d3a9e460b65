"""Connects `breakpoint()`, and any other use of `pdb`, to the launcher's terminal.

A rank has no input, and its output is a pipe from which the launcher reads whole lines. So while pdb shows its prompt,
the rank uses the terminal itself, and the launcher removes its status line. Like a request to start again, that is
announced by a line on the pipe.
"""

import functools
import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any, NoReturn

from outlast.config.context.launch_context import launch_context
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.errors import EXIT_REFUSED, report_exit
from outlast.launch.console.terminal import PROMPT_BEGINS, PROMPT_ENDS, TERMINAL
from outlast.utils.files.own_writes import own_writes
from outlast.utils.import_hooks import when_imported
from outlast.utils.patching import assigned

HANDOVER_S = 0.3
"""The time that the launcher gets to print the earlier output, and to remove its status line."""


def connect_debugger() -> None:
    """Wrap pdb's prompt in a launched rank, now or when pdb is imported."""
    when_imported("pdb", functools.partial(_wrap_prompt, os.environ.pop(TERMINAL, "")))


def _wrap_prompt(terminal: str, pdb: Any) -> None:
    interact = pdb.Pdb.interaction

    @functools.wraps(interact)
    def interaction(debugger: Any, frame: FrameType | None, error: Any) -> None:
        with assigned(Heartbeat.current, "is_in_debugger", True), ExitStack() as stack:
            # A remote debugger has an input of its own, and a post-mortem without any input just ends.
            if debugger.stdin is not sys.__stdin__ or not (terminal or frame):
                interact(debugger, frame, error)
                return
            try:
                stack.enter_context(_using_terminal(terminal))
            except OSError:
                where = f" at {frame.f_code.co_filename}:{frame.f_lineno}" if frame else ""
                _end_launch(
                    f"the script has entered the debugger{where}, which needs a launch with one rank in the foreground "
                    "of a terminal: launch it in that way, remove the breakpoint, or set PYTHONBREAKPOINT=0"
                )
            try:
                interact(debugger, frame, error)
                has_quit = bool(frame) and debugger.quitting
            except SystemExit:
                has_quit = True
        if has_quit:
            _end_launch("the debugger was quit")

    pdb.Pdb.interaction = interaction


def _end_launch(reason: str) -> NoReturn:
    """Exit with a code after which the launcher starts no other attempt, which would stop at the same place."""
    report_exit(reason, EXIT_REFUSED)
    raise SystemExit(EXIT_REFUSED)


@contextmanager
def _using_terminal(path: str) -> Iterator[None]:
    """Context manager in which the standard streams are a terminal. Raises `OSError` if that can't be opened."""
    with ExitStack() as stack:
        terminal = os.open(path, os.O_RDWR | os.O_NOCTTY)
        stack.callback(os.close, terminal)
        if launch_context.is_muted:  # as on the way back to a checkpoint
            stack.enter_context(own_writes())
        _flush()
        os.write(2, f"{PROMPT_BEGINS}\n".encode())
        stack.callback(os.write, 2, f"{PROMPT_ENDS}\n".encode())
        time.sleep(HANDOVER_S)
        for fd in (0, 1, 2):
            original = os.dup(fd)
            stack.callback(os.close, original)
            stack.callback(os.dup2, original, fd)
            os.dup2(terminal, fd)
        stack.callback(_flush)
        yield


def _flush() -> None:
    sys.stdout.flush()
    sys.stderr.flush()
