"""The circumstances of one training: how its process was started, and where its checkpoints go. Imports no torch.

A program may train several times, as a sweep does, and each of these trainings has its own run directory and store.
The process-wide `LaunchContext` changes from one to the next. So an integration (transformers, Lightning or torchtitan)
takes this frozen copy when the script enters it, and passes the copy to its parts.
"""

from dataclasses import dataclass
from pathlib import Path

from outlast.config.context.rank_plan import RankPlan


@dataclass(frozen=True)
class TrainingContext:
    """The circumstances of one training, as `LaunchContext.training_context` returns them.

    Attributes:
        plan: What this process was told to run.
        number: The training's number in a launched program, from 1.
        run_dir: Its run directory, if the launcher has named one.
        store: The checkpoint store to which it uploads, or "".
        ddp_ranks: The number of DDP ranks whose result the trainer must compute, if `--data-parallel` promises it.
        is_launched: Whether a launcher has started this process as a rank of a replica group.
        is_semi_sync: Whether training is semi-synchronous, as with DiLoCo.
        is_unmodified: Whether the script doesn't call outlast, so that outlast has called `survive` for it.
        is_replay: Whether `outlast replay` or `outlast rehearse` runs the script.
        has_finished_runs: Whether this process has finished a run before, or has found one finished.
    """

    plan: RankPlan
    number: int
    run_dir: Path | None
    store: str
    ddp_ranks: int | None
    is_launched: bool
    is_semi_sync: bool
    is_unmodified: bool
    is_replay: bool
    has_finished_runs: bool

    @property
    def starting_store(self) -> str:
        """The store in which to look for the checkpoint that the training starts from, or "" to look in none."""
        if self.is_replay:
            return ""
        if self.has_finished_runs and not self.is_launched:
            # Without a launcher, a later training's place in the store is known only once its model is loaded.
            return ""
        return self.store
