"""Finds out whether the children of a call to `torch.multiprocessing.spawn` are the script's ranks."""

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch.multiprocessing

from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import LoopPlan
from outlast.utils.patching import assigned, replaced
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.user_sources import imported_user_files


@dataclass(frozen=True)
class SpawnCall:
    """The arguments of `torch.multiprocessing.start_processes`, which `spawn` calls."""

    fn: Callable[..., object]
    args: tuple[Any, ...] = ()
    nprocs: int = 1
    join: bool = True
    daemon: bool = False
    start_method: str = "spawn"

    @property
    def is_replaceable(self) -> bool:
        """Whether ranks can take the children's place: the parent only waits, and they inherit none of its memory."""
        return self.join and self.start_method != "fork"


@contextmanager
def intercepting_spawn(on_call: Callable[[SpawnCall, Callable[[], Any]], Any]) -> Iterator[None]:
    """Context manager in which a function gets each call, and another function that starts its real children."""
    module: Any = sys.modules["torch.multiprocessing.spawn"]  # the package's attribute of that name is the function
    start_processes = module.start_processes

    @functools.wraps(start_processes)
    def intercept(*args: Any, **kwargs: Any) -> Any:
        return on_call(SpawnCall(*args, **kwargs), functools.partial(start_processes, *args, **kwargs))

    with ExitStack() as stack:
        for owner in (module, torch.multiprocessing):
            stack.enter_context(replaced(owner, "start_processes", intercept))
        yield


def may_spawn() -> bool:
    """Return whether the user's code names one of those functions at all. Only a start shows whether it calls one."""
    sources = (file.read_bytes() for file in imported_user_files() if file.is_file())
    return any(b"spawn" in source or b"start_processes" in source for source in sources)


class SpawnWatcher:
    """Relates what this process's children report to the call that has started them.

    Args:
        plan: What the launcher knows of the script.
        on_ranks: Called with the number of children that have turned out to be ranks, and with whether they have
            trained for longer than a warm-up.
    """

    def __init__(self, plan: LoopPlan, on_ranks: Callable[[int, bool], None]) -> None:
        self._plan = plan
        self._on_ranks = on_ranks
        self._call: SpawnCall | None = None
        self._has_process_group = False

    def on_call(self, call: SpawnCall, start_children: Callable[[], Any]) -> Any:
        """Start a call's real children, and wait for them if the script does."""
        self._has_process_group = False
        is_final = launch_context.has_begun or self._plan.obstacle or call.nprocs in self._plan.abandoned_spawns
        hidden = dict[str, str]()
        if call.is_replaceable and is_final and RankEnv.from_env().size == 1:
            # No ranks will take the place of these children, so they must be able to serve their own rendezvous.
            hidden = {name: os.environ.pop(name) for name in os.environ.keys() & {"TORCHELASTIC_USE_AGENT_STORE"}}
        try:
            with assigned(self, "_call", call if call.is_replaceable else None):
                return start_children()
        finally:
            os.environ.update(hidden)

    def on_rendezvous(self) -> None:
        """Note that a child creates a process group."""
        self._has_process_group = True
        # Until then, the children inherit torchrun's variables, which may keep them from ever making a step. Later,
        # only a step counts, since a script may also evaluate on another number of ranks.
        if self._call and not self._plan.spawned_ranks:
            self._on_ranks(self._call.nprocs, False)

    def on_step(self, is_long: bool) -> None:
        """Note that a child makes an optimizer step. Several without a process group train no common model."""
        if self._call and (self._has_process_group or self._call.nprocs == 1):
            self._on_ranks(self._call.nprocs, is_long)
