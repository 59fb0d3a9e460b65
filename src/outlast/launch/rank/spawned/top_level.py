"""Gives a call the state of a spawned child, which has run only the script's top level when its function begins.

Rank 0 has run that top level already. Its first call reuses the result if the parent has changed none of it, because
some libraries refuse to register a flag or a model twice. Any other call imports the user's modules anew.
"""

import ast
import os
import secrets
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from multiprocessing import spawn
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

import xxhash

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients.numerics.rng import seed_all
from outlast.launch.rank.spawned.process_state import ProcessState
from outlast.programs.effects.module_values import ModuleValues
from outlast.utils.code_events import watch_code
from outlast.utils.user_program import call_as_program


class _GuardState(NamedTuple):
    """The process, the user's global values and `_inputs()`, when the script has reached its main guard."""

    process: ProcessState
    values: ModuleValues
    inputs: object


class TopLevel:
    """Prepares one rank for each call. Construct it before any of the user's code runs."""

    def __init__(self) -> None:
        self._initial = ProcessState()
        self._num_calls = 0
        self._guard_line: int | None = None
        self._at_guard: _GuardState | None = None

    def watch_parent(self) -> None:
        """Record the state with which this process, which is about to run the script, reaches its main guard."""
        sys.addaudithook(self._on_audit_event)

    def run_anew(self, preparation: Mapping[str, Any]) -> None:
        """Run the top level as a new child does, given the argument of `multiprocessing.spawn.prepare`."""
        self._initial.restore()
        if self._num_calls:  # the children of two calls draw different numbers, unless the script seeds them
            seed = launch_context.plan.options.default_seed
            seed_all(
                secrets.randbits(32) if seed is None else xxhash.xxh32_intdigest(f"{seed} {self._num_calls}".encode())
            )
        self._num_calls += 1
        call_as_program(spawn.prepare, preparation)

    @contextmanager
    def hiding_parent(self, preparation: Mapping[str, Any]) -> Iterator[None]:
        """Context manager in which the parent's process is like a child's, and after which it is the parent's again."""
        parent = ProcessState()
        at_guard, self._at_guard = self._at_guard, None
        parent_values = None
        if at_guard and at_guard.inputs == _inputs() and at_guard.values.has_only_new_variables():
            parent_values = ModuleValues(at_guard.process.modules)
            at_guard.values.restore()
            at_guard.process.restore()
            self._num_calls += 1
        else:
            self.run_anew({key: value for key, value in preparation.items() if key.startswith("init_main_")})
        yield
        if parent_values:
            parent_values.restore()
        parent.restore()

    def _on_audit_event(self, event: str, args: tuple[Any, ...]) -> None:
        if event != "exec" or self._guard_line is not None or not isinstance(code := args[0], CodeType):
            return
        if code.co_filename != getattr(sys.modules["__main__"], "__file__", None):
            return
        self._guard_line = 0  # first, because parsing raises audit events too
        if code.co_filename.endswith(".py"):
            self._guard_line = _line_of_guard(ast.parse(Path(code.co_filename).read_bytes()))
        if self._guard_line:
            watch_code(code, {sys.monitoring.events.LINE: self._on_line})

    def _on_line(self, frame: FrameType) -> None:
        if frame.f_lineno == self._guard_line:
            watch_code(frame.f_code, {})
            process = ProcessState()
            self._at_guard = _GuardState(process, ModuleValues(process.modules), _inputs())


def _inputs() -> object:
    """Return what a child inherits, and its top level may read. The ranks don't use the script's rendezvous address."""
    variables = {name: value for name, value in os.environ.items() if name not in ("MASTER_ADDR", "MASTER_PORT")}
    return variables, [*sys.argv], Path.cwd()


def _line_of_guard(tree: ast.Module) -> int:
    """Return the line of a module's last statement, if a child runs everything but that. Otherwise return 0."""
    mentions = [node for node in ast.walk(tree) if isinstance(node, ast.Constant) and node.value == "__main__"]
    match tree.body:
        case [*_, ast.If(test=test, orelse=[])] if len(mentions) == 1 and ast.unparse(test) == "__name__ == '__main__'":
            return test.lineno
        case _:
            return 0
