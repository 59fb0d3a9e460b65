"""What a launch means for one training, as a value that an integration passes to its parts. Imports no torch."""

from dataclasses import dataclass
from pathlib import Path

from outlast.config.rank_plan import RankPlan


@dataclass(frozen=True)
class TrainingContext:
    """The result of `LaunchContext.training_context`, which an integration calls where the script enters it.

    Attributes:
        plan: What this process was told to run.
        number: The training's number in a launched program, from 1.
        run_dir: Its run directory, if the launcher has named one.
        store: Its store, or "".
        ddp_ranks: The number of DDP ranks whose result the trainer must compute, if `--data-parallel` promises it.
        is_launched: Whether a launcher has started this process as a rank of a replica group.
        is_semi_sync: Whether training is semi-synchronous.
        is_unmodified: Whether outlast has called `survive` for the script.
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
        """The store that has the training's starting point, or ""."""
        # Without a launcher, a later training's place in the store is known only once its model is loaded.
        return "" if self.is_replay or (self.has_finished_runs and not self.is_launched) else self.store
