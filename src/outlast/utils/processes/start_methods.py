"""Hooks for the processes that `multiprocessing` starts with `forkserver` or `spawn`. Imports no torch.

Unlike a fork, such a child inherits nothing but the environment and the signal mask. It runs the top level of the main
module again, or is forked from a server that has. Both methods also start a resource tracker, which removes the
program's named semaphores and shared memory once all of its processes have exited.

`multiprocessing` has no hook for any of them. So this module extends the data that a child unpickles first, and the
command of the two servers.
"""

import functools
import multiprocessing
import os
import pickle
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from multiprocessing import spawn, util
from typing import Any

from outlast.utils.files.own_writes import own_writes

Call = Callable[[], object]
"""A picklable call, such as a `functools.partial` of a module's function."""

FORK_SERVER = "multiprocessing.forkserver"
RESOURCE_TRACKER = "multiprocessing.resource_tracker"

_child_calls = list[Callable[[], Call]]()
_server_calls = defaultdict[str, list[Callable[[], Call]]](list)
_start_contexts = list[Callable[[], AbstractContextManager[Any]]]()


def call_in_children(make_call: Callable[[], Call]) -> None:
    """Have each child that isn't a fork make a call before it loads its target. `make_call` runs at each start."""
    _install()
    _child_calls.append(make_call)


def call_in_server(server: str, make_call: Callable[[], Call]) -> None:
    """Have `FORK_SERVER` or `RESOURCE_TRACKER` make a call before anything else, if it starts later."""
    _install()
    _server_calls[server].append(make_call)


def start_interpreters_in(context: Callable[[], AbstractContextManager[Any]]) -> None:
    """Enter a context whenever `multiprocessing` starts one of its servers or a spawned child."""
    _install()
    _start_contexts.append(context)


def default_start_method() -> str:
    """Return the program's start method. Unlike `get_start_method`, this lets the program still choose one."""
    return multiprocessing.get_start_method(allow_none=True) or multiprocessing.get_all_start_methods()[0]


def fork_by_default() -> None:
    """Make `fork` the start method of a program that chooses none."""
    context: Any = sys.modules["multiprocessing.context"]
    context._default_context._default_context = multiprocessing.get_context("fork")


def is_importing_main() -> bool:
    """Return whether this process is running the top level of its parent's main module."""
    return getattr(multiprocessing.current_process(), "_inheriting", False)


class _OnLoad:
    """Makes a call when it is unpickled."""

    def __init__(self, call: Call) -> None:
        self._call = call

    def __reduce__(self) -> tuple[Call, tuple[()]]:
        return self._call, ()


def _on_load(makers: Sequence[Callable[[], Call]]) -> list[_OnLoad]:
    """Return objects that make some calls in a child, after giving it the `sys.path` on which it finds them."""
    set_path = functools.partial(spawn.prepare, {"sys_path": [*map(os.path.abspath, sys.path)]})
    return [_OnLoad(set_path), *(_OnLoad(make_call()) for make_call in makers)]


@functools.cache
def _install() -> None:
    get_preparation_data = spawn.get_preparation_data
    start_interpreter = util.spawnv_passfds

    def get_data_with_calls(name: str) -> dict[str, Any]:
        return get_preparation_data(name) | {"outlast": _on_load(_child_calls)}

    def start_with_calls(path: Any, args: Sequence[Any], passfds: Sequence[int]) -> int:
        with ExitStack() as stack:
            for server, makers in _server_calls.items():
                if "-c" in args and f"from {server} import" in args[args.index("-c") + 1]:
                    descriptor = _file_with(pickle.dumps(_on_load(makers)))
                    stack.callback(os.close, descriptor)
                    args = _loading_first(args, descriptor)
                    passfds = [*passfds, descriptor]
            for context in _start_contexts:
                stack.enter_context(context())
            return start_interpreter(path, args, passfds)

    spawn.get_preparation_data = get_data_with_calls
    util.spawnv_passfds = start_with_calls


@own_writes()
def _file_with(data: bytes) -> int:
    """Return a descriptor from which to read some data. Any user could read it on a command line."""
    with tempfile.TemporaryFile() as file:
        file.write(data)
        file.seek(0)
        return os.dup(file.fileno())


def _loading_first(args: Sequence[Any], descriptor: int) -> list[Any]:
    """Return the arguments of `python -c`, with a command that begins by unpickling a file."""
    index = args.index("-c") + 1
    command = f"import pickle\nwith open({descriptor}, 'rb') as file:\n    pickle.load(file)\n{args[index]}"
    return [*args[:index], command, *args[index + 1 :]]
