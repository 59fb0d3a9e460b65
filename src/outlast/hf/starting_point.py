"""The run directory and initial checkpoint of a `Trainer.train` call, shared by all processes that join or restart."""

from pathlib import Path
from typing import Any

from outlast.config.context.training_context import TrainingContext
from outlast.core.store.startup_files import ABANDONED_STEPS, read_startup_files
from outlast.errors import ConfigError
from outlast.frameworks.reopening import read_ending
from outlast.frameworks.starting_checkpoint import starting_checkpoint
from outlast.frameworks.starting_point import first_values, run_dir_in
from outlast.programs.data.open_source import stored_metadata


def choose_run_dir(output_dir: str, requested: str | None, last: str | None, num_runs: int) -> Path:
    """Return the directory for outlast's checkpoints, events and logs of a `Trainer.train` call without a launcher.

    Args:
        output_dir: The trainer's output directory. It contains the run directory.
        requested: The transformers checkpoint to resume from, if any.
        last: The newest transformers checkpoint in `output_dir`. The run there wrote it, and resumes from its own
            checkpoint instead. Any other requested checkpoint starts a separate run.
        num_runs: The number of earlier `train` calls on the same trainer.
    """
    is_separate = requested and (not last or Path(requested).resolve() != Path(last).resolve())
    label = Path(requested).name if requested and is_separate else None
    return run_dir_in(output_dir, num_runs + 1 if num_runs else label)


class StartingPoint:
    """The transformers checkpoint and experiment tracker ids that a run started with.

    Args:
        run_dir: The run directory.
        context: What the launch means for this training.
        checkpoint: The transformers checkpoint that this process would start from.
        tracker_ids: The experiment tracker ids that this process would use.

    Attributes:
        checkpoint: A copy of the checkpoint that the run started from, or None. The trainer may delete the original.
        tracker_ids: The experiment tracker ids of the run.
    """

    def __init__(
        self, run_dir: Path, context: TrainingContext, checkpoint: str | None, tracker_ids: dict[str, Any]
    ) -> None:
        self.run_dir = run_dir
        self._store = context.starting_store
        self._file = run_dir / "trainer" / "facts.json"
        self.checkpoint = starting_checkpoint(run_dir, self._store, checkpoint and str(checkpoint), context.is_replay)
        if self.checkpoint and not Path(self.checkpoint).is_dir():
            raise ConfigError(f"the run starts from {self.checkpoint}: expected the directory of a checkpoint there")
        self.tracker_ids = first_values(self._file, tracker_ids)

    def mark_abandoned(self, step: int) -> None:
        """Record that a step made no update, because a callback stopped training between its microbatches."""
        self._file.with_name(f"abandoned-{step}").touch()

    def abandoned_steps(self, reopens: bool) -> int:
        """Return the number of steps that a callback stopped before their update, which the run must make up for.

        Such a step ends the run, so it counts only if this process `reopens` the run, or an earlier one has.
        """
        run_dir = self.run_dir
        store = self._store
        stored = store and read_ending(run_dir, store, lambda: read_startup_files(store, run_dir, [ABANDONED_STEPS]))
        steps = {int(str(path).rpartition("-")[2]) for path in (*run_dir.glob(ABANDONED_STEPS), *(stored or ()))}
        for step in steps:  # for a restart during an outage
            self.mark_abandoned(step)
        if reopens or not steps:
            return len(steps)
        newest = stored_metadata(run_dir, store, is_newest=True) or {"step": 0}
        return sum(step < newest["step"] for step in steps)
