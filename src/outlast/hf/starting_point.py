"""The run directory and initial checkpoint of a `Trainer.train` call, shared by all processes that join or restart."""

import os
import shutil
from functools import partial
from pathlib import Path
from typing import Any

from outlast.api.integrations.starting_point import copied_checkpoint, first_values, run_dir_in
from outlast.config.launch_context import launch_context


def choose_run_dir(output_dir: str, requested: str | None, last: str | None, num_runs: int) -> Path:
    """Return the directory for outlast's checkpoints, events and logs of one `Trainer.train` call.

    Args:
        output_dir: The trainer's output directory. It contains the run directory, unless the launcher names one.
        requested: The transformers checkpoint to resume from, if any.
        last: The newest transformers checkpoint in `output_dir`. The run there wrote it, and resumes from its own
            checkpoint instead. Any other requested checkpoint starts a separate run.
        num_runs: The number of earlier `train` calls on the same trainer.
    """
    is_separate = requested and (not last or Path(requested).resolve() != Path(last).resolve())
    label = Path(requested).name if requested and is_separate else None
    return launch_context.run_dir or run_dir_in(output_dir, num_runs + 1 if num_runs else label)


class StartingPoint:
    """The transformers checkpoint and experiment tracker ids that a run started with.

    Args:
        run_dir: The run directory.
        checkpoint: The transformers checkpoint that this process would start from.
        tracker_ids: The experiment tracker ids that this process would use.

    Attributes:
        checkpoint: A copy of the checkpoint that the run started from, or None. The trainer may delete the original.
        tracker_ids: The experiment tracker ids of the run.
    """

    def __init__(self, run_dir: Path, checkpoint: str | None, tracker_ids: dict[str, Any]) -> None:
        self.run_dir, self._file = run_dir, run_dir / "trainer" / "facts.json"
        copy = partial(shutil.copytree, checkpoint, copy_function=_link_or_copy) if checkpoint else None
        self.tracker_ids = first_values(self._file, tracker_ids, copy=copy)
        self.checkpoint = copied_checkpoint(self._file)

    def mark_abandoned(self, step: int) -> None:
        """Record that a step made no update, because a callback stopped training between its microbatches."""
        self._file.with_name(f"abandoned-{step}").touch()

    def abandoned_steps(self) -> int:
        """Return the number of steps that a callback stopped before their update, which the run must make up for."""
        return len([*self._file.parent.glob("abandoned-*")])


def _link_or_copy(source: str, destination: str) -> None:
    """Hard-link a file, or copy it if that isn't possible."""
    try:
        os.link(source, destination)
    except OSError:
        shutil.copy2(source, destination)
