"""The decision whether several groups compute one share of a step, and how they divide it.

With float accumulation, a step consists of *shares*: the consecutive microbatches that one DDP rank would compute.
Usually a group gets whole shares. That leaves groups idle if the shares don't divide evenly among them. For example,
with two shares of six microbatches, and three equally fast groups:

               whole shares         split shares
    group a    0 1 2 3 4 5          0 1 2 3
    group b    6 7 8 9 10 11        6 7 8 9
    group c    (idle)               4 5 10 11

The split step takes the time of four microbatches instead of six. But to keep the order of the additions, group c has
to send each of its gradients separately, as a *piece* (`piece_ranges.py`), which costs time and memory
(`piece_costs.py`).

Both divisions give bitwise the same gradient; see `outlast.core.gradients.float.pieces`. So each attempt at a step
decides anew, and `divide_step` splits only if that makes the step clearly shorter.

A *term* is the sum of one share from each rank of a group. Only groups with one rank split, so there it is one share.
"""

import heapq
import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from enum import Enum
from itertools import islice
from statistics import median_high

from outlast.core.replication.protocol.division.assignment import accept_held, assign_microbatches
from outlast.core.replication.protocol.division.piece_costs import SplitInfo, transfer_us
from outlast.core.replication.protocol.division.piece_ranges import has_whole_terms

MIN_GAIN = 0.05
"""The fraction of a step's time that splitting must save. A smaller gain may be only timing noise."""


class SplitLimit(Enum):
    """The resource that keeps shares whole, although pieces without a cost would make the step shorter."""

    LINK = "link"
    MEMORY = "memory"


@dataclass(frozen=True)
class Division:
    """Which group computes which microbatches in an attempt.

    Attributes:
        accepted: Member -> the microbatches that it keeps from an earlier attempt.
        assignment: Member -> all its microbatches.
        is_split: Whether any share consists of pieces.
        checks_order: Whether splitting would be faster, but a member must first check that the program gives a
            microbatch the same loss without those before it.
        obstacle: If splitting would be faster but is impossible, the reason.
        split_limit: If splitting would be faster but for the cost of its pieces, the resource that they lack.
    """

    accepted: Mapping[str, frozenset[int]]
    assignment: Mapping[str, frozenset[int]]
    is_split: bool = False
    checks_order: bool = False
    obstacle: str = ""
    split_limit: SplitLimit | None = None


def divide_step(
    num_microbatches: int,
    claims: Mapping[str, frozenset[int]],
    paces: Mapping[str, float],
    num_validation: int,
    term_size: int,
    reports: Sequence[SplitInfo | None],
) -> Division:
    """Divide a step's microbatches among the groups, in whole terms unless pieces make it shorter.

    Args:
        num_microbatches: The number of training microbatches.
        claims: Member -> the microbatches that it has accumulated in an earlier attempt.
        paces: Member -> microseconds per microbatch, or 0 if unknown.
        num_validation: The number of validation microbatches, which are numbered from `num_microbatches`.
        term_size: The number of microbatches in a term.
        reports: What each up-to-date member has reported, or None for one that can't compute pieces.
    """
    whole = _divide_whole(num_microbatches, claims, paces, num_validation, term_size)
    infos = [info for info in reports if info]
    if term_size == 1 or len(infos) < len(reports):
        return whole

    # Would splitting be faster if pieces cost nothing? The lower bound usually says no, and saves planning a split.
    # This limit favors whole terms: it omits their all-reduce, which may overlap with a backward pass.
    limit_us = (1 - MIN_GAIN) * _compute_us(whole, paces)
    if _least_compute_us(num_microbatches + num_validation, claims, paces) >= limit_us:
        return whole
    split = _divide_in_pieces(num_microbatches, claims, paces, num_validation, term_size)
    compute_us = _compute_us(split, paces)
    if not split.is_split or compute_us >= limit_us:
        return whole

    # Is it still faster if the pieces have to be sent?
    pieces_us = transfer_us(split.assignment, split.accepted, num_microbatches, term_size, infos, compute_us)
    if math.isinf(pieces_us):
        return replace(whole, split_limit=SplitLimit.MEMORY)
    if compute_us + pieces_us >= limit_us:
        return replace(whole, split_limit=SplitLimit.LINK)

    # Does the program allow it?
    obstacle = max(info.obstacle for info in infos)
    if obstacle:
        return replace(whole, obstacle=obstacle)
    if not any(info.is_checked for info in infos):
        # Only a member that has computed a share before can make the check, and such a member has a pace.
        checking = _divide_whole(num_microbatches, claims, _unknown_paces_last(paces), num_validation, term_size)
        return replace(checking, checks_order=True)
    return split


