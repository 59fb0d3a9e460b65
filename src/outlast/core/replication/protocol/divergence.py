"""Detection of groups whose state diverged although the run is reproducible.

A diverged group has contributed gradients computed from a corrupt state, so its peers' weights can't be trusted
either, even where they agree with each other. All groups roll back.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from outlast.core.events.rollback_log import cause_of, rollback_key
from outlast.core.gradients.numerics.mismatch_message import difference_suffix, differing_tensor
from outlast.core.replication.protocol.member_info import MemberInfo

_OUTVOTED = "diverged from its peers"
_OTHER_DIGEST = ", perhaps in a frozen parameter that only the leader has changed, as by merging an adapter"


@dataclass(frozen=True)
class Divergence:
    """The rollback that all replica groups agree on after one group's training state diverged from the others'.

    Attributes:
        step: The last step at which every diverged member was verified.
        keys: Diverged member -> key of the rollback. It is the member's machine if that is quarantined.
    """

    step: int
    keys: Mapping[str, str]


def agreeing_members(members: Sequence[MemberInfo]) -> Sequence[MemberInfo]:
    """Return the groups whose commit history and state hash match those of a majority of the reporting groups.

    A group that runs a user's training loop can't outvote the others with its first update after a start or a recovery,
    because the script may hold state that was not restored.
    """
    distinct = {claim for m in members for claim in _claims(m)}
    if len(dict(distinct)) == len(distinct):  # each subject has one hash, so there is nothing to vote on
        return members
    established = {subject for m in members if not m.first_update for subject, _ in _claims(m)}
    claims = [claim for m in members for claim in _claims(m) if not (m.first_update and claim[0] in established)]
    voters = Counter(subject for subject, _ in claims)
    votes = Counter(claims)
    return [m for m in members if all(2 * votes[claim] > voters[claim[0]] for claim in _claims(m))]


def sharing_state(me: MemberInfo, members: Sequence[MemberInfo]) -> list[str]:
    """Return the names of the groups that have the last commit of `me`, and that haven't been outvoted."""
    return [m.name for m in agreeing_members(members) if m.step == me.step and m.lineage == me.lineage]


def _claims(member: MemberInfo) -> Iterator[tuple[tuple[str, int, int, int], str]]:
    """Yield the hashes that a group must have in common with all others that add gradients in the same order."""
    for step, lineage in member.window.items() if member.reproducible else ():
        yield ("lineage", step, member.term_size, member.share_size), lineage
    if member.state_hash and member.reproducible:
        yield ("state", member.step, member.term_size, member.share_size), member.state_hash
    if member.digest and member.reproducible:
        yield ("digest", member.step, member.term_size, member.share_size), member.digest


def name_diverged_tensor(me: MemberInfo, members: Sequence[MemberInfo], local: Mapping[str, str]) -> str:
    """Return an error message suffix that names a tensor whose hash in `local` differs from a peer's, or ""."""
    for hashes in (m.tensor_hashes.split() for m in members if m.step == me.step):
        if len(hashes) == len(local) and hashes != [*local.values()]:
            return differing_tensor(zip(local, local.values(), hashes, strict=True))
    peers = [m for m in members if m.step == me.step and m.lineage == me.lineage]
    return _OTHER_DIGEST if len({m.digest for m in peers if m.digest}) > 1 else ""


def has_diverged_host(rollbacks: Collection[str]) -> bool:
    """Return whether the keys of a run's rollbacks name a machine that another divergence would quarantine."""
    return any(_OUTVOTED in key for key in rollbacks)


def find_divergence(
    members: Sequence[MemberInfo], credible: Sequence[MemberInfo], rollbacks: Collection[str]
) -> Divergence | None:
    """Return the rollback that is needed if a group diverged from its peers after contributing gradients, or None.

    A machine that is outvoted for the second time is quarantined, so that it can't keep the run from progressing.

    Args:
        members: The members of a quorum.
        credible: The result of `agreeing_members`.
        rollbacks: The keys of the run's earlier rollbacks.
    """
    names = {m.name for m in credible}
    diverged = [m for m in members if m.name not in names and m.ran and not m.first_update]
    if not diverged:
        return None
    first = min(diverged, key=lambda m: (m.step, m.name))
    peers = sorted((m for m in members if m.step == first.step), key=lambda m: m.name)
    detail = next((mismatch for m in peers if (mismatch := difference_suffix(first.values, m.values))), "")
    keys: dict[str, str] = {}
    for m in sorted(diverged, key=lambda m: m.name):
        outvoted = any(peer.ran and peer.step >= m.step for peer in credible)
        subject = f"{m.machine} {_OUTVOTED}" if outvoted else "the groups diverged from each other"
        repeated = outvoted and any(cause_of(key).startswith(subject) for key in rollbacks)
        keys[m.name] = (
            m.machine if repeated else rollback_key(f"{subject} by step {first.step}{detail}", len(rollbacks))
        )
    return Divergence(min(m.verified for m in diverged), keys)
