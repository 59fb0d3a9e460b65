"""The decision of how to all-reduce a gradient when an earlier attempt has finished some of its chunks. Uses no tensor.

A group that stores means in the memory of its sums keeps this invariant:

    A chunk holds either the sum of exactly this group's microbatches, or the *final* mean of all microbatches.

A final chunk is the same whoever computed it. After a failure, survivors add the lost microbatches to their other
chunks, and take each final chunk from a group that has it. The simulator checks this module under random faults.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class ChunkReport:
    """What one group reports about its accumulator at the start of an all-reduce.

    Attributes:
        final: The chunks that hold a final mean.
        basis: Identifies the fixed-point ranges and the number of targets with which those were computed. It is 0
            only if no rank of the group has a final chunk.
        is_invalid: The accumulator's contents are wrong: a gradient changed after it was folded, or a host that may
            have contributed to a final chunk was quarantined.
        has_unfolded: It added a microbatch without folding it, so it can't tell whether folding would have been wrong.
        is_speculative: Its final chunks were exchanged before all backward passes had ended.
    """

    final: frozenset[int] = frozenset()
    basis: int = 0
    is_invalid: bool = False
    has_unfolded: bool = False
    is_speculative: bool = False


@dataclass(frozen=True)
class ChunkPlan:
    """How an all-reduce proceeds. Groups are identified by their index in the process group.

    Attributes:
        recompute: The groups that must clear their accumulator and compute their microbatches again. If there are any,
            no chunk is exchanged, and all groups start the all-reduce again.
        sources: Chunk -> the group that supplies its final mean. All other chunks are summed.
    """

    recompute: frozenset[int] = frozenset()
    sources: Mapping[int, int] = field(default_factory=dict)


def plan_chunks(reports: Sequence[ChunkReport], basis: int) -> ChunkPlan:
    """Decide which final chunks of earlier attempts are kept. All groups call this with the same arguments.

    A group may have sent an incomplete gradient and died before it could report that. Whoever computes that microbatch
    again either finds the same problem or doesn't fold it, and in both cases no final chunk is kept.

    Args:
        reports: Each group's report.
        basis: The basis of this attempt; see `ChunkReport`.
    """
    has_unfolded = any(report.has_unfolded for report in reports)
    recompute = recompute_after_overlap(reports) | {
        group
        for group, report in enumerate(reports)
        if report.basis and (report.basis != basis or (report.is_speculative and has_unfolded))
    }
    if recompute:
        return ChunkPlan(recompute)
    holders: dict[int, list[int]] = {}
    for group, report in enumerate(reports):
        for chunk in report.final:
            holders.setdefault(chunk, []).append(group)
    return ChunkPlan(sources={chunk: groups[chunk % len(groups)] for chunk, groups in holders.items()})


def recompute_after_overlap(reports: Sequence[ChunkReport]) -> frozenset[int]:
    """Return the groups that must recompute, because their own sums or another group's are invalid."""
    is_doubtful = any(report.is_invalid for report in reports)
    return frozenset(g for g, report in enumerate(reports) if report.is_invalid or (is_doubtful and report.basis))
