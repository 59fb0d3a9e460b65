"""Decides whether an exception that leaves the outermost loop may be the script's way to end its training.

Early stopping often raises one, and catches it above the loop. Whether it was that or a failure shows only when the
script has ended, so `Session` holds the last checkpoint back until then. A finished run raises the exception again.
"""

import ast
import dis
import linecache
import signal
import sys
import traceback
from collections.abc import Iterator, Mapping
from types import FrameType, TracebackType
from typing import Any

from outlast.core.lifecycle.outcome import Ended
from outlast.errors import UserError
from outlast.utils.processes.signals import STOP_SIGNALS
from outlast.utils.user_program import is_program_start

_CHECKPOINTING_MODULES = ("outlast.programs.loops.training", "outlast.programs.loops.cursor")
_RUNTIME_PACKAGES = ("outlast", "torch", "multiprocessing")
"""What these raise is no decision of the script. A loader's worker has its exception raised again by torch."""


def may_end_training(error: BaseException) -> bool:
    """Return whether the calling thread's script may catch an exception that is no stop and no failure."""
    return _may_be_caught() and not any(map(_is_failure, _with_causes(error)))


def describe_exception(error: BaseException) -> dict[str, Any]:
    """Return the values from which `rebuild_exception` makes an equal exception."""
    return {"class": _name_of(type(error)), "args": error.args, "attributes": dict(vars(error))}


def rebuild_exception(values: Mapping[str, Any]) -> BaseException:
    """Return an exception of a class that the script has defined or imported, without calling any of its code.

    Raises:
        UserError: There is no such class.
    """
    classes = [each for each in _with_subclasses(BaseException) if _name_of(each) == values["class"]]
    if not classes:
        raise UserError(
            f"the run's training has ended with {values['class']}, which the script no longer has when it reaches "
            "its loop: define or import that class before the loop"
        )
    cls = classes[-1]  # a function may have defined it again
    builtin = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    error = builtin.__new__(cls, *values["args"])
    builtin.__init__(error, *values["args"])
    vars(error).update(values["attributes"])
    return error


def _with_causes(error: BaseException) -> list[BaseException]:
    """Return an exception, those that were being handled when it was raised, and the members of any group."""
    found = [error]
    for each in found:
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        found += [other for other in (each.__cause__, each.__context__, *members) if other and other not in found]
    return found


def _is_failure(error: BaseException) -> bool:
    """Return whether an exception comes from outlast, a signal, a device, a collective, a worker or the system."""
    if isinstance(error, UserError | Ended | OSError | MemoryError):
        return True
    if isinstance(error, StopIteration) or not error.__traceback__:  # any loader may run out
        return False
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in STOP_SIGNALS}
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(frame.f_code in handlers or _module_of(frame) in _CHECKPOINTING_MODULES for frame in frames):
        return True
    if _module_of(frames[-1]).partition(".")[0] in _RUNTIME_PACKAGES:
        return True
    # Native code has only this class for most errors of devices and collectives.
    return isinstance(error, RuntimeError) and not _is_from_raise_statement(error.__traceback__)


def _is_from_raise_statement(trace: TracebackType) -> bool:
    while trace.tb_next:
        trace = trace.tb_next
    return dis.opname[trace.tb_frame.f_code.co_code[trace.tb_lasti]] == "RAISE_VARARGS"


def _may_be_caught() -> bool:
    """Return whether a frame of the script is in a block that can catch. This spares a plain crash its checkpoint."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        if is_program_start(frame):
            break
        if not _module_of(frame).startswith("outlast.") and _is_in_catching_block(frame.f_code.co_filename, line):
            return True
    return False


def _is_in_catching_block(file: str, line: int) -> bool:
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # it has been edited since
        return True
    for node in ast.walk(tree):
        if not isinstance(node, ast.With | ast.Try | ast.TryStar):
            continue
        can_catch = isinstance(node, ast.With) or node.handlers
        if can_catch and node.body[0].lineno <= line <= (node.body[-1].end_lineno or 0):
            return True
    return False


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _with_subclasses(cls: type[BaseException]) -> Iterator[type[BaseException]]:
    yield cls
    for subclass in type.__subclasses__(cls):
        yield from _with_subclasses(subclass)
