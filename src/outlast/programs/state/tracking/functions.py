"""Finds the code of the functions and classes that records refer to. A record never holds code.

A script may call any function that it is given, so a record can name only the script's own, and those of
`_LIBRARY_MODULES`. A nested function or a lambda is found among the constants of the code that defines it.
"""

import gc
import sys
from collections.abc import Iterator
from types import CellType, CodeType, FrameType, FunctionType
from typing import Any

import xxhash

from outlast.programs.state.tracking.frames import is_variable_of, user_frames
from outlast.programs.state.tracking.objects import MISSING, Scope, attributes
from outlast.programs.state.value_encoding import UnsupportedValue

_LIBRARY_MODULES = (
    *("torch.nn.functional.", "torch.nn.modules.", "torch.optim.", "torch.utils.data._utils.collate."),
    *("transformers.optimization.", "diffusers.optimization."),
    *("torchmetrics.metric.", "torchmetrics.utilities.data."),
)
"""The modules of layers, optimizers, schedules, collators and metrics, which do nothing but compute."""


class Definitions:
    """The functions and classes that this process has imported, and that a record may name.

    Args:
        scope: Tells which modules are the script's.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._codes: dict[str, list[CodeType]] = {}
        self._cells: dict[tuple[FrameType, str], CellType] = {}

    def may_name(self, module: Any) -> bool:
        """Return whether a record may refer to the functions and classes of the Python module with this name."""
        return self._scope.is_users(module) or f"{module}.".startswith(_LIBRARY_MODULES)

    def find_code(self, module: str, name: str, digest: str) -> CodeType:
        """Return a module's code with a qualified name. If there are several, `digest` is the `hash_code` of one.

        Raises:
            UnsupportedValue: There is no such code, or a record may not name it.
        """
        if module not in sys.modules or not self.may_name(module):
            raise UnsupportedValue
        if module not in self._codes:
            self._codes[module] = [*self._codes_in(module)]
        named = {hash_code(code): code for code in self._codes[module] if code.co_qualname == name}
        if digest in named:
            return named[digest]
        if len(named) == 1 and not name.endswith("<lambda>"):  # an edit has changed its body
            return named.popitem()[1]
        raise UnsupportedValue

    def _codes_in(self, module: str) -> Iterator[CodeType]:
        """Yield the code of a module's running frames, its functions and its classes, and all code nested in that."""
        variables = attributes(sys.modules[module])
        pending = [*variables.values(), *(f.f_code for f in user_frames(self._scope) if f.f_globals is variables)]
        seen = set[int]()
        while pending:
            value = pending.pop()
            cls = type(value)
            if id(value) in seen:
                continue
            seen.add(id(value))
            if cls is CodeType:
                yield value
                pending += value.co_consts
            elif cls is FunctionType:  # a decorator's closure has the function that it wraps
                pending += value.__closure__ or ()
                pending += [value.__code__] if value.__globals__ is variables else []
            elif cls in (CellType, staticmethod, classmethod, property):
                pending += gc.get_referents(value)
            elif issubclass(cls, type) and vars(value).get("__module__") == module:
                pending += vars(value).values()

    def frame_with(self, code: CodeType, name: str) -> FrameType | None:
        """Return the running function whose variable a nested function's code knows by a name, if any."""
        return next((f for f in reversed(user_frames(self._scope)) if is_variable_of(f.f_code, code, name)), None)

    def cell_of(self, frame: FrameType, name: str) -> CellType:
        """Return the cell that holds a variable of a running function.

        Python exposes only a cell's contents. So this assigns a marker, and asks the garbage collector what holds it.
        """
        if (frame, name) not in self._cells:
            variables = frame.f_locals
            value = variables.get(name, MISSING)
            variables[name] = marker = object()
            (cell,) = (each for each in gc.get_referrers(marker) if type(each) is CellType)
            if value is MISSING:
                del cell.cell_contents
            else:
                cell.cell_contents = value
            self._cells[frame, name] = cell
        return self._cells[frame, name]


def hash_code(code: CodeType) -> str:
    """Return a hash of what some code does, which doesn't depend on its place in a file."""
    constants = [*map(_describe_constant, code.co_consts)]
    parts = code.co_code, code.co_names, code.co_varnames, code.co_freevars, constants
    return xxhash.xxh3_64_hexdigest(repr(parts).encode())


def _describe_constant(constant: Any) -> Any:
    if type(constant) is frozenset:
        return sorted(map(repr, constant))
    return hash_code(constant) if type(constant) is CodeType else constant


def cell_contents(cell: CellType) -> Any:
    """Return the value in a closure's cell, or `MISSING`."""
    try:
        return cell.cell_contents
    except ValueError:
        return MISSING
