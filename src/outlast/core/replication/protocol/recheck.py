"""Detection of silent data corruption (SDC) by recomputing some microbatches on a second group.

All groups compute bitwise identical gradients for a microbatch. A mismatch between two groups shows that one is faulty,
and recomputing the microbatch on all groups shows which, unless it shows that their kernels round differently.
"""

import heapq
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, cycle, islice, zip_longest
from statistics import median_high

from outlast.core.gradients.numerics.rounding import Summary, is_rounding

MAX_RECOMPUTATIONS = 5
"""How often all groups recompute a microbatch with conflicting gradients before giving up on a majority."""


@dataclass(frozen=True)
class Recheck:
    """A microbatch that the group `owner` computes and the group `checker` recomputes to detect corruption."""

    microbatch: int
    owner: str
    checker: str


@dataclass(frozen=True)
class GroupLoad:
    """What the planning of rechecks needs to know about a group.

    Attributes:
        num_microbatches: The number of its own microbatches in the step.
        pace: Its time per microbatch, or 0 if unknown.
        unverified_steps: The number of committed steps since its host was last verified.
    """

    num_microbatches: int
    pace: float = 0.0
    unverified_steps: int = 0


def plan_rechecks(
    step: int,
    fraction: float,
    num_microbatches: int,
    candidates: Mapping[str, Collection[int]],
    loads: Mapping[str, GroupLoad],
) -> tuple[Recheck, ...]:
    """Choose the microbatches of the next step that a second group recomputes to detect corruption.

    All groups wait for a single recheck, so rechecks are saved up until there is one for each group, and then run in
    parallel. That verifies every host, and takes about `fraction` of the time for any number of groups.

    Args:
        step: The number of committed steps.
        fraction: The fraction of microbatches to recheck.
        num_microbatches: The number of training microbatches per step.
        candidates: Member -> its microbatches, excluding those that were already accumulated without being hashed.
        loads: Member -> its load.
    """
    if len(candidates) < 2 or not fraction:
        return ()
    batch = min(len(candidates), num_microbatches)
    before = int(step * num_microbatches * fraction)
    after = int((step + 1) * num_microbatches * fraction)
    # The schedule shifts with the number of groups, and a host may be absent when its turn comes.
    is_overdue = max(load.unverified_steps for load in loads.values()) * num_microbatches * fraction >= batch
    if after // batch == before // batch and not is_overdue:
        return ()
    turn = before // batch
    chosen = _interleave(candidates, num_microbatches, turn)[: max(batch, after - before)]
    return _pair(chosen, _choose_checkers([owner for _, owner in chosen], loads), turn) if chosen else ()


def _interleave(candidates: Mapping[str, Collection[int]], num_microbatches: int, turn: int) -> list[tuple[int, str]]:
    """Return the training microbatches with their owners: one of each group, then another of each, and so on."""
    columns = [
        [(microbatch, name) for microbatch in sorted(candidates[name]) if microbatch < num_microbatches]
        for name in sorted(candidates)
    ]
    return [pair for row in zip_longest(*(_rotate(column, turn) for column in columns)) for pair in row if pair]


def _choose_checkers(owners: Sequence[str], loads: Mapping[str, GroupLoad]) -> list[str]:
    """Return a checker for each microbatch, given the microbatches' owners, so that the step ends as early as possible.

    An unverified group that owns none of the microbatches is always included, even if that makes extra checkers.
    """
    owned = Counter(owners)
    median = median_high([load.pace for load in loads.values() if load.pace] or [1.0])
    checkers = [name for name, load in loads.items() if load.unverified_steps > 0 and not owned[name]]
    counts = Counter(checkers)

    def next_done(name: str) -> tuple[float, str]:
        return (loads[name].num_microbatches + counts[name] + 1) * (loads[name].pace or median), name

    queue = sorted(map(next_done, loads))
    while len(checkers) < len(owners):
        _, name = heapq.heappop(queue)
        if counts[name] + owned[name] < len(owners):  # otherwise only its own microbatches are left
            checkers.append(name)
            counts[name] += 1
            heapq.heappush(queue, next_done(name))
    return sorted(checkers)


def _pair(chosen: Sequence[tuple[int, str]], checkers: Sequence[str], turn: int) -> tuple[Recheck, ...]:
    """Give each checker one of the chosen microbatches that it doesn't own. The pairs change from turn to turn."""
    targets, checkers = list(islice(cycle(chosen), len(checkers))), _rotate(checkers, turn + 1)
    for i, (_, owner) in enumerate(targets):
        if checkers[i] == owner:  # `_choose_checkers` leaves a pair in which this group has neither role
            others = chain(range(i + 1, len(targets)), range(i))
            j = next(j for j in others if owner not in (targets[j][1], checkers[j]))
            checkers[i], checkers[j] = checkers[j], checkers[i]
    return tuple(Recheck(index, owner, checker) for (index, owner), checker in zip(targets, checkers, strict=True))


