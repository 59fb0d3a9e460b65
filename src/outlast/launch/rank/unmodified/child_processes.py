"""Prepares the children that a script starts with `forkserver`, the default since Python 3.14, or with `spawn`.

They run the top level of the script again, as under plain `python`, but a restart moves that to another point of the
run. So it gets the rank's default seed, and changes only copies of files, since it could otherwise empty a log that the
restart has just restored. Afterwards, a child's files are observed like those of a fork.

Imports no torch, because a child that has no main module to run may not need it.
"""

import functools
import os
import runpy
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from importlib import import_module
from multiprocessing import spawn, util
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.launch.rank.unmodified.output_watch import watch_outputs_of_child
from outlast.utils.files.own_writes import own_writes
from outlast.utils.patching import replaced
from outlast.utils.processes.resource_tracker import outlive_rank
from outlast.utils.processes.signals import shield_servers
from outlast.utils.processes.start_methods import FORK_SERVER, RESOURCE_TRACKER, Call, call_in_children, call_in_server
from outlast.utils.processes.worker_imports import preload_for_workers

_SEED_FUNCTIONS = {"random": "seed", "numpy.random": "seed", "torch": "manual_seed"}


@dataclass(frozen=True)
class _RankState:
    """What a rank tells a process that it starts.

    Attributes:
        pid: The rank's process id.
        plan: The rank's plan.
        has_begun: Whether its training has begun.
        temporary_dir: The directory in which `multiprocessing` creates the sockets of all its processes.
    """

    pid: int
    plan: RankPlan
    has_begun: bool
    temporary_dir: str


def prepare_children() -> None:
    """Install the hooks in a launched rank, before the script runs."""
    pid = os.getpid()

    @own_writes()
    def state() -> _RankState:
        return _RankState(pid, launch_context.plan, launch_context.has_begun, util.get_temp_dir())

    @own_writes()
    def tracker_call() -> Call:
        directory = util.get_temp_dir()
        # A fork's tracker exits while the rank still needs the directory, and a rehearsal chooses another one.
        is_own = os.getpid() == pid and Path(directory).name.startswith("pymp-")
        return functools.partial(outlive_rank, directory if is_own else None)

    shield_servers()
    preload_for_workers()
    call_in_children(lambda: functools.partial(_set_up_child, state()))
    call_in_server(FORK_SERVER, lambda: functools.partial(_wrap_top_level, state(), is_server=True))
    call_in_server(RESOURCE_TRACKER, tracker_call)


def _set_up_child(state: _RankState) -> None:
    """Make a new child watch its files as soon as it has the main module."""
    _wrap_top_level(state, is_server=False)
    prepare = spawn.prepare

    def prepare_and_watch(data: Any) -> None:
        prepare(data)
        if state.plan.outputs or state.plan.files:
            watch_outputs_of_child(state.pid, state.temporary_dir)

    spawn.prepare = prepare_and_watch


def _wrap_top_level(state: _RankState, is_server: bool) -> None:
    """Give this process the rank's context, and wrap the functions with which it may run the main module."""
    launch_context.plan = state.plan
    launch_context.has_begun = state.has_begun
    top_level = _running_top_level(state, is_server)
    wrapped = SimpleNamespace(run_path=top_level(runpy.run_path), run_module=top_level(runpy.run_module))
    spawn.runpy = wrapped  # pyright: ignore[reportAttributeAccessIssue]


@contextmanager
def _running_top_level(state: _RankState, is_server: bool) -> Iterator[None]:
    from outlast.programs.effects.diverted_writes import diverting_writes  # it imports torch

    seed = state.plan.options.default_seed
    with ExitStack() as stack:
        stack.enter_context(diverting_writes(Path(state.plan.config.job.run_dir)))
        if seed is not None:
            for module, name in _SEED_FUNCTIONS.items():
                stack.enter_context(_seeded(import_module(module), name, seed, keeps_seed=is_server))
        yield


@contextmanager
def _seeded(module: ModuleType, name: str, seed: int, keeps_seed: bool) -> Iterator[None]:
    """Context manager in which a module's global RNG starts from the default seed.

    Args:
        module: The module.
        name: Its function that sets the seed.
        seed: The default seed.
        keeps_seed: Whether that lasts. Otherwise the RNG gets a random seed on exit, unless the script has chosen one,
            because the workers of a pool must not all draw the same numbers.
    """
    set_seed: Callable[..., Any] = getattr(module, name)
    is_chosen = False

    @functools.wraps(set_seed)
    def choose_seed(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_chosen
        is_chosen = True
        return set_seed(*args, **kwargs)

    set_seed(seed)
    with replaced(module, name, choose_seed):
        yield
    if not (keeps_seed or is_chosen):
        set_seed(secrets.randbits(32))
