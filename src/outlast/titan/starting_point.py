"""The torchtitan checkpoint and the tracker ids that a run started with, shared by all processes that join it."""

import time
from pathlib import Path
from typing import Any

from torchtitan.tools import filesystem

from outlast.config.context.training_context import TrainingContext
from outlast.core.parallel import Ranks
from outlast.core.store.starting_checkpoint import LOCAL_DIR
from outlast.errors import ConfigError
from outlast.frameworks.starting_checkpoint import starting_checkpoint
from outlast.frameworks.starting_point import first_values
from outlast.programs.trackers.tracker_ids import new_id
from outlast.titan import internals
from outlast.utils.patching import replaced


class StartingPoint:
    """What a run has started from. All ranks create it, and call its methods, together.

    Attributes:
        tensorboard: The name of the run's directory for TensorBoard.
        wandb: The run's id for Weights & Biases.

    Raises:
        ConfigError: The record can't be read, or the checkpoint is missing.
    """

    def __init__(self, trainer: Any, run_dir: Path, context: TrainingContext, ranks: Ranks) -> None:
        self._trainer = trainer
        self._manager = internals.checkpointer(trainer)
        self._ranks = ranks
        self._file = run_dir / "torchtitan" / "start.json"
        self._requested: int = internals.checkpoint_config(trainer.config).load_step if self._manager else -1
        self._newest: int = ranks.first(internals.newest_checkpoint(self._manager) if self._manager else -1)
        self._step = self._newest if self._requested < 0 else self._requested
        self.tensorboard = time.strftime("%Y%m%d-%H%M")
        self.wandb = new_id(run_dir)
        self._synchronize(writes=False)
        self._path = self._folder(self._step) if self._manager and self._step >= 0 else None
        store = context.starting_store
        if self._manager and (store or (run_dir / LOCAL_DIR).exists()):  # otherwise the original stays at hand
            self._path = starting_checkpoint(run_dir, store, self._path, context.is_replay)
            self._step = int(self._path.rpartition("-")[2]) if self._path else -1
        if ranks.any(self._step >= 0 and not (self._path and filesystem.isdir(self._path))):
            where = f"is not in {self._manager.folder}" if self._manager else "can't be read with checkpointing off"
            raise ConfigError(
                f"the run starts from torchtitan's checkpoint of step {self._step}, which {where}: expected it there "
                "until the run has finished, because every process loads it first; or use another run directory"
            )

    def load(self) -> int:
        """Load the checkpoint or the initial weights, if the config has any. Return the number of completed steps."""
        if manager := self._manager:
            folder = self._path.rpartition("/")[0] if self._path else self._folder(-1)  # which has no checkpoints
            with replaced(manager, "folder", folder):
                manager.load(step=self._step)
        return internals.completed_steps(self._trainer)

    def record(self) -> None:
        """Record the starting point, unless a process has. Call it once the run is open, so that no mistake is kept."""
        self._synchronize(writes=True)

    def ignored_checkpoint(self, step: int) -> str | None:
        """Return the path of a checkpoint that torchtitan has written beyond a resumed run's step, if any."""
        return self._folder(self._newest) if self._requested < 0 and self._newest > step else None

    @property
    def rollback_step(self) -> int | None:
        """The config's `load_step`, unless the run started from it. It then names a checkpoint of outlast."""
        return self._requested if self._requested not in (-1, self._step) else None

    def _folder(self, step: int) -> str:
        return filesystem.join(self._manager.folder, f"step-{step}")

    def _synchronize(self, writes: bool) -> None:
        own = {"checkpoint": self._step, "tensorboard": self.tensorboard, "wandb": self.wandb}
        try:
            record = own if self._ranks.rank else first_values(self._file, own, writes)
        except ConfigError as e:
            record = str(e)
        if isinstance(record := self._ranks.first(record), str):
            raise ConfigError(record)
        self._step, self.tensorboard, self.wandb = (record[key] for key in own)