def _rotate[T](items: Sequence[T], count: int) -> list[T]:
    first = count % max(1, len(items))
    return [*items[first:], *items[:first]]


GradientHashes = Mapping[int, Sequence[int]]
"""Microbatch index -> hashes of its gradient, one per computation."""


def heal_checks(
    num_microbatches: int, healed: Collection[str], established: Mapping[str, tuple[GradientHashes, Collection[int]]]
) -> tuple[Recheck, ...]:
    """Choose a microbatch that each just-recovered group recomputes, to compare with a running peer.

    A user program may depend on state that it didn't register, which a heal doesn't restore.

    Args:
        num_microbatches: The number of training microbatches per step.
        healed: The members that haven't made an update since they started or healed.
        established: Each other member -> its gradient hashes, and the microbatches that it has yet to compute.
    """
    if not established:
        return ()
    options = [
        (cost, name, microbatch)
        for name, (hashes, pending) in established.items()
        for cost, candidates in enumerate((hashes, pending, [0]))  # only the last costs the peer a computation
        for microbatch in candidates
        if microbatch < num_microbatches
    ]
    _, owner, microbatch = min(options)
    return tuple(Recheck(microbatch, owner, name) for name in sorted(healed))


def failed_heal_checks(healed: Mapping[str, GradientHashes], established: Collection[GradientHashes]) -> dict[str, int]:
    """Return group -> microbatch for each just-recovered group whose gradient matches no running peer's."""
    failed: dict[str, int] = {}
    for name, hashes in healed.items():
        for microbatch, values in hashes.items():
            expected = {value for peer in established for value in peer.get(microbatch, ())}
            if expected and not expected.issuperset(values):
                failed[name] = microbatch
    return failed


@dataclass(frozen=True)
class RecheckVerdict:
    """The outcome of comparing the gradient hashes that different groups computed for the same microbatches.

    Attributes:
        disputed: Microbatches that all members must compute again.
        faulty: Members that produced corrupt results.
        undecidable: A microbatch for which no majority can be found.
        is_rounding: The groups differ only in how their kernels round.
    """

    disputed: frozenset[int] = frozenset()
    faulty: frozenset[str] = frozenset()
    undecidable: int | None = None
    is_rounding: bool = False


def compare_summaries(
    reports: Sequence[tuple[GradientHashes, Mapping[int, Sequence[Summary]]]],
) -> RecheckVerdict | None:
    """Return the verdict on differing hashes as long as rounding may explain them, or else None.

    A fault can be as small as rounding. But it comes and goes on one host, whereas a kernel repeats its result in each
    process or in none. So all groups first compute the microbatch twice.

    Args:
        reports: Each group's hashes, and a summary for each of them. A group sends none for a microbatch that it has
            computed only once, and omits all microbatches if it requires determinism.
    """
    disputed = set[int]()
    has_differences = False
    for microbatch in {microbatch for hashes, _ in reports for microbatch in hashes}:
        found = [
            (hashes[microbatch], summaries.get(microbatch)) for hashes, summaries in reports if microbatch in hashes
        ]
        if len({value for values, _ in found for value in values}) < 2:
            continue
        repeated = [(values, [*(summaries or ())]) for values, summaries in found if len(values) > 1]
        if any(each is None for _, each in found) or any(len(values) != len(each) for values, each in repeated):
            return None
        if not all(is_rounding(repeated[0][1][0], summary) for _, each in repeated for summary in each):
            return None
        if len(repeated) < len(found):
            disputed.add(microbatch)
        elif 0 < sum(_varies(*pair) for pair in repeated) < max(2, len(found)):
            return None
        has_differences = True
    return RecheckVerdict(frozenset(disputed), is_rounding=not disputed) if has_differences else None


def _varies(hashes: Sequence[int], summaries: Sequence[Summary]) -> bool:
    """Return whether a group had two results without a compilation between them."""
    counts = [summary.compilations for summary in summaries]
    return len({*zip(counts, hashes, strict=True)}) > len({*counts})


def compare_hashes(reports: Mapping[str, GradientHashes]) -> RecheckVerdict:
    """Compare the groups' gradient hashes for each microbatch, to find groups with silent data corruption.

    A group that ever disagreed with the majority is faulty. After a tie, all groups recompute the microbatch.
    """
    disputed = set[int]()
    faulty = set[str]()
    for microbatch in sorted({microbatch for report in reports.values() for microbatch in report}):
        hashes = {name: set(report.get(microbatch, ())) for name, report in reports.items()}
        support = Counter(value for values in hashes.values() for value in values).most_common(2)
        if len(support) < 2:
            continue
        if support[0][1] == support[1][1]:
            if min(len(report.get(microbatch, ())) for report in reports.values()) >= MAX_RECOMPUTATIONS:
                return RecheckVerdict(undecidable=microbatch)
            disputed.add(microbatch)
            continue
        faulty |= {name for name, values in hashes.items() if values - {support[0][0]}}
    return RecheckVerdict(disputed=frozenset(disputed) if not faulty else frozenset(), faulty=frozenset(faulty))
