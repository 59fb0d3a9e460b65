"""Lightning's sanity check, which runs before the groups have chosen a leader."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.context.training_context import TrainingContext
from outlast.core.events import last_commit
from outlast.lightning.attributes import program_roots
from outlast.lightning.run_selection import attribute_entries
from outlast.programs.data.open_source import stored_metadata
from outlast.programs.state.tracking.early_changes import EarlyChanges
from outlast.utils.processes.rank_env import RankEnv


class SanityCheck:
    """Gives the sanity check a main process, and keeps what only that one changes out of the run's fingerprint.

    The main process is the one that is going to lead a new run. A process that starts later isn't one, because it
    would overwrite the run's files with the results of untrained weights.

    Args:
        trainer: Lightning's trainer, before one call of `fit`.
        context: What the launch means for this training.
        set_leader: Makes this process the main process, or another one.

    Attributes:
        effects: What the sanity check has changed.
    """

    def __init__(self, trainer: Any, context: TrainingContext, set_leader: Callable[[bool], None]) -> None:
        self._trainer = trainer
        self._context = context
        self._set_leader = set_leader
        self.effects = EarlyChanges()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Context manager for `Trainer._run_sanity_check`."""
        trainer = self._trainer
        context = self._context
        if not (context.run_dir and trainer.enable_validation and trainer.num_sanity_val_steps):
            yield
            return
        roots = {name: root for name, root in program_roots(trainer).items() if root is not trainer}
        is_first = context.is_launched and self._is_first_process()
        has_other_main = context.is_launched and not (is_first or context.is_replay)
        with ExitStack() as stack, self.effects.observing(roots, has_other_main):
            if is_first:
                self._set_leader(True)
                stack.callback(self._set_leader, False)
            yield

    def _is_first_process(self) -> bool:
        """Return whether this is rank 0 of group 0, in a run that has yet to commit its first step."""
        context = self._context
        assert context.run_dir
        if context.is_replay or RankEnv.from_env().rank or launch_context.group:
            return False
        return not (last_commit(context.run_dir, "round") or stored_metadata(context.run_dir, context.store))

    def opening_run(self) -> AbstractContextManager[None]:
        """Return a context manager in which the program has the attributes that its run's fingerprint describes.

        Those are the ones from before the sanity check, unless the stored run has the later ones, as up to 0.5.0.
        """
        context = self._context
        if not (context.run_dir and self.effects.changes):
            return nullcontext()
        after = attribute_entries(self._trainer)
        with self.effects.undone():
            before = attribute_entries(self._trainer)
        changed = [key for key in before | after if before.get(key) != after.get(key)]
        stored = stored_metadata(context.run_dir, context.store) if changed else None
        if stored and any(stored["trajectory"].get(key) != before.get(key) for key in changed):
            return nullcontext()
        return self.effects.undone()
