"""The decision whether to split a step's shares between groups, and how; see `outlast.gradients.pieces`.

Splitting changes no bit, so each attempt decides anew, and splits only if that makes the step shorter.
"""

import heapq
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from itertools import count, islice, takewhile
from statistics import median_high

from outlast.replication.protocol.assignment import accept_held, assign_units

MIN_GAIN = 0.05
"""The fraction of a step's time that splitting must save. A smaller gain may be only timing noise."""


class SplitLimit(Enum):
    """The resource that keeps shares whole, although pieces without a cost would make the step shorter."""

    LINK = "link"
    MEMORY = "memory"


@dataclass(frozen=True)
class SplitInfo:
    """What a group that can compute pieces of shares reports about that.

    Attributes:
        piece_us: The microseconds that it takes to copy one piece to host memory and to send it.
        max_pieces: How many later pieces fit into its host memory.
        is_checked: Whether the program is known to give a microbatch the same loss without those before it.
        obstacle: Why the program's shares must stay whole, or "".
        overlap_us: The part of `piece_us` that can pass while the group computes. 0 if it can't send pieces early.
        term_saving_us: How much sooner a complete term or the mean is sent, because a codec rounds those. It is
            negative if they take longer, because packing shrinks them less.
    """

    piece_us: int
    max_pieces: int
    is_checked: bool = True
    obstacle: str = ""
    overlap_us: int = 0
    term_saving_us: int = 0

    def pays_at(self, pace: float) -> bool:
        """Return whether a piece is possible, and takes less time to send than `pace`, the time to compute it."""
        return not self.obstacle and self.piece_us < pace


@dataclass(frozen=True)
class Division:
    """Which group computes which microbatches in an attempt.

    Attributes:
        accepted: Member -> the microbatches that it keeps from an earlier attempt.
        assignment: Member -> all its microbatches.
        is_split: Whether any share consists of pieces.
        checks_order: Whether splitting would be faster, but the program has yet to be checked for it.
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
    units: int,
    claims: Mapping[str, frozenset[int]],
    paces: Mapping[str, float],
    validation_units: int,
    term_size: int,
    reports: Sequence[SplitInfo | None],
) -> Division:
    """Divide a step's microbatches among the groups, in whole terms unless pieces make it shorter.

    Args:
        units: The number of training microbatches.
        claims: Member -> the microbatches that it has accumulated in an earlier attempt.
        paces: Member -> microseconds per microbatch, or 0 if unknown.
        validation_units: The number of validation microbatches, which are numbered from `units`.
        term_size: The number of microbatches in a term. For groups that can compute pieces, that is one share.
        reports: What each up-to-date member has reported.
    """
    accepted = accept_held({name: held for name, held in claims.items() if has_whole_terms(held, units, term_size)})
    whole = Division(accepted, assign_units(units, accepted, paces, validation_units, term_size))
    infos = [info for info in reports if info]
    if term_size == 1 or len(infos) < len(reports):
        return whole
    limit_us = (1 - MIN_GAIN) * _compute_us(whole, paces)
    if _least_us(units + validation_units, claims, paces) >= limit_us:
        return whole
    split = _split(units, accept_held(claims), paces, validation_units, term_size)
    if not split.is_split or _compute_us(split, paces) >= limit_us:
        return whole
    pieces_us = transfer_us(split, units, term_size, infos, _compute_us(split, paces))
    if _compute_us(split, paces) + pieces_us >= limit_us:
        return replace(whole, split_limit=SplitLimit.MEMORY if math.isinf(pieces_us) else SplitLimit.LINK)
    if obstacle := max(info.obstacle for info in infos):
        return replace(whole, obstacle=obstacle)
    if any(info.is_checked for info in infos):
        return split
    # Only a member that has computed a share can check the order, so those without a pace come last.
    last = 1.01 * max(paces.values())
    checking_paces = {name: pace or last for name, pace in paces.items()}
    assignment = assign_units(units, accepted, checking_paces, validation_units, term_size)
    return Division(accepted, assignment, checks_order=True)


def _split(
    units: int, accepted: Mapping[str, frozenset[int]], paces: Mapping[str, float], validation_units: int, size: int
) -> Division:
    """Give each member as many microbatches as suit its pace, in few pieces: a share's first ones count as one."""
    balanced = assign_units(units, accepted, paces, validation_units)
    free = set(range(units)).difference(*accepted.values())
    wanted = {name: len(own & free) for name, own in balanced.items()}
    assignment = {name: own - free for name, own in balanced.items()}
    most_wanted = sorted((-number, name) for name, number in wanted.items())  # a heap
    for first in sorted(free.intersection(range(0, units, size))):
        _, name = most_wanted[0]
        piece = frozenset(takewhile(free.__contains__, range(first, first + min(size, wanted[name]))))
        assignment[name] |= piece
        wanted[name] -= len(piece)
        free -= piece
        heapq.heapreplace(most_wanted, (-wanted[name], name))
    later = iter(sorted(free))
    assignment = {name: own.union(islice(later, wanted[name])) for name, own in assignment.items()}
    is_whole = all(has_whole_terms(own, units, size) for own in (*accepted.values(), *assignment.values()))
    return Division(accepted, assignment, is_split=not is_whole)


