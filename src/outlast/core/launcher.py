"""All that the core knows of the launcher that has started its process. Imports no torch."""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from outlast.config import Settings
from outlast.core.events.rollback_log import Rollback

if TYPE_CHECKING:
    from outlast.core.parallel import Ranks


class OutputHooks(Protocol):
    """The points of a run that matter to a launcher which copies the program's files to the store.

    `launch/outputs/hooks.py` implements and describes them.
    """

    def note_start(self, config: Settings, rank: int, step: int) -> None: ...
    def on_start(self, step: int, is_cancelled: Callable[[], bool], has_files: bool) -> None: ...
    def on_commit(self, rank_name: str, is_leader: bool, step: int) -> None: ...
    def on_becoming_leader(self, step: int, is_cancelled: Callable[[], bool]) -> None: ...
    def on_capture(self, step: int) -> None: ...
    def checkpoint_upload(self, step: int, is_urgent: bool) -> AbstractContextManager[None]: ...
    def is_complete_checkpoint(self, step: int) -> bool | None: ...
    def store_for_next_leader(self, timeout_s: float) -> bool: ...


class FileHooks(Protocol):
    """The points of a run at which the program's files are recorded or restored.

    `launch/outputs/restarts/hooks.py` implements and describes them. All ranks call those together that take `ranks`.
    """

    def on_start(
        self, config: Settings, ranks: "Ranks", step: int, is_finished: bool, is_cancelled: Callable[[], bool]
    ) -> bool: ...
    def arrive_again(self, ranks: "Ranks") -> None: ...

    def open_logs(self) -> list[Path]: ...

    def has_unordered_files(self, step: int) -> bool: ...
    def on_becoming_leader(self, ranks: "Ranks", step: int, is_cancelled: Callable[[], bool]) -> None: ...
    def on_commit(self) -> None: ...
    def on_capture(self, ranks: "Ranks", step: int, is_finished: bool) -> None: ...
    def unstored_files(self, step: int, is_end: bool) -> list[str]: ...
    def has_stored_files(self, step: int, is_end: bool) -> bool: ...
    def step_duration_s(self, step: int, is_end: bool) -> float: ...
    def on_saved(self) -> None: ...


@dataclass(frozen=True)
class Launcher:
    """What the engine is told of its launcher. The defaults describe a process that has none.

    Attributes:
        has_started_program: Whether it has started a program, so that messages advise flags instead of arguments.
        runs_all_groups: Whether it runs the lighthouse and all groups, which therefore have one run directory.
        has_other_hosts: Whether groups may run on other hosts.
        has_unknown_groups: Whether those add groups, so that `fault_tolerance.group_size` is only a lower bound.
        is_in_pool: Whether hosts share only a store, in which one of them claims the end of the run.
        shares: In a replay, the recorded run's `Shares.counts`, which fix the order of its float accumulation.
        outputs: Is told how the run proceeds, if the launcher copies the program's files to the store.
        files: The same, if it makes those files part of the checkpoints.
        finished_step: Returns the step at which a store marks its run as finished, given the store, its checkpoints'
            steps and the rollbacks.
        record_program: Records in a run directory how the program was started, and returns the record's id.
    """

    has_started_program: bool = False
    runs_all_groups: bool = False
    has_other_hosts: bool = False
    has_unknown_groups: bool = False
    is_in_pool: bool = False
    shares: tuple[int, int] | None = None
    outputs: OutputHooks | None = None
    files: FileHooks | None = None
    finished_step: Callable[[str, Collection[int], Collection[Rollback]], int | None] = lambda *_: None
    record_program: Callable[[Path], str | None] = lambda run_dir: None
