"""The words with which reports label a run's loss and throughput, which depend on what trained it."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from outlast.config import DEFAULT_TRAINER
from outlast.core.events import SCRIPT_TRAINER


class Labels(NamedTuple):
    """The unit of a run's loss, or "" if the user defines the loss, and the word for what its throughput counts."""

    loss_unit: str = ""
    target_name: str = "target"

    @classmethod
    def of(cls, trainer: str, trajectory: Mapping[str, Any]) -> "Labels":
        """Return a run's labels, given these fields of its `start` event. Older events lack `trainer`."""
        is_builtin = trainer in ("", "Trainer") and trajectory.get("job.trainer", DEFAULT_TRAINER) == DEFAULT_TRAINER
        return cls() if trainer == SCRIPT_TRAINER else cls("nats per token" if is_builtin else "", "token")
