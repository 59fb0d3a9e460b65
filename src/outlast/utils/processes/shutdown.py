"""Python's own shutdown of a rank, with the time limits that a restart or a stop needs. Imports no torch.

When a program ends, Python waits for its threads and runs its `atexit` handlers. A script may rely on that to finish
saving a model. But Python waits without limit, and a failed rank that hangs there is never restarted. So a rank
performs these steps itself, under an alarm that kills the process. A finished run may take as long as it needs.
"""

import atexit
import gc
import io
import math
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import Any

from outlast.errors import EXIT_FAILED_AFTER_TRAINING, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED
from outlast.utils.messages.log import logger
from outlast.utils.processes.signals import handle_stop_signals, ignore_stop_signals

AFTER_FAILURE_S = 5.0
"""Time limit for the shutdown of a failed rank, which delays its restart."""
NOTICE_AFTER_S = 1.0
"""The wait for threads after which they are named."""
_MAX_ALARM_S = 2**31 - 1
"""The largest argument of `signal.alarm`."""
_deadline_s = math.inf
"""The monotonic time for which the alarm is set."""


def shut_down(code: int, grace_s: float) -> None:
    """Wait for non-daemon threads, run the `atexit` handlers, and flush files. Only destructors are left afterwards.

    SIGALRM ends a process that exceeds its time limit. Unlike a timer thread, it also works during finalization.

    Args:
        code: The exit code. If it means that the run has finished, threads and handlers have no time limit.
        grace_s: The time limit after a stop signal, for destructors, and for a failure that no restart follows.
    """
    handle_stop_signals(lambda *_: _exit_within(grace_s))
    _exit_within(_time_limit_s(code, grace_s))
    _wait_for_threads()
    atexit._run_exitfuncs()
    flush_files()
    ignore_stop_signals()
    _exit_within(max(grace_s, AFTER_FAILURE_S))  # for the destructors


def _time_limit_s(code: int, grace_s: float) -> float:
    """Return how long the threads and `atexit` handlers of a process with this exit code may take."""
    if code in (EXIT_OK, EXIT_FAILED_AFTER_TRAINING):  # the run has finished
        return math.inf
    if code in (EXIT_REFUSED, EXIT_UNSAVED):  # no restart follows
        return max(grace_s, AFTER_FAILURE_S)
    if code == EXIT_STOPPED:
        return grace_s
    return AFTER_FAILURE_S


def _wait_for_threads() -> None:
    """Wait for the non-daemon threads as Python does at exit, and name them if that takes long."""
    notice = threading.Timer(NOTICE_AFTER_S, _on_slow_threads)
    notice.daemon = True
    notice.start()
    getattr(threading, "_shutdown")()  # noqa: B009
    notice.cancel()


def _on_slow_threads() -> None:
    flush_files()  # the threads may never end
    main_thread = threading.main_thread()
    names = [thread.name for thread in threading.enumerate() if not thread.daemon and thread != main_thread]
    if names:
        logger.info(f"outlast: the program has ended; waiting for its threads: {', '.join(names)}")


def flush_files() -> None:
    """Flush all open files. Python itself misses those that a daemon thread or a reference cycle holds."""
    for file in (sys.stdout, sys.stderr, *_all_file_objects()):
        with suppress(Exception):  # as in a file's destructor
            is_console = file in (sys.stdout, sys.stderr)
            if is_console or (file.writable() and file.seekable()):  # a pipe isn't seekable, and may block
                file.flush()


def _all_file_objects() -> list[Any]:
    """Return the file objects that the garbage collector knows."""
    objects = gc.get_objects()
    file_base = io.IOBase.__base__  # the class in C from which files really inherit
    all_types = set(map(type, objects))  # far fewer than the objects
    file_types = {cls for cls in all_types if file_base in cls.__mro__}
    return [each for each in objects if type(each) in file_types]


def _exit_within(timeout_s: float) -> None:
    """Have SIGALRM kill this process after a time, unless it is infinite or an earlier deadline is set."""
    global _deadline_s
    deadline_s = time.monotonic() + timeout_s
    if deadline_s < _deadline_s:
        _deadline_s = deadline_s
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        whole_seconds = math.ceil(min(timeout_s, _MAX_ALARM_S))
        signal.alarm(max(1, whole_seconds))  # 0 would cancel the alarm
