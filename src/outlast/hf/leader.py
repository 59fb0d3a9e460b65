"""The leader's role in transformers: only it reports, writes checkpoints and counts as the main process."""

from collections.abc import Callable, Iterator
from typing import Any

from outlast.frameworks.interface import IntegrationRun
from outlast.hf.checkpoint_dirs import CheckpointDirs
from outlast.programs.api.step import Step


class LeaderRole:
    """Makes the run's leader the main process of a trainer, and handles a change of leader.

    Args:
        trainer: The trainer that was passed to `survive`.
        run: Its run.
        checkpoint_dirs: The trainer's checkpoints, which a new leader takes over.
        is_semi_sync: Whether training is semi-synchronous.
    """

    def __init__(self, trainer: Any, run: IntegrationRun, checkpoint_dirs: CheckpointDirs, is_semi_sync: bool) -> None:
        self._trainer = trainer
        self._run = run
        self._checkpoint_dirs = checkpoint_dirs
        self._is_semi_sync = is_semi_sync
        self._is_leader = False
        self._is_leader_group = False
        self._set_up_callbacks: Callable[[], None] | None = None
        """It is None until `on_train_begin` has run."""

    def after_train_begin(self, set_up_callbacks: Callable[[], None]) -> None:
        """Record that the callbacks are set up, and how to complete that if this group becomes the leader later."""
        self._set_up_callbacks = set_up_callbacks

    def following(self, steps: Iterator[Step]) -> Iterator[Step]:
        """Yield the run's steps, and update the role before each."""
        for step in steps:
            self.update()
            if not self._set_up_callbacks and self._run.is_leader_group and not self._is_semi_sync:
                self._checkpoint_dirs.on_resume()
            yield step

    def update(self) -> None:
        """Take over or give up the role, according to whether this process is now the run's leader."""
        is_leader = self._run.is_leader
        self.set_main_process(is_leader)
        was_leader_group = self._is_leader_group
        self._is_leader_group = self._run.is_leader_group
        if self._set_up_callbacks and self._is_leader_group and not was_leader_group:
            with self._run.tracker.main.kept():
                self._set_up_callbacks()
        if is_leader and not self._is_leader:
            if self._set_up_callbacks:
                self._trainer._start_reporting()
            self._checkpoint_dirs.on_becoming_leader()
        self._is_leader = is_leader

    def set_main_process(self, is_main: bool) -> None:
        """Make this process the main one for transformers, accelerate, TRL and the script, or one of the others."""
        t = self._trainer
        t._set_process_index(int(not is_main))
        t.state.is_world_process_zero = t.state.is_local_process_zero = is_main
