"""Assignment of microbatches to replica groups, as a pure function of each group's speed and finished work."""

import heapq
from collections.abc import Collection, Mapping
from statistics import fmean, median_high


def accept_held(claims: Mapping[str, frozenset[int]]) -> dict[str, frozenset[int]]:
    """Choose which groups keep the gradients that they computed in an earlier attempt at this step.

    `claims` maps each group to the microbatches that it has accumulated, and the accepted entries are returned. The
    other groups must drop their gradients. An accumulated gradient can't be split, so a claim is accepted completely or
    not at all. Claims can overlap if a group was paused and its peers recomputed its work. The larger claim then wins,
    with ties broken by name.
    """
    accepted: dict[str, frozenset[int]] = {}
    taken: set[int] = set()
    for name, held in sorted(claims.items(), key=lambda c: (-len(c[1]), c[0])):
        if held and taken.isdisjoint(held):
            accepted[name] = held
            taken |= held
    return accepted


def assign_microbatches(
    num_microbatches: int,
    held: Mapping[str, frozenset[int]],
    paces: Mapping[str, float],
    num_validation_microbatches: int = 0,
    term_size: int = 1,
) -> dict[str, frozenset[int]]:
    """Assign each microbatch of a step to one replica group, so that all finish at about the same time.

    Each unassigned microbatch is counted toward the member that would finish it first. They are then distributed as
    consecutive numbers, which keeps the encoded ranges short. A member may get none (a spare). Validation microbatches
    are faster than training ones and are distributed separately, so that no member gets all the slow ones.

    Args:
        num_microbatches: The number of training microbatches.
        held: Member -> microbatches that it has already accumulated, which cost no time.
        paces: Member -> time per microbatch. A member with 0 (unknown) gets one first and then counts as the median.
        num_validation_microbatches: The number of validation microbatches, which are numbered from `num_microbatches`.
        term_size: The number of consecutive training microbatches that must go to one member.
    """
    known = sorted(pace for pace in paces.values() if pace > 0) or [1.0]
    median = median_high(known)
    taken = set().union(*held.values())
    assignment = {name: held.get(name, frozenset()) for name in sorted(paces)}
    validation = range(num_microbatches, num_microbatches + num_validation_microbatches)
    for kind, size in ((range(num_microbatches), term_size), (validation, 1)):
        free = sorted(set(kind) - taken)
        counts = dict.fromkeys(assignment, 0)
        # After a failure, a spare of about equal speed goes first: a peer's second term needs memory and traffic.
        spares = {name for name, own in assignment.items() if len(free) < len(kind) and own.isdisjoint(kind)}
        first_done = {name: min(paces[name], 0.995 * known[0]) for name in spares if paces[name] < 1.25 * known[0]}
        next_done = [(first_done.get(name, paces[name]) or 0.99 * known[0], name) for name in assignment]
        heapq.heapify(next_done)
        for _ in free[::size]:
            _, name = next_done[0]
            counts[name] += size
            heapq.heapreplace(next_done, ((counts[name] // size + 1) * (paces[name] or median), name))
        first = 0
        for name in assignment:
            assignment[name] |= frozenset(free[first : first + counts[name]])
            first += counts[name]
    return assignment


def smoothed_pace(reported: int, durations: Collection[float]) -> int:
    """Return the time per microbatch that a group reports: the mean of recent durations without the slowest 10%.

    The previous value, `reported`, is kept while the mean stays within 5% of it, so that timing noise doesn't move
    microbatches between groups. A wider tolerance would give equally fast groups unequal shares.
    """
    pace = fmean(sorted(durations)[: max(1, len(durations) * 9 // 10)])
    return reported if abs(pace - reported) <= reported / 20 else round(pace)


def pace_after_idle_step(reported: int, step_duration: float, term_size: int = 1, fastest: int = 0) -> int:
    """Lower the reported time per microbatch of a group that got no work in a step, so that it gets some again.

    It stays a tenth above the `fastest` group's, or else equally fast groups would take turns as the spare.

    An idle straggler can't report that it has become faster. The rate at which its time falls is chosen so that trying
    it again costs the other groups about 5% of their time.
    """
    return min(reported, max(1, round(reported - step_duration / 20 / term_size), round(1.1 * fastest)))


def pace_after_idle_round(reported: int) -> int:
    """Lower the reported time per microbatch of a group that got no work in a round, so that it gets some again."""
    return reported - reported // 50
