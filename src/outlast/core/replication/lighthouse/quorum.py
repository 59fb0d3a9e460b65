"""The lighthouse's quorum decision, as a pure function of heartbeats and requests.

It follows the rules of torchft's lighthouse and adds one for outlast groups: while a member with the job's newest state
is alive, no quorum forms without that state.
"""

import heapq
from collections.abc import Collection, Mapping
from dataclasses import dataclass

MAX_NAMED = 5
"""The maximum number of missing members that a message names."""


@dataclass(frozen=True)
class QuorumRules:
    """The settings that govern quorums.

    Attributes:
        min_replicas: The minimum size of a quorum, unless all members of the last quorum are present.
        join_s: How long to wait for live members that haven't requested a quorum, from the first request.
        heartbeat_s: The time without a heartbeat after which a member counts as dead.
    """

    min_replicas: int = 1
    join_s: float = 60.0
    heartbeat_s: float = 5.0


@dataclass(frozen=True)
class QuorumDecision:
    """The quorum that can be formed now, if any.

    Attributes:
        members: The sorted names, or None if there is no quorum yet.
        reason: A human-readable explanation.
        until: The decision holds until this time unless new input arrives.
    """

    members: list[str] | None
    reason: str
    until: float


def decide(
    now: float,
    last_seen: Mapping[str, float],
    requested_at: Mapping[str, float],
    previous: Collection[str] | None,
    rules: QuorumRules,
    shrinking: Collection[str] = (),
    holders: Collection[str] = (),
) -> QuorumDecision:
    """Decide which replica groups (members) form a quorum now, from their heartbeats and pending requests.

    Args:
        now: The time in seconds, on any clock.
        last_seen: Member -> time of its last heartbeat. Excludes members that have left.
        requested_at: Member -> time of its pending quorum request.
        previous: The members of the last quorum, or None before the first.
        rules: The lighthouse's settings.
        shrinking: Members that requested a quorum without newcomers.
        holders: Members with the newest state, which are waited for as long as they are alive.
    """
    alive = {name for name, at in last_seen.items() if now - at < rules.heartbeat_s}
    ready = alive & requested_at.keys()
    until = min((last_seen[name] for name in alive), default=float("inf")) + rules.heartbeat_s
    if not ready:
        return QuorumDecision(None, "no replica group has requested a quorum", until)
    members = sorted(ready)
    if previous is not None:
        if any(name in ready and name in previous for name in shrinking):  # a newcomer can't request that
            members = [name for name in members if name in previous]
        if ready.issuperset(previous):
            return QuorumDecision(members, f"all {len(previous)} members of the last quorum are ready", until)
    missing = alive - ready
    if len(ready) < rules.min_replicas:
        return QuorumDecision(
            None, f"too few groups: {len(ready)} ready, but {rules.min_replicas} required (min_replicas)", until
        )
    status = f"{len(ready)} of {len(alive)} live groups are ready"
    if len(ready) <= len(missing):
        return QuorumDecision(None, f"{status}, but a majority is required; missing: {_names(missing)}", until)
    if not missing:
        return QuorumDecision(members, f"all {len(ready)} live members are ready", until)
    if (live_holders := alive.intersection(holders)) and not live_holders & ready:
        return QuorumDecision(None, f"{status}; waiting for the newest state, held by {_names(live_holders)}", until)
    deadline = min(requested_at[name] for name in ready) + rules.join_s
    if now < deadline:
        return QuorumDecision(None, f"{status}; still waiting for {_names(missing)}", min(until, deadline))
    return QuorumDecision(
        members, f"the quorum forms without {_names(missing)}, after waiting {rules.join_s:g} s", until
    )


def _names(names: Collection[str]) -> str:
    more = len(names) - MAX_NAMED
    return ", ".join(heapq.nsmallest(MAX_NAMED, names)) + (f" and {more} more" if more > 0 else "")
