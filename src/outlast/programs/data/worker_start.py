"""Chooses how a loader's workers start: by the program's start method, and as forks only if that can't work."""

import functools
import multiprocessing
import re
from contextlib import AbstractContextManager
from multiprocessing.context import BaseContext, ForkProcess, ForkServerContext, ForkServerProcess
from pickle import PicklingError
from typing import Any

from outlast.utils.messages.log import logger
from outlast.utils.patching import replaced
from outlast.utils.processes.forking import without_fork_warning
from outlast.utils.processes.start_methods import default_start_method, is_importing_main
from outlast.utils.user_program import script_text

_PICKLE_ERRORS = (PicklingError, TypeError, AttributeError, RuntimeError, ValueError)
_start_from_server = ForkServerProcess._Popen


def default_context() -> BaseContext:
    """Return the `multiprocessing` context for the workers of a loader that names none."""
    if is_importing_main() or not _has_main_guard():
        return multiprocessing.get_context("fork")
    method = default_start_method()
    return _WorkerContext() if method == "forkserver" else multiprocessing.get_context(method)


def forking_unpicklable_workers() -> AbstractContextManager[None]:
    """Context manager in which the workers that a framework starts itself fall back to `fork` too."""
    return replaced(ForkServerProcess, "_Popen", staticmethod(_start))


def _has_main_guard() -> bool:
    """Return whether a worker can import the main module without running the program."""
    return re.search(r"""["']__main__["']""", script_text()) is not None


def _start(process_obj: Any) -> Any:
    """Start a process from the fork server, or fork it if it is a loader's worker that can't be pickled.

    A dataset or a collate function may refer to a trainer, which can't be pickled while outlast is attached to it.
    """
    try:
        return _start_from_server(process_obj)
    except _PICKLE_ERRORS:
        if getattr(process_obj._target, "__name__", "") != "_worker_loop":
            raise
    _announce_fork()
    with without_fork_warning():
        return ForkProcess._Popen(process_obj)


@functools.cache
def _announce_fork() -> None:
    logger.info("notice: a loader's workers are forked, because its dataset or one of its functions can't be pickled")


class _Worker(ForkServerProcess):
    _Popen = staticmethod(_start)


class _WorkerContext(ForkServerContext):
    Process = _Worker