def transfer_us(split: Division, units: int, size: int, infos: Sequence[SplitInfo], compute_us: float) -> float:
    """Return the time that copying and sending the pieces and the mean adds to `compute_us`, that of the microbatches.

    It is infinite if the pieces exceed the host memory. Comparisons favor whole shares: they ignore their all-reduce,
    which may overlap with a backward pass.
    """
    max_pieces = min(info.max_pieces for info in infos)
    slowest = max(infos, key=lambda info: info.piece_us)
    max_early = 0 if any(split.accepted.values()) else max_early_pieces(split.assignment, units, size, infos)
    longest_us = 0.0
    for name, own in split.assignment.items():
        held = split.accepted.get(name, frozenset())
        later = later_pieces(held, units, size) | later_pieces(own - held, units, size)
        if len(later) > max_pieces and not later <= held:
            return math.inf
        pieces = pieces_in_order(sorted(held), units, size) + pieces_in_order(sorted(own - held), units, size)
        early = set(early_pieces(pieces, size)[:max_early])
        longest_us = max(longest_us, _sending_us(pieces, early, size, slowest, compute_us / max(len(own), 1)))
    return longest_us + slowest.piece_us - slowest.term_saving_us


def _sending_us(pieces: Sequence[range], early: Collection[range], size: int, info: SplitInfo, pace: float) -> float:
    """Return the time of one group's pieces, without the part that its later microbatches hide."""
    total_us = backlog_us = 0.0
    for piece in pieces:
        hidden_us = min(backlog_us, len(piece) * pace)
        saving_us = info.term_saving_us if len(piece) == size else 0
        total_us += info.piece_us - saving_us - hidden_us
        backlog_us -= hidden_us
        if piece in early:
            backlog_us += info.overlap_us - saving_us
    return total_us


def max_early_pieces(
    assignment: Mapping[str, frozenset[int]], units: int, size: int, infos: Sequence[SplitInfo]
) -> int:
    """Return how many pieces each group may send early. A receiver's parts of them take no more memory than as many."""
    if not all(info.overlap_us for info in infos):
        return 0
    most_kept = max(len(later_pieces(own, units, size)) for own in assignment.values())
    return max(0, min(info.max_pieces for info in infos) - most_kept)


def early_pieces(pieces: Sequence[range], size: int) -> list[range]:
    """Return those of a group's pieces and terms that can leave before it has computed the last.

    If it has several of the step's first terms, it adds those up instead, and sends their sum at the end.
    """
    terms = (range(first, first + size) for first in count(0, size))
    first_terms = list(takewhile(pieces.__contains__, terms))
    return [piece for piece in pieces[:-1] if len(first_terms) < 2 or piece not in first_terms]


def _compute_us(division: Division, paces: Mapping[str, float]) -> float:
    """Return the time until the last member has computed its microbatches. It is 0 if no pace is known."""
    expected = expected_paces(paces)
    return max(
        len(own - division.accepted.get(name, frozenset())) * expected[name]
        for name, own in division.assignment.items()
    )


def _least_us(num_units: int, claims: Mapping[str, frozenset[int]], paces: Mapping[str, float]) -> float:
    """Return a lower bound for `_compute_us` of any division: the time if no member ever waited."""
    units_per_us = sum(1 / pace for pace in expected_paces(paces).values() if pace)
    return (num_units - len(frozenset().union(*claims.values()))) / units_per_us if units_per_us else 0.0


def expected_paces(paces: Mapping[str, float]) -> dict[str, float]:
    """Return the paces, with the median in place of unknown ones."""
    median = median_high([pace for pace in paces.values() if pace] or [0])
    return {name: pace or median for name, pace in paces.items()}


def pieces_in_order(order: Iterable[int], units: int, size: int) -> list[range]:
    """Return the pieces and complete terms of a group that computes these microbatches one after another."""
    pieces = list[range]()
    for unit in (unit for unit in order if unit < units):
        first_of_share = unit - unit % size
        if pieces and pieces[-1] == range(first_of_share, unit):
            pieces[-1] = range(first_of_share, unit + 1)
        else:
            pieces.append(range(unit, unit + 1))
    return pieces


def later_pieces(own: frozenset[int], units: int, size: int) -> set[int]:
    """Return the microbatches that are pieces of their own, if a group computes those in `own` one after another."""
    return {piece.start for piece in pieces_in_order(sorted(own), units, size) if piece.start % size}


def has_whole_terms(own: frozenset[int], units: int, size: int) -> bool:
    """Return whether the training microbatches in `own` consist of whole terms."""
    training = [unit for unit in own if unit < units]
    return len(training) == size * len({unit // size for unit in training})
