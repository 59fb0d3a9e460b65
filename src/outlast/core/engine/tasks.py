"""Tasks: the microbatches that one rank is asked to compute, and what each is for."""

from dataclasses import dataclass
from enum import Enum, auto


class TaskKind(Enum):
    """The purpose of computing a microbatch."""

    TRAIN = auto()
    """A training microbatch, whose gradient is accumulated."""
    VALIDATE = auto()
    """A validation microbatch: forward only, and its loss contributes to the validation loss."""
    RECHECK = auto()
    """Another group's microbatch, recomputed only to compare gradient hashes and detect silent data corruption."""
    PADDING = auto()
    """Another rank's microbatch, computed with zero weight because all sharded ranks must join each collective."""


@dataclass(frozen=True)
class Task:
    """A microbatch to compute.

    Attributes:
        index: Its index in the step; in semi-synchronous mode, in the round's lease.
        kind: What it is computed for.
    """

    index: int
    kind: TaskKind = TaskKind.TRAIN

    @property
    def is_padding(self) -> bool:
        """Whether the result is discarded because the microbatch belongs to another rank."""
        return self.kind is TaskKind.PADDING
