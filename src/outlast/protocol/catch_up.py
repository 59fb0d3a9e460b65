"""The progress of a lagging group that is catching up with its peers."""

from collections import Counter
from dataclasses import dataclass, field

from outlast.protocol.assignment import StepWork
from outlast.protocol.effects import FetchResult

MAX_REPLAY_RATIO = 4
"""A group stops following its peers' rounds after this many times the size of their state: its link is too slow."""


@dataclass
class CatchUp:
    """What a group has loaded so far in one heal.

    Attributes:
        step: The number of commits in its state.
        window: Step -> lineage of the recent commits.
        work: The work that follows the state.
        has_copied: Whether it has loaded a peer's complete state.
        replayed: The number of updates that it has applied.
        took_s: The time for all of that.
        bytes_by_donor: The bytes that it has received.
    """

    step: int
    window: dict[int, str]
    work: StepWork | None
    has_copied: bool = False
    replayed: int = 0
    took_s: float = 0.0
    bytes_by_donor: Counter[str] = field(default_factory=Counter[str])
    _state_bytes: int = 0

    @property
    def lineage(self) -> str:
        """The lineage of the last commit."""
        return self.window[self.step]

    @property
    def is_worth_following(self) -> bool:
        """Whether to ask for a further update, which the peers may have committed during this heal."""
        is_done = self.work is not None and self.work.done
        return (
            self.has_copied
            and not is_done
            and self.bytes_by_donor.total() <= (1 + MAX_REPLAY_RATIO) * self._state_bytes
        )

    def add_state(self, step: int, result: FetchResult) -> None:
        """Record that a peer's state after `step` commits was loaded."""
        self._add(step, result)
        self.has_copied, self._state_bytes = True, self.bytes_by_donor.total()

    def add_update(self, result: FetchResult) -> None:
        """Record that the next update was fetched."""
        self._add(self.step + 1, result)
        self.replayed += 1

    def _add(self, step: int, result: FetchResult) -> None:
        self.step, self.window, self.work = step, dict(result.window), result.work
        self.took_s += result.took_s
        self.bytes_by_donor.update(result.bytes_by_donor)
