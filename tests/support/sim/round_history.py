"""What a simulated semi-synchronous run has learned, and the invariants that each of its rounds must keep.

The simulator has no weights. In their place, it records the microbatches from which they were learned. So it can check
exactly that each microbatch is committed once, and enters each fragment of the model at most once, with its weight.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass

from sim.world import Violation


@dataclass(frozen=True)
class Delta:
    """A group's weight change for one fragment of the model, which is also called its pseudo-gradient.

    Attributes:
        fragment: The fragment.
        microbatches: The microbatches that have produced the change.
        tokens: Its weight in the average over the groups. A simulated microbatch has one token.
    """

    fragment: int
    microbatches: frozenset[int]
    tokens: int


@dataclass(frozen=True)
class TrainingHistory:
    """What a run has trained on. The methods raise a `Violation` whose message begins with their argument `where`.

    Attributes:
        committed: The microbatches of all committed rounds.
        learned: For each fragment, those of them that have entered its shared weights. A round synchronizes only one
            fragment, so the others lag behind.
    """

    committed: frozenset[int]
    learned: tuple[frozenset[int], ...]

    @classmethod
    def empty(cls, num_fragments: int) -> "TrainingHistory":
        """Return the history of a new run."""
        return cls(frozenset(), (frozenset(),) * num_fragments)

    def after_round(
        self, microbatches: Set[int], fragment: int, deltas: Sequence[Delta], where: str
    ) -> "TrainingHistory":
        """Check a round that commits some microbatches and averages one fragment's deltas. Return the new history."""
        if repeated := microbatches & self.committed:
            raise Violation("unit", f"{where} with units {sorted(repeated)}, which were committed before")
        committed = self.committed | microbatches

        learned = self.learned[fragment]
        for delta in deltas:
            _check_delta(delta, fragment, learned, where)
            learned |= delta.microbatches
        if early := learned - committed:
            raise Violation(
                "mean", f"{where}: fragment {fragment} learns from units {sorted(early)}, which aren't committed"
            )

        learned_by_fragment = list(self.learned)
        learned_by_fragment[fragment] = learned
        return TrainingHistory(committed, tuple(learned_by_fragment))

    def check_complete(self, num_microbatches: int, where: str) -> None:
        """Check that a run that has ended has committed all of its microbatches."""
        if lost := set(range(num_microbatches)) - self.committed:
            raise Violation("lost", f"{where}, the last, and units {sorted(lost)} were never committed")


def _check_delta(delta: Delta, fragment: int, learned: frozenset[int], where: str) -> None:
    """Check that a delta may be applied to a fragment that has already `learned` from some microbatches."""
    if delta.fragment != fragment:
        raise Violation("mean", f"{where}: fragment {fragment} is updated with a delta of fragment {delta.fragment}")
    if repeated := learned & delta.microbatches:
        raise Violation("mean", f"{where}: fragment {fragment} learns twice from units {sorted(repeated)}")
    if delta.tokens != len(delta.microbatches):
        raise Violation("weight", f"{where}: {len(delta.microbatches)} units are weighted as {delta.tokens}")
