"""How far a run rolls back when a host proves faulty, and which checkpoints must be kept for that.

A passed recheck says nothing about a host's other microbatches, so all of its unchecked work is suspect. The run
recomputes that work if it fits the time budget, and otherwise reports it (`outlast.core.events.suspect_steps`).
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high

from outlast.core.events.suspect_steps import ANY_HOST, StepRange, Suspects, UncheckedWork, merge, unchecked_range
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.core.replication.protocol.recheck import Recheck
from outlast.utils.messages.formatting import format_duration


@dataclass(frozen=True)
class Quarantine:
    """What happens to the work of hosts that were found faulty.

    Attributes:
        step: The last step that is kept.
        suspects: The suspect steps that remain. There may be fewer if the run resumes from an earlier checkpoint.
        detail: A message suffix that explains why they remain, or "".
    """

    step: int
    suspects: Suspects
    detail: str = ""


def plan_quarantine(
    hosts: Collection[str], step: int, members: Sequence[MemberInfo], rules: ProtocolRules, diverged_after: int | None
) -> Quarantine:
    """Decide which committed steps are kept after hosts were found faulty.

    Args:
        hosts: The faulty hosts.
        step: The number of committed steps.
        members: The members of the quorum, including the faulty ones.
        rules: The protocol settings.
        diverged_after: The last step at which the hosts' states were intact, if they have diverged.
    """
    healthy = [m for m in members if m.machine not in hosts]
    unchecked = merge(*(m.unchecked for m in members))
    budget_s = rules.max_rollback_s
    step_s = _recomputed_step_s(members, healthy)
    # The faulty groups' run directories may be out of reach.
    checkpoints = {0, *(saved for m in healthy for saved in m.restorable)}
    changed_at = max(m.changed_at for m in members)  # earlier steps would be recomputed with the wrong settings

    kept = step if diverged_after is None else diverged_after
    detail = ""
    for host in sorted(hosts):
        if not (steps := unchecked_range(unchecked, host, step)):
            continue
        first, last = steps
        restart = max(saved for saved in checkpoints if saved < first)
        cost_s = (step - restart) * step_s
        has_same_settings = restart >= changed_at
        if has_same_settings and cost_s <= budget_s:  # all of the host's unchecked work is recomputed
            kept = min(kept, first - 1 if rules.checkpoints else 0)
            continue
        # Otherwise only its work since it was last verified is.
        obstacle = _describe_cost(cost_s, budget_s) if has_same_settings else "undo a change of settings"
        detail = f" (recomputing all its work would {obstacle})"
        verified = max(first - 1, changed_at, _last_verified_step(host, step, members, healthy))
        # No checkpoint is kept for a host that has long been absent, so that rollback could undo the entire run.
        is_long_gone = last < step and (step - last) * step_s > budget_s
        if rules.checkpoints and verified < last and not is_long_gone:
            kept = min(kept, verified)
    suspects = {host: unchecked_range(unchecked, host, kept) for host in sorted(hosts)}
    return Quarantine(kept, suspects, detail if any(suspects.values()) else "")


def _recomputed_step_s(members: Sequence[MemberInfo], healthy: Sequence[MemberInfo]) -> float:
    """Return the seconds per step once the faulty groups' share falls to the others, or infinity if that is unknown."""
    step_s = typical_step_us(members) / 1e6 * len(members) / max(1, len(healthy))
    return step_s or math.inf


def _last_verified_step(host: str, step: int, members: Sequence[MemberInfo], healthy: Sequence[MemberInfo]) -> int:
    """Return the last step at which a host was verified. If the witnesses disagree, return the earliest.

    The witnesses are the healthy members that are at `step`, or all members if there are none.
    """
    witnesses = [m for m in healthy if m.step == step] or members
    return min((m.verified_steps.get(host, 0) for m in witnesses if m.verified_steps), default=0)


def _describe_cost(cost_s: float, budget_s: float) -> str:
    duration = f"take about {format_duration(cost_s)}, which exceeds" if cost_s < math.inf else "possibly exceed"
    return f"{duration} fault_tolerance.max_rollback_s = {budget_s:g}"


def typical_step_us(members: Sequence[MemberInfo]) -> int:
    """Return the median of the members' microseconds per step, or 0 if none has measured that."""
    return median_high([m.step_us for m in members if m.step_us] or [0])


def new_unchecked_work(
    active: Sequence[MemberInfo],
    assignment: Mapping[str, frozenset[int]],
    checks: Sequence[Recheck],
    num_microbatches: int,
) -> dict[str, StepRange]:
    """Return the unchecked work of an attempt at the next step, which has `num_microbatches` training microbatches.

    It counts even if the attempt fails, because chunks of its all-reduce may be kept.
    """
    checked = {(check.owner, check.microbatch) for check in checks}
    return {
        m.machine: (m.step + 1, m.step + 1)
        for m in active
        if any(index < num_microbatches and (m.name, index) not in checked for index in assignment[m.name])
    }


def rollback_targets(unchecked: UncheckedWork, quarantined: Collection[str]) -> list[int]:
    """Return the steps to which the run may have to return: the last before each host's unchecked work."""
    unknown_from = unchecked[ANY_HOST][0] if ANY_HOST in unchecked else math.inf
    firsts = {first for host, (first, _) in unchecked.items() if host not in quarantined and first <= unknown_from}
    return sorted(first - 1 for first in firsts if first > 1)


def retained_ranges(targets: Sequence[int], step: int, step_us: int, budget_s: float) -> list[StepRange]:
    """Return the ranges of steps whose newest checkpoint must be kept, because a rollback to it fits the budget."""
    oldest = math.ceil(max(0, step - budget_s * 1e6 / step_us)) if step_us else 0
    return [(oldest, target) for target in targets if oldest <= target]
