"""An estimate of the time that sending pieces of shares adds to a step; read `splitting.py` first.

Every piece is a gradient of the model's size. Its group copies it to host memory and sends it, and finally the mean
comes back, which takes as long as one more piece. A group can send an *early piece* while it computes its next
microbatches, and those hide some of that time.

For example, a group has four pieces that take 60 µs each, of which 50 can overlap, and a microbatch takes 100 µs. The
first three pieces are early, so they add 10 µs each. The last piece and the mean add 60 each, which makes 150 µs.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from outlast.core.replication.protocol.division.piece_ranges import early_pieces, later_pieces, pieces_in_order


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


def transfer_us(
    assignment: Mapping[str, frozenset[int]],
    accepted: Mapping[str, frozenset[int]],
    num_microbatches: int,
    term_size: int,
    infos: Sequence[SplitInfo],
    compute_us: float,
) -> float:
    """Return the time that sending the pieces and the mean adds to a step, or infinity if they exceed the host memory.

    Args:
        assignment: Member -> all its microbatches.
        accepted: Member -> those that it keeps from an earlier attempt.
        num_microbatches: The number of training microbatches.
        term_size: The number of microbatches in a term.
        infos: The members' reports. The least memory and the slowest link count for all of them.
        compute_us: The time that the members take to compute their microbatches.
    """
    max_pieces = min(info.max_pieces for info in infos)
    slowest = max(infos, key=lambda info: info.piece_us)
    is_retry = any(accepted.values())
    max_early = 0 if is_retry else max_early_pieces(assignment, num_microbatches, term_size, infos)
    longest_us = 0.0
    for name, microbatches in assignment.items():
        held = accepted.get(name, frozenset())
        # A new microbatch doesn't continue a piece of an earlier attempt.
        pieces = pieces_in_order(sorted(held), num_microbatches, term_size)
        pieces += pieces_in_order(sorted(microbatches - held), num_microbatches, term_size)
        later = {piece.start for piece in pieces if piece.start % term_size != 0}
        needs_more_memory = not later <= held
        if needs_more_memory and len(later) > max_pieces:
            return math.inf
        early = set(early_pieces(pieces, term_size)[:max_early])
        microbatch_us = compute_us / max(len(microbatches), 1)
        longest_us = max(longest_us, _unhidden_us(pieces, early, term_size, slowest, microbatch_us))
    return longest_us + slowest.piece_us - slowest.term_saving_us  # the mean travels like a term


def _unhidden_us(
    pieces: Sequence[range], early: Collection[range], term_size: int, info: SplitInfo, microbatch_us: float
) -> float:
    """Return the time that one group takes to send its pieces, without the part that its later microbatches hide."""
    total_us = 0.0
    backlog_us = 0.0  # how long the early pieces so far still have to travel
    for piece in pieces:
        hidden_us = min(backlog_us, len(piece) * microbatch_us)  # they do so while this piece is computed
        backlog_us -= hidden_us
        saving_us = info.term_saving_us if len(piece) == term_size else 0
        total_us += info.piece_us - saving_us - hidden_us
        if piece in early:
            backlog_us += info.overlap_us - saving_us
    return total_us


def max_early_pieces(
    assignment: Mapping[str, frozenset[int]], num_microbatches: int, term_size: int, infos: Sequence[SplitInfo]
) -> int:
    """Return how many pieces each group may send early.

    If every group sends k pieces early, the parts that one group receives take as much host memory as k pieces. They
    must fit beside the later pieces that it keeps itself.
    """
    if not all(info.overlap_us for info in infos):
        return 0
    max_pieces = min(info.max_pieces for info in infos)
    most_kept = max(len(later_pieces(own, num_microbatches, term_size)) for own in assignment.values())
    return max(0, max_pieces - most_kept)
