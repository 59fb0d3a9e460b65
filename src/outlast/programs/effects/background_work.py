"""Waits for the work that a piece of code has left to other threads and processes, such as saving a model.

Many threads never end, so a thread is awaited only until it is *idle*: blocked while it waits for more work, or for its
next turn. That covers the workers of a thread pool, and a thread that takes its jobs from a queue.
"""

import dis
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any

from outlast.utils.messages.log import logger
from outlast.utils.patching import replaced

TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 0.01
_NUM_IDLE_POLLS = 3
"""How many polls in a row must find no work, because a thread that only waits for the GIL is blocked too."""
_WAITING_MODULES = ("threading", "selectors", "socket", "multiprocessing.connection", "multiprocessing.synchronize")
"""The modules in which a thread blocks until another thread or process acts."""


@contextmanager
def awaiting_background_work() -> Iterator[None]:
    """Context manager that, unless an error ends it, waits for the threads and jobs that it has started or woken."""
    # An executor's worker may go on to a job of this code.
    unrelated = {thread for thread in _busy_threads() if not _module_of(thread).startswith("concurrent.futures")}
    jobs = list[Future[Any]]()
    submit = ProcessPoolExecutor.submit

    def submit_and_note(*args: Any, **kwargs: Any) -> Future[Any]:
        jobs.append(job := submit(*args, **kwargs))
        return job

    with replaced(ProcessPoolExecutor, "submit", submit_and_note):
        yield
    deadline_s = time.monotonic() + TIMEOUT_S
    num_idle_polls = 0
    while num_idle_polls < _NUM_IDLE_POLLS:
        time.sleep(_POLL_INTERVAL_S)
        busy = [f"the thread {thread.name}" for thread in _busy_threads() - unrelated]
        busy += ["a job of a process pool" for job in jobs if not job.done()]
        num_idle_polls = 0 if busy else num_idle_polls + 1
        if busy and time.monotonic() > deadline_s:
            logger.warning(
                f"warning: {busy[0]} is still working {TIMEOUT_S:g} s after code that the restart has repeated, so it "
                "may replace files of the run: if it writes any, wait for it before the next loop or training"
            )
            return


def _busy_threads() -> set[threading.Thread]:
    """Return the program's other threads that aren't idle."""
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    threads = [each for each in threading.enumerate() if not _module_of(each).startswith("outlast.")]
    return {each for each in threads if each.ident in frames and not _is_idle(each, frames[each.ident])}


def _module_of(thread: threading.Thread) -> str:
    return getattr(getattr(thread, "_target", None) or thread, "__module__", None) or ""


def _is_idle(thread: threading.Thread, frame: FrameType) -> bool:
    with suppress(OSError):  # the thread has just ended
        status = Path(f"/proc/self/task/{thread.native_id}/stat").read_text()
        if status.rpartition(")")[2].split()[0] != "S":  # it computes, has been woken, or waits for a disk
            return False
    return frame.f_globals.get("__name__") in _WAITING_MODULES or _is_in_while_loop(frame)


def _is_in_while_loop(frame: FrameType) -> bool:
    """Return whether a frame is inside a `while` loop, as that of a thread which sleeps between its turns."""
    instructions = {each.offset: each for each in dis.get_instructions(frame.f_code)}
    for offset, jump in instructions.items():
        is_loop = "JUMP_BACKWARD" in jump.opname and "NO_INTERRUPT" not in jump.opname
        if is_loop and instructions[jump.argval].opname != "FOR_ITER":
            # Lines are compared, because the instructions of an `except` block in the loop follow all others.
            body = (each for position, each in instructions.items() if jump.argval <= position <= offset)
            lines = [each.line_number for each in body if each.line_number]
            if lines and min(lines) <= frame.f_lineno <= max(lines):
                return True
    return False
