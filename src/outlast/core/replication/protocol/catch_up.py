"""The progress of a lagging group that is catching up with its peers."""

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outlast.core.replication.protocol.effects import FetchResult

if TYPE_CHECKING:
    from outlast.core.replication.protocol.leases import LeaseTable

MAX_REPLAY_RATIO = 4
"""A rejoining group stops replaying updates once they total this many times the state's size: its link is too slow."""


@dataclass
class CatchUp:
    """What a lagging group has loaded from its peers so far, during one recovery.

    Attributes:
        step: The number of commits that the group's state includes.
        window: Step -> history hash (lineage), for the recent commits.
        work: The microbatches that remain to be trained on after that state.
        has_copied: Whether the group has loaded a peer's complete state.
        replayed: The number of missed updates that the group has applied.
        took_s: The total duration so far.
        bytes_by_donor: Peer -> bytes received from it.
    """

    step: int
    window: dict[int, str]
    work: "LeaseTable | None"
    has_copied: bool = False
    replayed: int = 0
    took_s: float = 0.0
    bytes_by_donor: Counter[str] = field(default_factory=Counter[str])
    _state_bytes: int = 0

    @property
    def lineage(self) -> str:
        """The hash that identifies the history of committed steps loaded so far."""
        return self.window[self.step]

    @property
    def is_worth_following(self) -> bool:
        """Whether to ask for another update, which the peers may have committed while this group was recovering."""
        is_done = self.work is not None and self.work.done
        return (
            self.has_copied
            and not is_done
            and self.bytes_by_donor.total() <= (1 + MAX_REPLAY_RATIO) * self._state_bytes
        )

    def add_state(self, step: int, result: FetchResult) -> None:
        """Record that a peer's state after `step` commits was loaded."""
        self._add(step, result)
        self._state_bytes = self.bytes_by_donor.total()
        self.has_copied = True

    def add_update(self, result: FetchResult) -> None:
        """Record that one more missed update was fetched from a peer."""
        self._add(self.step + 1, result)
        self.replayed += 1

    def _add(self, step: int, result: FetchResult) -> None:
        self.window = dict(result.window)
        self.work = result.work
        self.step = step
        self.took_s += result.took_s
        self.bytes_by_donor.update(result.bytes_by_donor)
