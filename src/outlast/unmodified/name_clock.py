"""Gives every process of a run the same timestamp where a script builds a name from the clock before training.

Scripts often train into a directory such as `f"out/{datetime.now():%H-%M-%S}"`, and keep that path in their variables.
Only readings that the script formats as text are replaced, so that it still measures durations correctly.
"""

import ast
import ctypes
import datetime
import gc
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

from outlast.utils.user_sources import is_installed

CLOCK_SKEW_S = 5.0
"""How far a file system's clock may be behind."""
_CLOCKS = {"now", "utcnow", "today", "time", "time_ns", "strftime", "localtime", "gmtime"}
_FORMATTERS = {"str", "strftime", "isoformat", "format"}
_PRINTERS = {"print", "write", "log", "debug", "info", "warning", "error"}
_CONVERTERS = {"int", "round", "localtime", "gmtime", "fromtimestamp"}


def naming_lines(source: bytes) -> frozenset[int]:
    """Return the numbers of the lines that read the clock only to format it, and not to print it or compute with it."""
    tree = ast.parse(source)
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}

    def ancestors(node: ast.AST) -> Iterator[ast.AST]:
        while not isinstance(node, ast.stmt) and node in parents:
            yield (node := parents[node])

    def uses(node: ast.AST, follow: bool) -> set[str]:
        """Return what becomes of a value: "name", "print" or "other". `follow` looks through one assignment."""
        is_text = _called(node) in _FORMATTERS
        for outer in ancestors(node):
            if _called(outer) in _PRINTERS and is_text:
                return {"print"}
            if isinstance(outer, ast.FormattedValue) or _called(outer) in _FORMATTERS or _is_percent_format(outer):
                is_text = True
            elif isinstance(outer, ast.Assign) and follow and not is_text:
                targets = {ast.unparse(target) for target in outer.targets}
                loads = [n for n in parents if isinstance(n, ast.Name | ast.Attribute) and isinstance(n.ctx, ast.Load)]
                return {use for load in loads if ast.unparse(load) in targets for use in uses(load, follow=False)}
            elif not (is_text or _keeps_value(outer, node)):
                return {"other"}
            node = outer
        return {"name" if is_text else "other"}

    lines: dict[bool, set[int]] = {True: set(), False: set()}
    for call in parents:
        if isinstance(call, ast.Call) and _called(call) in _CLOCKS:
            is_name = uses(call, follow=True) - {"print"} == {"name"}
            lines[is_name] |= {*range(call.lineno, (call.end_lineno or call.lineno) + 1)}
    return frozenset(lines[True] - lines[False])


def _called(node: ast.AST) -> str:
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name
        case _:
            return ""


def _is_percent_format(node: ast.AST) -> bool:
    return isinstance(node, ast.BinOp) and isinstance(getattr(node.left, "value", None), str)


def _keeps_value(outer: ast.AST, inner: ast.AST) -> bool:
    """Return whether an expression only converts or scales a part of itself, as `int(now.timestamp() * 1000)` does."""
    if isinstance(outer, ast.Call):
        return outer.func is inner or _called(outer) in _CONVERTERS
    return isinstance(outer, ast.Attribute | ast.Tuple) or isinstance(getattr(outer, "op", None), ast.Mult)


@cache
def _naming_lines_of(filename: str) -> frozenset[int]:
    with suppress(OSError, SyntaxError, ValueError, RecursionError):
        if not is_installed(file := Path(filename).absolute()):
            return naming_lines(file.read_bytes())
    return frozenset()


class NameClock:
    """Replaces the clock with the run's start time on the script's `naming_lines`, until `close` is called.

    Args:
        start_s: The Unix time at which the run first started.
        is_enabled: Returns whether to replace a reading. It is called only for those on a naming line.
    """

    def __init__(self, start_s: float, is_enabled: Callable[[], bool]) -> None:
        self._start_s, self._is_enabled = start_s, is_enabled
        self._patches = ExitStack()
        self._is_open, self._was_used = True, False

    def install(self) -> None:
        """Patch the functions of `time` and `datetime` that read the clock."""
        start_s, kind = self._start_s, datetime.datetime
        strftime, localtime, gmtime = time.strftime, time.localtime, time.gmtime
        at_start: dict[str, Callable[..., Any]] = {
            "time": lambda: start_s,
            "time_ns": lambda: int(start_s * 1e9),
            "localtime": lambda seconds=None: localtime(start_s if seconds is None else seconds),
            "gmtime": lambda seconds=None: gmtime(start_s if seconds is None else seconds),
            "strftime": lambda text, when=None: strftime(text, when or localtime(start_s)),
        }
        for name, fixed in at_start.items():
            self._patch(time, name, self._choosing(getattr(time, name), fixed))
        self._patch(os, "mkdir", self._tolerating_peers(os.mkdir))
        methods: dict[str, Callable[..., Any]] = {
            "now": lambda cls, tz=None: cls.fromtimestamp(start_s, tz),
            "utcnow": lambda cls: cls.fromtimestamp(start_s, datetime.UTC).replace(tzinfo=None),
        }
        for name, fixed in methods.items():
            self._patches.callback(_set_on_builtin_class, kind, name, original := vars(kind)[name])
            _set_on_builtin_class(kind, name, classmethod(self._choosing(original, fixed)))

    def close(self) -> None:
        """Restore the clock, also for modules that have imported its functions by name."""
        self._is_open = False
        self._patches.close()

    def _patch(self, module: Any, name: str, replacement: Callable[..., Any]) -> None:
        self._patches.callback(setattr, module, name, getattr(module, name))
        # Like a built-in function, it must not become a method if a class stores it, as logging's formatters do.
        setattr(module, name, staticmethod(replacement))

    def _choosing(self, real: Callable[..., Any], fixed: Callable[..., Any]) -> Callable[..., Any]:
        def read(*args: Any, **kwargs: Any) -> Any:
            if self._is_open and _is_naming(sys._getframe().f_back) and self._is_enabled():
                self._was_used = True
                return fixed(*args, **kwargs)
            return real(*args, **kwargs)

        return read

    def _tolerating_peers(self, mkdir: Callable[..., None]) -> Callable[..., None]:
        """Return `os.mkdir` for a script that expects a timestamped directory to be new, which a peer has created."""

        def make(path: Any, *args: Any, **kwargs: Any) -> None:
            try:
                mkdir(path, *args, **kwargs)
            except FileExistsError:
                frame = sys._getframe().f_back
                while frame and frame.f_globals.get("__name__", "").partition(".")[0] in ("os", "pathlib"):
                    frame = frame.f_back
                is_script = frame and not is_installed(Path(frame.f_code.co_filename).absolute())
                if not (self._is_open and self._was_used and is_script and self._is_of_this_run(path)):
                    raise

        return make

    def _is_of_this_run(self, path: Any) -> bool:
        """Return whether a path is a directory from after the run's start. A script may protect an older one."""
        directory = Path(os.fsdecode(path))
        return directory.is_dir() and directory.stat().st_mtime >= self._start_s - CLOCK_SKEW_S


def _is_naming(frame: FrameType | None) -> bool:
    if frame is None:
        return False
    if frame.f_globals.get("__name__") == "hydra.core.utils":  # its ${now:…} names the output directory
        return True
    return frame.f_lineno in _naming_lines_of(frame.f_code.co_filename)


def _set_on_builtin_class(cls: type, name: str, value: object) -> None:
    """Set an attribute of an immutable class. A subclass in its place would break `isinstance` and pickling."""
    gc.get_referents(vars(cls))[0][name] = value
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))
