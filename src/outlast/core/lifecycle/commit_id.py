"""The identity of a committed training state, by which checkpoints are compared. Imports no torch."""

from collections.abc import Mapping
from typing import Any, NamedTuple


class CommitId(NamedTuple):
    """Identifies the training state after a commit. Later commits compare as greater.

    A step isn't enough in semi-synchronous training, where a round may change the weights without completing a step.

    Attributes:
        step: The number of committed steps.
        round: The number of committed rounds, or 0 in synchronous training.
    """

    step: int
    round: int = 0

    @classmethod
    def of(cls, fields: Mapping[str, Any]) -> "CommitId":
        """Return the commit that a checkpoint's metadata or an event describes."""
        return cls(fields["step"], fields.get("round", 0))

    def includes(self, other: "CommitId") -> bool:
        """Return whether a checkpoint of this commit can stand for one of `other`, which is saved under its step."""
        return self.step == other.step and self.round >= other.round


NO_COMMIT = CommitId(0)
"""Stands for the initial state, and for the lack of a checkpoint."""
