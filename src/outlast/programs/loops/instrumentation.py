"""Rewrites a script's training loops when their modules are loaded, as pytest does with `assert`. Imports no torch."""

import ast
import builtins
import inspect
import runpy
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NoReturn

from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import RUNTIME, LoopSite, Nest, has_training_loop
from outlast.programs.loops import source
from outlast.utils import user_program
from outlast.utils.patching import replaced


def sites_of(nests: Sequence[Nest]) -> list[LoopSite]:
    """Return each loop of some nests once. Its index is the number by which the rewritten code calls it."""
    return [*dict.fromkeys(site for nest in nests for site in nest)]


@contextmanager
def instrumenting(nests: Sequence[Nest], runtime: object, reject: Callable[[str], NoReturn]) -> Iterator[None]:
    """Context manager in which the loops of some nests are compiled with calls to a runtime.

    Python has no hook that changes only a module's code and leaves its loader alone, so `get_code` is patched, and
    likewise the `compile` that `runpy` calls. The result never reaches `__pycache__`.

    Args:
        nests: The loops.
        runtime: The object whose `enter` they call.
        reject: Ends the process with a message. An exception wouldn't do, because a program may catch it on import.
    """
    sites = sites_of(nests)
    modules = {site.module for site in sites}
    outermost = {sites.index(nest[0]) for nest in nests}
    may_extend = bool(launch_context.config.checkpoint.allow_change)
    get_code = SourceFileLoader.get_code

    def compile_module(name: str, text: bytes, path: str) -> CodeType:
        tree = ast.parse(text, path)
        loops = source.loops_in(tree, name)
        for site in (site for site in sites if site.module == name and site not in loops):
            reject(
                f"the run's position is in the loop {site}, which {path} no longer has: restore that loop's first "
                "line and its function's name, or start a new run in another directory or store"
            )
        numbers = {loops[site]: number for number, site in enumerate(sites) if site in loops}
        return compile(source.rewrite(tree, numbers, outermost, may_extend), path, "exec", dont_inherit=True)

    def get_rewritten_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        if name not in modules:
            return get_code(loader, name)
        return compile_module(name, loader.get_data(loader.path), loader.path)

    def compile_file(text: bytes, path: str, *args: Any, **kwargs: Any) -> CodeType:
        name = source.name_of_file(path)
        return compile_module(name, text, path) if name in modules else compile(text, path, *args, **kwargs)

    for name in (modules & sys.modules.keys()) - {"__main__"}:  # as a `sitecustomize` may have imported
        module = sys.modules[name]
        if isinstance(module.__loader__, SourceFileLoader):
            path = module.__loader__.path
            _replace_functions(module, compile_module(name, Path(path).read_bytes(), path))

    with (
        replaced(runpy, "compile", compile_file),
        replaced(builtins, RUNTIME, runtime),
        replaced(SourceFileLoader, "get_code", get_rewritten_code),
        replaced(user_program, "compile_script", lambda text, path: compile_module("__main__", text, path)),
    ):
        yield


def _replace_functions(owner: ModuleType | type, body: CodeType) -> None:
    """Give the functions of an imported module or of a class the code with training loops from its rewritten body."""
    for code in body.co_consts:
        if not isinstance(code, CodeType):
            continue
        member = vars(owner).get(code.co_name)
        if isinstance(member, type):
            _replace_functions(member, code)
        elif isinstance(member, FunctionType) and has_training_loop(code):
            inspect.unwrap(member).__code__ = code
