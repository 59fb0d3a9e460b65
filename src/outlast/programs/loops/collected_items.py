"""Recognizes a generator with training loops whose items are only collected, as in `results = list(train())`.

A restarted process would lack the earlier items. But no code sees any of them before the generator has ended. So the
outermost loop keeps them among the tracked values, and yields them all at its end.
"""

import ast
import gc
import inspect
import linecache
from collections.abc import Iterator
from types import FrameType, GeneratorType


def is_collected(frame: FrameType) -> bool:
    """Return whether a running generator's items go straight into a list or a tuple."""
    caller = frame.f_back
    return caller is not None and _is_collecting(caller) and not _is_wrapped(frame)


def _is_collecting(frame: FrameType) -> bool:
    """Return whether a frame is calling `list` or `tuple`, under any name, or is evaluating `[*items]`."""
    place = inspect.getframeinfo(frame, context=0).positions
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except SyntaxError:
        return False
    for node in ast.walk(tree):
        if not isinstance(node, ast.expr):
            continue
        if place != (node.lineno, node.end_lineno, node.col_offset, node.end_col_offset):
            continue
        match node:
            case ast.List(elts=[ast.Starred()], ctx=ast.Load()):
                return True
            case ast.Call(func=ast.Name(id=name)):
                function = {**frame.f_builtins, **frame.f_globals, **frame.f_locals}.get(name)
                return function is list or function is tuple
    return False


def _is_wrapped(frame: FrameType) -> bool:
    """Return whether another iterator holds a generator. One such as `map` has no frame that would show it."""
    generators = [each for each in gc.get_objects() if type(each) is GeneratorType and each.gi_frame is frame]
    holders = gc.get_referrers(generators[0])
    return any(issubclass(type(each), Iterator | tuple) for each in holders)  # `map` keeps its arguments in a tuple
