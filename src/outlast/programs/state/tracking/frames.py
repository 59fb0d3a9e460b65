"""The variables of the user's functions that are on the stack while a run trains."""

import inspect
import sys
from collections.abc import Collection
from pathlib import Path, PurePath
from types import CodeType, FrameType
from typing import Any

from outlast.programs.state.tracking.objects import MISSING, Scope, attributes
from outlast.utils.user_program import is_program_start


def user_frames(scope: Scope) -> list[FrameType]:
    """Return the frames of the user's program that are on the calling thread's stack, outermost first.

    The frames that have started the program aren't the user's, although their module is named `__main__` too.
    """
    found = list[FrameType]()
    frame = sys._getframe(1)
    while frame and not is_program_start(frame):
        if scope.is_users(frame.f_globals.get("__name__", "")):
            found.append(frame)
        frame = frame.f_back
    return found[::-1]


class Frames:
    """Mirrors the local variables of the user's frames in dictionaries, which are tracked like a module's globals.

    Attributes:
        mirrors: The variables of each function that has been on the stack, by a name such as `train()`.
        frames: The frames that are on the stack, by the same names.
        globals: The variables of their Python modules, by module name.
        generators: For each open training loop, its generator's frame if that may be suspended, or None.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._imported = set[str]()
        self.mirrors: dict[str, dict[str, Any]] = {}
        self.frames: dict[str, FrameType] = {}
        self.globals: dict[str, dict[str, Any]] = {}
        self.generators: list[FrameType | None] = []
        self._kept: list[FrameType] = []
        self._arguments: dict[str, dict[str, Any]] = {}
        """The text and paths that the loop has passed to a function. A restarted process passes its own."""

    def keep(self) -> None:
        """Go on reading the frames that were read last, although their functions may have returned."""
        self._kept = [*self.frames.values()]

    def read(self, ignored: Collection[str]) -> None:
        """Copy the variables of the frames that are on the stack now, except those whose full names are `ignored`."""
        previous, self.frames, is_in_loop = self.frames, {}, bool(self.globals)
        self.release_values()
        for frame in dict.fromkeys([*filter(None, self.generators), *user_frames(self._scope), *self._kept]):
            self.globals[f"module {frame.f_globals.get('__name__')}"] = frame.f_globals
            if (variables := frame.f_locals) is frame.f_globals:
                continue
            # A generator must not take the name of a function that was on the stack before it.
            name = f"{frame.f_code.co_qualname if frame in self.generators else frame.f_code.co_name}()"
            while name in self.frames:
                name = f"'{name}"
            mirror = self.mirrors.setdefault(name, {"__name__": name, "__builtins__": None})
            self.frames[name] = frame
            if previous.get(name) is not frame:
                keys = inspect.getargs(frame.f_code).args if is_in_loop else ()
                self._arguments[name] = {k: v for k in keys if issubclass(type(v := variables.get(k)), str | PurePath)}
            for key, value in [*variables.items()]:
                if self._arguments[name].get(key, MISSING) is value:
                    continue
                if f"{name}.{key}" not in ignored and value is not variables:
                    mirror[key] = value

    def release_values(self) -> None:
        """Drop the copies of the variables until the next `read`, because they would keep activations alive."""
        for mirror in self.mirrors.values():
            for key in mirror.keys() - {"__name__", "__builtins__"}:
                del mirror[key]

    def write(self) -> None:
        """Assign the values in the mirrors to the frames' variables."""
        for name, frame in self.frames.items():
            variables = frame.f_locals
            code = frame.f_code
            mirror = self.mirrors[name]
            for key in mirror.keys() & {*code.co_varnames, *code.co_cellvars, *code.co_freevars}:
                if variables.get(key, MISSING) is not mirror[key]:
                    variables[key] = mirror[key]

    def new_modules(self) -> dict[str, dict[str, Any]]:
        """Return the variables of the modules in the program's directories that are new since the last call."""
        names, self._imported = sorted(sys.modules.keys() - self._imported), set(sys.modules)
        files = [file for each in self.globals.values() if type(file := each.get("__file__")) is str]
        directories = tuple({f"{Path(file).absolute().parent}/" for file in files}) if names else ()
        found = {name: attributes(sys.modules.get(name)) for name in names if f"module {name}" not in self.globals}
        local = [name for name, each in found.items() if str(each.get("__file__")).startswith(directories)]
        return {name: found[name] for name in local if self._scope.is_users_own(name)}

    def has_cell(self, function: Any, name: str) -> bool:
        """Return whether a function's free variable is a variable of one of the frames, and so is tracked there."""
        return any(is_variable_of(frame.f_code, function.__code__, name) for frame in self.frames.values())


def is_variable_of(running: CodeType, nested: CodeType, name: str) -> bool:
    """Return whether a name in a nested function's code stands for a variable of a running function."""
    is_enclosing = name in running.co_cellvars and f"{running.co_name}.<locals>" in nested.co_qualname
    return name in nested.co_freevars and (nested is running or is_enclosing)
