"""Detection of silent data corruption (SDC) by recomputing some microbatches on a second group.

All groups compute bitwise identical gradients for a microbatch. A mismatch between two groups shows that one is faulty,
and recomputing the microbatch on all groups shows which.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest

MAX_RECOMPUTATIONS = 5
"""How often all groups recompute a microbatch with conflicting gradients before giving up on a majority."""


@dataclass(frozen=True)
class Recheck:
    """A microbatch (`unit`) that the group `owner` computes and the group `checker` recomputes to detect corruption."""

    unit: int
    owner: str
    checker: str


def plan_rechecks(
    step: int, fraction: float, units: int, candidates: Mapping[str, Collection[int]]
) -> tuple[Recheck, ...]:
    """Choose the work units (microbatches) of the next step that a second group recomputes to detect corruption.

    Groups take turns at being checked and at checking.

    Args:
        step: The number of committed steps.
        fraction: The fraction of units to recheck.
        units: The number of training units per step.
        candidates: Member -> its units, excluding those that were already accumulated without being hashed.
    """
    names = sorted(candidates)
    turns = zip_longest(*([(unit, name) for unit in sorted(candidates[name]) if unit < units] for name in names))
    interleaved = [pair for turn in turns for pair in turn if pair]
    if len(names) < 2 or not interleaved:
        return ()
    rechecks: dict[int, Recheck] = {}
    for number in range(int(step * units * fraction), int((step + 1) * units * fraction)):
        unit, name = interleaved[number % len(interleaved)]
        others = [other for other in names if other != name]
        rechecks[unit] = Recheck(unit, name, others[number // len(names) % len(others)])
    return tuple(rechecks.values())


GradientHashes = Mapping[int, Sequence[int]]
"""Microbatch index -> hashes of its gradient, one per computation."""


def heal_checks(
    units: int, healed: Collection[str], established: Mapping[str, tuple[GradientHashes, Collection[int]]]
) -> tuple[Recheck, ...]:
    """Choose a work unit (microbatch) that each just-recovered group recomputes, to compare with a running peer.

    A user program may depend on state that it didn't register, which a heal doesn't restore.

    Args:
        units: The number of training units per step.
        healed: The members that haven't made an update since they started or healed.
        established: Each other member -> its gradient hashes, and the units that it has yet to compute.
    """
    if not established:
        return ()
    options = [
        (cost, name, unit)
        for name, (hashes, pending) in established.items()
        for cost, candidates in enumerate((hashes, pending, [0]))  # only the last costs the peer a computation
        for unit in candidates
        if unit < units
    ]
    _, owner, unit = min(options)
    return tuple(Recheck(unit, owner, name) for name in sorted(healed))


def failed_heal_checks(healed: Mapping[str, GradientHashes], established: Collection[GradientHashes]) -> dict[str, int]:
    """Return group -> microbatch for each just-recovered group whose gradient matches no running peer's."""
    failed: dict[str, int] = {}
    for name, hashes in healed.items():
        for unit, values in hashes.items():
            expected = {value for peer in established for value in peer.get(unit, ())}
            if expected and not expected.issuperset(values):
                failed[name] = unit
    return failed


@dataclass(frozen=True)
class RecheckVerdict:
    """The outcome of comparing the gradient hashes that different groups computed for the same microbatches.

    Attributes:
        disputed: Units that all members must compute again.
        faulty: Members that produced corrupt results.
        undecidable: A unit for which no majority can be found.
    """

    disputed: frozenset[int] = frozenset()
    faulty: frozenset[str] = frozenset()
    undecidable: int | None = None


def compare_hashes(reports: Mapping[str, GradientHashes]) -> RecheckVerdict:
    """Compare the groups' gradient hashes for each microbatch, to find groups with silent data corruption.

    A group that ever disagreed with the majority is faulty. After a tie, all groups recompute the microbatch.
    """
    disputed, faulty = set[int](), set[str]()
    for unit in sorted({unit for report in reports.values() for unit in report}):
        hashes = {name: set(report.get(unit, ())) for name, report in reports.items()}
        support = Counter(value for values in hashes.values() for value in values).most_common(2)
        if len(support) < 2:
            continue
        if support[0][1] == support[1][1]:
            if min(len(report.get(unit, ())) for report in reports.values()) >= MAX_RECOMPUTATIONS:
                return RecheckVerdict(undecidable=unit)
            disputed.add(unit)
            continue
        faulty |= {name for name, values in hashes.items() if values - {support[0][0]}}
    return RecheckVerdict(disputed=frozenset(disputed) if not faulty else frozenset(), faulty=frozenset(faulty))
