"""Describes an iterator that training has made, so that a restarted process can make it again.

A *recipe* is a list that begins with its kind. Besides plain values, it refers to the script's objects, such as the
list that is iterated, or a generator's function and arguments. So the tracker stores it, as it does any other value.
"""

import gc
import inspect
import io
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType, FunctionType, GeneratorType
from typing import Any

from outlast.programs.data.positions.generator_counts import GeneratorCounts, counted_of, has_length
from outlast.programs.data.positions.iterator_parts import Position, advance, position_of, reads_loader
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.utils.user_sources import is_user_module

Recipe = list[Any]
_CONTAINER_ITERATORS = {"iter": iter, "reversed": reversed}
_WRAPPERS: dict[str, Any] = {"enumerate": enumerate, "zip": zip, "map": map, "filter": filter}


class Recipes:
    """Makes recipes, and follows them.

    Args:
        known: Returns the iterators that a restarted process has anyway, by their paths.

    Attributes:
        counts: Counts the generators, and notes their arguments.
    """

    def __init__(self, known: Callable[[], dict[str, Any]]) -> None:
        self.counts = GeneratorCounts(self._describe_arguments)
        self._known = known
        self._library_functions = dict[str, FunctionType]()
        """The only functions of libraries that a recipe may name, because the script itself has called them."""

    def note_function(self, generator: Any) -> None:
        """Note the function of a generator that the script has made."""
        function = _function_of(generator)
        if function and not function.__closure__ and not is_user_module(function.__module__):
            self._library_functions[function.__code__.co_qualname] = function

    def describe(self, iterator: Any) -> Recipe | None:
        """Return the recipe for an iterator in its present state, or None if there is none."""
        position = position_of(iterator)
        if position is None or reads_loader(iterator):
            return None
        for path, known in self._known().items():
            if known is iterator:
                return ["known", path, [*position]]
        if isinstance(iterator, GeneratorType):
            return self._describe_generator(iterator)
        if isinstance(iterator, io.IOBase):
            return _describe_file(iterator, position)
        if has_length(iterator) and type(iterator).__module__ == "builtins":
            function, (container,), *index = iterator.__reduce__()
            return ["container", function.__name__, container, index[0] if index else None]
        if type(iterator) in _WRAPPERS.values():
            arguments = self._describe_values(iterator.__reduce__()[1])
            return arguments and ["wrapper", type(iterator).__name__, arguments]
        return None

    def follow(self, recipe: Recipe) -> Any:
        """Return the iterator or the value that a recipe describes."""
        match recipe:
            case ["value", value]:
                return value
            case ["known", path, position]:
                return self._advanced(self._known()[path], Position(*position))
            case ["container", name, container, index]:
                iterator = _CONTAINER_ITERATORS[name](container)
                if index is not None:
                    iterator.__setstate__(index)
                return iterator
            case ["wrapper", name, arguments]:
                return _WRAPPERS[name](*map(self.follow, arguments))
            case ["file", name, options, position]:
                mode = "r" if options else "rb"
                return self._advanced(Path(name).open(mode, -1, *options), Position(*position))
            case ["generator", function, arguments, count, log]:
                generator = _call(self._library_functions.get(function, function), [*map(self.follow, arguments)])
                self.counts.count(generator)
                counted = counted_of(generator)
                if counted and log:
                    counted.load_state_dict(decode_state(log))
                return self._advanced(generator, Position([count], [], []))
        raise ValueError(f"unknown recipe: {recipe[0]}")

    def _advanced(self, iterator: Any, position: Position) -> Any:
        advance(iterator, position, self.counts.begin_step)
        return iterator

    def _describe_generator(self, generator: Any) -> Recipe | None:
        if generator.gi_frame is None:
            return ["container", "iter", (), None]
        function: Any = _function_of(generator)
        if function and not is_user_module(function.__module__):
            name = function.__code__.co_qualname
            function = name if self._library_functions.get(name) is function else None
        counted = counted_of(generator)
        if counted and counted.count:
            arguments = counted.arguments
            state = [counted.count, encode_state(counted.state_dict())]
        else:
            arguments = None if generator.gi_suspended else self._describe_arguments(generator.gi_frame)
            state = [0, b""]
        return None if function is None or arguments is None else ["generator", function, arguments, *state]

    def _describe_arguments(self, frame: FrameType) -> list[Recipe] | None:
        """Return the recipes for the parameters of a generator that hasn't begun, in the order of its code."""
        names, varargs, keywords = inspect.getargs(frame.f_code)
        return self._describe_values([frame.f_locals[name] for name in (*names, varargs, keywords) if name])

    def _describe_values(self, values: Any) -> list[Recipe] | None:
        recipes = list[Recipe]()
        for value in values:
            # The tracker itself stores an iterator of one of the script's classes.
            is_plain = not isinstance(value, Iterator) or is_user_module(type(value).__module__)
            recipe = ["value", value] if is_plain else self.describe(value)
            if recipe is None:
                return None
            recipes.append(recipe)
        return recipes


def _function_of(generator: Any) -> FunctionType | None:
    functions = (each for each in gc.get_referents(generator) if type(each) is FunctionType)
    return next((each for each in functions if each.__code__ is generator.gi_code), None)


def _call(function: Any, values: list[Any]) -> Any:
    """Call a generator's function, given the values of its parameters in the order of its code."""
    if not inspect.isgeneratorfunction(function):
        raise TypeError(f"expected a generator's function, found {function!r}")
    code = function.__code__
    keywords = values.pop() if code.co_flags & inspect.CO_VARKEYWORDS else {}
    varargs = values.pop() if code.co_flags & inspect.CO_VARARGS else ()
    named = dict(zip(code.co_varnames[code.co_argcount :], values[code.co_argcount :], strict=False))
    return function(*values[: code.co_argcount], *varargs, **named, **keywords)


def _describe_file(file: Any, position: Position) -> Recipe | None:
    """Return the recipe for a file that `open` has returned, unlike `gzip.open`."""
    is_text = type(file) is io.TextIOWrapper
    if type(file.buffer if is_text else file) is not io.BufferedReader or type(getattr(file, "name", None)) is not str:
        return None
    return ["file", file.name, [file.encoding, file.errors] if is_text else [], [*position]]
