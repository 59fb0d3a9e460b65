"""The decisions to log, evaluate and save, on which groups may disagree, as when a callback watches the clock.

Each group acts on its own decisions, so none waits for another. The counters that those change are therefore not
compared. After each step the followers adopt the leader's, which arrive with the next quorum.

Without callbacks or a subclass, all decisions follow from the arguments, and the counters stay part of the digest.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers import Trainer

from outlast.core.parallel import Ranks
from outlast.frameworks.subclasses import is_user_class
from outlast.hf.attributes import TrainerAttributes
from outlast.hf.state import LogHistory, TrainerCounters
from outlast.hf.subclasses.trl import TrlMetrics

FLAGS = ("should_log", "should_evaluate", "should_save")
"""The attributes of `TrainerControl` that hold the decisions."""


def has_user_code(trainer: Any, attributes: TrainerAttributes) -> bool:
    """Return whether a trainer has code that could make decisions which don't follow from its arguments."""
    is_subclass = any(issubclass(cls, Trainer) and is_user_class(cls) for cls in type(trainer).__mro__)
    return is_subclass or bool(attributes.callbacks)


class LeaderDecisions:
    """Gives a group's ranks the decisions of its rank 0, and the followers the results of the leader's.

    Args:
        trainer: The trainer that was passed to `survive`.
        ranks: The ranks of this group.
        counters: The trainer's counters.
        history: Its log history, which knows whether the run's groups may disagree.
        metrics: The metrics of a TRL trainer, or None.
    """

    def __init__(
        self, trainer: Any, ranks: Ranks, counters: TrainerCounters, history: LogHistory, metrics: TrlMetrics | None
    ) -> None:
        self._trainer = trainer
        self._ranks = ranks
        self._counters = counters
        self._history = history
        self._metrics = metrics

    def share_with_ranks(self) -> None:
        """Adopt the pending decisions of this group's rank 0, because ranks evaluate and save together."""
        if self._history.may_disagree:
            control = self._trainer.control
            vars(control).update(self._ranks.first({name: bool(getattr(control, name)) for name in FLAGS}))

    def export(self) -> dict[str, Any] | None:
        """Return what the decisions of the step that has just ended may have changed, if the groups may disagree."""
        if not self._history.may_disagree:
            return None
        return {
            "counters": self._counters.without_user_callbacks(),
            "history": self._history.summary(),
            "metrics": self._metrics.state_dict() if self._metrics else None,
        }

    def adopt(self, values: Mapping[str, Any]) -> None:
        """Replace the results of this process's decisions with those that the leader has exported."""
        if values["counters"] != self._counters.without_user_callbacks():
            self._counters.load_state_dict(values["counters"])
        state = self._trainer.state
        own_best = state.best_model_checkpoint
        self._history.load_state_dict(values["history"])
        if own_best and Path(own_best).name == Path(state.best_model_checkpoint or "").name:
            state.best_model_checkpoint = own_best  # this process's output directory may have another name
        if self._metrics and values["metrics"] != self._metrics.state_dict():
            self._metrics.load_state_dict(values["metrics"])
