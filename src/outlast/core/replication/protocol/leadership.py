"""Which group leads, and what the others do when it has taken something with it. Pure functions, like `quorum.py`.

The leader plays the program's main process, so it keeps the lead for as long as it takes part. Its successor needs what
only the main process has. Small values travel in the quorum, and files through the store. If the successor lacks any,
all groups restart from the newest complete checkpoint, which has everything.
"""

from collections.abc import Collection, Sequence

from outlast.core.events.rollback_log import LOST_LEADER, rollback_key
from outlast.core.replication.protocol.decisions import AwaitLeader, Reload
from outlast.core.replication.protocol.member_info import OUT_OF_REACH, MemberInfo, ProtocolRules
from outlast.core.replication.protocol.quarantine import typical_step_us


def choose_leader(active: Sequence[MemberInfo]) -> MemberInfo:
    """Return the group that has led so far, or else the one that knows most about the main process."""

    def rank(m: MemberInfo) -> tuple[bool, bool, bool, bool, bool, str]:
        return not m.leads, not m.is_informed, m.is_informed and bool(m.lacks), m.untried, m.is_candidate, m.name

    return min(active, key=rank)


def has_missed_own_update(member: MemberInfo, active: Sequence[MemberInfo]) -> bool:
    """Return whether a group has led the last step, which the others have committed although its all-reduce failed."""
    is_replaced = any(m.leads or m.is_informed for m in active)
    return member.leads and member.step + 1 == active[0].step and not is_replaced


def check_successor(
    active: Sequence[MemberInfo], rules: ProtocolRules, rollbacks: Collection[str]
) -> AwaitLeader | Reload | None:
    """Return what all groups do about a lost leader, or None if they go on with the one that `choose_leader` names.

    They go on in spite of a loss if the run can't return to a complete checkpoint.

    Args:
        active: The groups that take part, and have the newest state.
        rules: The protocol's settings.
        rollbacks: The keys of the run's earlier rollbacks.
    """
    successor = choose_leader(active)
    lacks = successor.lacks or successor.unreported
    if successor.leads or not lacks:
        return None
    step = successor.step
    target = max(m.complete_step for m in active)
    if target >= step:
        return Reload(step, lacks)
    if not all(m.has_waited for m in active):
        return AwaitLeader(f"the leader is absent, and only it has {lacks}")
    cost_s = (step - target) * typical_step_us(active) / 1e6
    if target == OUT_OF_REACH or target < max(m.changed_at for m in active) or cost_s > rules.max_rollback_s:
        return None
    cause = f"{LOST_LEADER} after step {step}, and only it had {lacks}"
    return Reload(target, lacks, rollback_key(cause, len(rollbacks)))
