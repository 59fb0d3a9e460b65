"""The part of the engine that is visible to code which only needs to know about the run.

Code that drives training, or that saves or loads the state, gets the engine itself. So do the functions that construct
such classes, and `QuorumClient`, which reports to several of the engine's parts. Give any other class only the objects
that it uses, and a `RunContext` if it needs the current step or settings.
"""

from pathlib import Path
from typing import Protocol

from outlast.config import Settings
from outlast.core.engine.interfaces import Coordinator, SyncStrategy
from outlast.core.engine.reproducibility import Reproducibility
from outlast.core.engine.workload import Workload
from outlast.core.events import EventLog
from outlast.core.parallel import Ranks
from outlast.utils.processes.stop_token import StopToken


class RunContext(Protocol):
    """An `Engine`'s settings, step and parts, without its own methods that compute, commit, save or load.

    Read `step`, `total_steps` and `config` when they are needed, because they change during the run.
    """

    @property
    def config(self) -> Settings:
        """The current settings."""
        ...

    @property
    def ranks(self) -> Ranks:
        """The ranks of this group."""
        ...

    @property
    def run_dir(self) -> Path:
        """The run directory."""
        ...

    @property
    def step(self) -> int:
        """The number of committed steps."""
        ...

    @property
    def previous_step(self) -> int:
        """The same before the last commit. It equals `step` from a resume until the next commit."""
        ...

    @property
    def total_steps(self) -> int:
        """The number of steps in the run."""
        ...

    @property
    def is_replay(self) -> bool:
        """Whether this process only recomputes a recorded run."""
        ...

    @property
    def stop(self) -> StopToken:
        """Whether this process has been asked to stop, and by when."""
        ...

    @property
    def events(self) -> EventLog:
        """This process's event log."""
        ...

    @property
    def reproducibility(self) -> Reproducibility:
        """The reason why the run isn't reproducible, if there is one."""
        ...

    @property
    def coordinator(self) -> Coordinator:
        """The connection to this group's peers."""
        ...

    @property
    def sync(self) -> SyncStrategy:
        """The synchronization strategy. It exists once the workload is attached."""
        ...

    @property
    def workload(self) -> Workload:
        """The front end's workload, once it is attached."""
        ...

    def is_done(self) -> bool:
        """Return whether this or another group has marked the run as finished."""
        ...

    def log(self, text: str) -> None:
        """Log a line, on rank 0 only."""
        ...
