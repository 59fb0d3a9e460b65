"""Tracks which microbatches a semi-synchronous run has trained on, and which group trains on which next.

The global sample order is divided into microbatches. Uncommitted microbatches form a queue: first those that were
assigned (leased) and never committed, then those that were never leased. Each round leases the front of the queue, by
position, to the participating groups. The commit removes the completed ones, and the rest stay queued for the next
round. Each microbatch is therefore committed exactly once regardless of failures, and no lease outlives its round.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Any

from outlast.core.events import to_spans


@dataclass(frozen=True)
class LeaseTable:
    """Tracks which microbatches a semi-synchronous run has trained on, and assigns the rest to groups.

    A round is several local (inner) steps and one synchronization. The table is equal on all groups.

    Attributes:
        total: The number of microbatches in the run.
        microbatches_per_step: The number of microbatches in one inner step.
        groups: The expected number of groups.
        round_steps: The maximum number of inner steps per group and round.
        closing: The number of empty rounds after the last microbatch that are needed to synchronize all progress.
        fresh: The first microbatch after the highest committed one.
        returned: Sorted ranges [first, end) below `fresh` that are not committed yet.
        closed: The number of empty rounds so far.
        stopping: Whether all groups were asked to stop. If so, nothing more is leased and rounds only synchronize.
        last_step: The step at which a group has ended the run early, or 0. Nothing more is leased then either.
    """

    total: int
    microbatches_per_step: int
    groups: int
    round_steps: int
    closing: int = 0
    fresh: int = 0
    returned: tuple[tuple[int, int], ...] = ()
    closed: int = 0
    stopping: bool = False
    last_step: int = 0

    @property
    def committed(self) -> int:
        """The number of microbatches that the run has trained on."""
        return self.fresh - sum(end - first for first, end in self.returned)

    @property
    def left(self) -> int:
        """The number of microbatches still to train on. Zero if `total` was lowered below the number committed."""
        return 0 if self.stopping or self.last_step else max(0, self.total - self.committed)

    @property
    def done(self) -> bool:
        """Whether the run has trained on all microbatches or ended early, and the groups have synchronized."""
        return self.all_sent and (self.committed >= self.total or self.last_step > 0)

    @property
    def step(self) -> int:
        """The number of the run's steps that are committed. The last counts only once all weights are synchronized."""
        per_step = self.microbatches_per_step * self.groups
        last = self.last_step or self.total // per_step
        return last if self.done else min(self.committed // per_step, last - 1)

    @property
    def all_sent(self) -> bool:
        """Whether no microbatch is left to assign, and the groups have synchronized all their local progress."""
        return not self.left and self.closed >= self.closing

    @property
    def draining(self) -> bool:
        """Whether all groups were asked to stop, but must first synchronize their local training progress."""
        return self.stopping and not self.all_sent

    @property
    def size(self) -> int:
        """The maximum number of microbatches in one round, over all groups."""
        return self.microbatches_per_step * self.groups * self.round_steps

    def microbatches_at(self, positions: Iterable[int]) -> list[int]:
        """Return the numbers of the microbatches at the given positions in the queue of remaining work."""
        queue = list(itertools.islice(self._queue(), self.size))
        return [queue[position] for position in positions]

    def _queue(self) -> Iterable[int]:
        return itertools.chain(*(range(*part) for part in self.returned), range(self.fresh, self.total))

    def assign(
        self, held: Mapping[str, Set[int]], names: Sequence[str], paces: Mapping[str, int] | None = None
    ) -> dict[str, frozenset[int]]:
        """Divide the next round's microbatches among the groups, as positions in the queue of remaining work.

        Each group gets the same number of consecutive steps, or as many as its pace allows. If any group already holds
        part of this round, the attempt only synchronizes that work: no group gets more, and a group that holds nothing
        participates with an empty lease.

        Args:
            held: Group -> positions of this round that it has trained on.
            names: The participating groups.
            paces: Time per microbatch on heterogeneous hosts; see `steps_by_pace`. By default all are equal.
        """
        order = sorted(names)
        if any(held.values()):
            return {name: frozenset(held.get(name, ())) for name in order}
        left = min(self.left, self.size)
        max_steps = min(self.round_steps, -(-left // (self.microbatches_per_step * len(order))))
        steps = steps_by_pace(max_steps, paces) if paces else dict.fromkeys(order, max_steps)
        ends = [
            min(self.microbatches_per_step * end, left) for end in itertools.accumulate(steps[name] for name in order)
        ]
        return {name: frozenset(range(*part)) for name, part in zip(order, itertools.pairwise([0, *ends]), strict=True)}

    def commit(self, positions: Set[int]) -> "LeaseTable":
        """Return the table after a round, with the microbatches at the given queue positions marked as trained."""
        if not positions:
            return replace(self, closed=self.closed + (not self.left))
        done = set(self.microbatches_at(positions))
        fresh = max(self.fresh, max(done) + 1)
        before = itertools.chain(*(range(*part) for part in self.returned), range(self.fresh, fresh))
        returned = to_spans(microbatch for microbatch in before if microbatch not in done)
        return replace(self, fresh=fresh, returned=tuple(returned), closed=0)

    def ended(self, after_step: int) -> "LeaseTable":
        """Return the table of a run that ends with the microbatches committed so far, at a step above `after_step`."""
        if self.last_step or self.committed >= self.total:
            return self
        per_step = self.microbatches_per_step * self.groups
        return replace(self, last_step=max(-(-self.committed // per_step), after_step + 1))

    def state_dict(self) -> dict[str, Any]:
        """Return the run's progress through the data as a JSON-compatible dict, for checkpoints and peers."""
        returned = [list(part) for part in self.returned]
        state = {"fresh": self.fresh, "returned": returned, "closed": self.closed, "parting": self.stopping}
        return state | ({"last_step": self.last_step} if self.last_step else {})

    def with_state(self, state: Mapping[str, Any], scale: int = 1) -> "LeaseTable":
        """Return a copy with the progress from a `state_dict()`.

        Each saved microbatch counts as `scale` current ones.
        """
        returned = tuple((int(first) * scale, int(end) * scale) for first, end in state["returned"])
        stopping, last_step = bool(state.get("parting", False)), int(state.get("last_step", 0))  # both are optional
        fresh = int(state["fresh"]) * scale
        closed = int(state["closed"])
        return replace(self, fresh=fresh, returned=returned, closed=closed, stopping=stopping, last_step=last_step)


def steps_by_pace(max_steps: int, paces: Mapping[str, int]) -> dict[str, int]:
    """Return how many local steps each group takes before the next synchronization, so that slow groups take fewer.

    A group with an unknown pace gets one step, which measures it. A group gets none if its first step would keep the
    others waiting for more than half a round; it still follows the outer updates, and trains if the others leave.

    Args:
        max_steps: The number of steps of the fastest group.
        paces: Group -> time per microbatch, or 0 if unknown.
    """
    fastest = min((pace for pace in paces.values() if pace), default=0)
    return {
        name: max(max_steps * fastest // pace, int(2 * pace <= 3 * max_steps * fastest)) if pace else 1
        for name, pace in paces.items()
    }