# The two divisions ---------------------------------------------------------------------------------


def _divide_whole(
    num_microbatches: int,
    claims: Mapping[str, frozenset[int]],
    paces: Mapping[str, float],
    num_validation: int,
    term_size: int,
) -> Division:
    """Give each member whole terms. One that holds a piece from an earlier attempt has to drop all that it holds."""
    whole_claims = {name: held for name, held in claims.items() if has_whole_terms(held, num_microbatches, term_size)}
    accepted = accept_held(whole_claims)
    return Division(accepted, assign_microbatches(num_microbatches, accepted, paces, num_validation, term_size))


def _divide_in_pieces(
    num_microbatches: int,
    claims: Mapping[str, frozenset[int]],
    paces: Mapping[str, float],
    num_validation: int,
    term_size: int,
) -> Division:
    """Give each member as many microbatches as suit its pace, regardless of terms, but in few pieces."""
    accepted = accept_held(claims)
    free = set(range(num_microbatches)).difference(*accepted.values())
    # This decides how many of the free microbatches each member gets, but not which.
    balanced = assign_microbatches(num_microbatches, accepted, paces, num_validation)
    quotas = {name: len(own & free) for name, own in balanced.items()}
    chosen = _choose_microbatches(free, quotas, term_size)
    assignment = {name: (own - free) | chosen[name] for name, own in balanced.items()}
    is_whole = all(
        has_whole_terms(microbatches, num_microbatches, term_size)
        for microbatches in (*accepted.values(), *assignment.values())
    )
    return Division(accepted, assignment, is_split=not is_whole)


def _choose_microbatches(free: Set[int], quotas: Mapping[str, int], term_size: int) -> dict[str, set[int]]:
    """Give each member its quota of the free microbatches.

    A share's first microbatches travel as one piece, however many they are. So the beginning of each share goes to the
    member that can take the most of it. The remaining microbatches are later pieces, whoever computes them.
    """
    chosen = {name: set[int]() for name in quotas}
    left = set(free)
    by_most_missing = sorted((-quota, name) for name, quota in quotas.items())  # a sorted list is a heap
    share_starts = sorted(microbatch for microbatch in free if microbatch % term_size == 0)
    for start in share_starts:
        _, name = by_most_missing[0]
        missing = quotas[name] - len(chosen[name])
        piece = _first_piece(start, min(term_size, missing), left)
        chosen[name].update(piece)
        left.difference_update(piece)
        heapq.heapreplace(by_most_missing, (-(missing - len(piece)), name))

    later = iter(sorted(left))
    for name, quota in quotas.items():
        chosen[name].update(islice(later, quota - len(chosen[name])))
    return chosen


def _first_piece(start: int, max_length: int, free: Set[int]) -> range:
    """Return the longest run of free microbatches that begins at `start`, up to `max_length`."""
    for microbatch in range(start, start + max_length):
        if microbatch not in free:
            return range(start, microbatch)
    return range(start, start + max_length)


# Time ----------------------------------------------------------------------------------------------


def _compute_us(division: Division, paces: Mapping[str, float]) -> float:
    """Return the time until the last member has computed its microbatches. It is 0 if no pace is known."""
    expected = expected_paces(paces)
    times_us = list[float]()
    for name, microbatches in division.assignment.items():
        to_compute = microbatches - division.accepted.get(name, frozenset())
        times_us.append(len(to_compute) * expected[name])
    return max(times_us)


def _least_compute_us(num_microbatches: int, claims: Mapping[str, frozenset[int]], paces: Mapping[str, float]) -> float:
    """Return a lower bound for `_compute_us` of any division: the time if no member ever waited."""
    microbatches_per_us = sum(1 / pace for pace in expected_paces(paces).values() if pace)
    if not microbatches_per_us:
        return 0.0
    claimed = frozenset().union(*claims.values())
    return (num_microbatches - len(claimed)) / microbatches_per_us


def expected_paces(paces: Mapping[str, float]) -> dict[str, float]:
    """Return the paces, with the median in place of unknown ones."""
    known = [pace for pace in paces.values() if pace]
    median = median_high(known) if known else 0
    return {name: pace or median for name, pace in paces.items()}


def _unknown_paces_last(paces: Mapping[str, float]) -> dict[str, float]:
    """Return the paces, with unknown ones slightly slower than all others, so that those members get work last."""
    slower_than_all = 1.01 * max(paces.values())
    return {name: pace or slower_than_all for name, pace in paces.items()}
