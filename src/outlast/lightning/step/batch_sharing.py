"""The decision whether groups divide a step's batches among them, or each computes all of them in order."""

from collections.abc import Mapping
from typing import Any

from outlast.lightning.hooks import BATCH_HOOKS, has_hook
from outlast.lightning.ranks.rank_strategy import has_rank_loop
from outlast.lightning.state import DeferredState

TRIAL_STEPS = 2
"""The most steps at a run's start that are sequential only to find out whether their batches depend on each other."""


class BatchSharingPolicy(DeferredState):
    """Decides whether groups divide a step's batches among them, or each computes all of them in order.

    Steps stay sequential until their batches have been independent for several steps in a row. The two modes round the
    gradient differently, so the choice is training state, and a single process makes it too.

    Args:
        trainer: Lightning's trainer, whose `should_stop` flag is stored here as well.
        sequential: True or False to force the mode; None to decide from the batches' effects.

    Attributes:
        writes_weights: Whether `training_step` has been seen to write to a parameter, as it does to update a teacher.
        has_collectives: In the rank loop, whether a batch has called a collective. Later ones see a world size of 1.
    """

    _outlast_label = "Sharing"

    def __init__(self, trainer: Any, sequential: bool | None) -> None:
        self._trainer = trainer
        self._forced = sequential
        self._remaining = self._trial_steps = TRIAL_STEPS
        if has_rank_loop(trainer) and not _may_have_teacher(trainer):
            self._remaining = 1
        self.writes_weights = self.has_collectives = False
        super().__init__()

    @property
    def is_automatic(self) -> bool:
        """Whether the user left `sequential` unset, so that dependencies between batches must be detected."""
        return self._forced is None

    @property
    def is_sequential(self) -> bool:
        """Whether every group computes all of the next step's batches in order, instead of a share of them."""
        return self._remaining > 0 if self._forced is None else self._forced

    def note_independent(self) -> None:
        """Record a step whose batches were independent. After enough in a row, groups divide the batches."""
        self._remaining = max(0, self._remaining - 1)

    def note_dependent(self, changes_weights: bool) -> None:
        """Record a step whose batches depended on each other, which makes the next steps sequential.

        An unexpected change of weights between batches can't be undone, so each one lengthens the sequential period.
        """
        if changes_weights and not self._remaining:
            self._trial_steps *= 8
        self._remaining = self._trial_steps

    def read(self) -> dict[str, Any]:
        """Return the remaining and total length of the sequential period, and the trainer's `should_stop` flag."""
        return {
            "sequential steps": self._remaining,
            "trial steps": self._trial_steps,
            "should_stop": bool(self._trainer.should_stop),
            **({"writes weights": True} if self.writes_weights else {}),  # other runs keep their digests
            **({"has collectives": True} if self.has_collectives else {}),
        }

    def write(self, values: Mapping[str, Any]) -> None:
        """Restore the sequential step counters, and `should_stop` if `min_epochs` or `min_steps` still defers it."""
        self._remaining = values["sequential steps"]
        self._trial_steps = values["trial steps"]
        self.writes_weights = values.get("writes weights", False)
        self.has_collectives = values.get("has collectives", False)
        self._trainer.should_stop = values["should_stop"] and not self._trainer.fit_loop._can_stop_early


def _may_have_teacher(trainer: Any) -> bool:
    """Return whether a weight may follow the trained ones from batch to batch, which shows only after an update."""
    optimized = {p for optimizer in trainer.optimizers for group in optimizer.param_groups for p in group["params"]}
    is_all_trained = all(p.requires_grad and p in optimized for p in trainer.lightning_module.parameters())
    return not is_all_trained or has_hook(trainer, *BATCH_HOOKS, "on_before_zero_grad", "optimizer_zero_grad")
