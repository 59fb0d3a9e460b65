"""The lighthouse's state of one job. It does no I/O: callers pass in the time and receive responses by callback."""

import zlib
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.quorum import MAX_NAMED, QuorumDecision, QuorumRules, decide

MAX_MEMBERS = 10_000
"""The maximum number of live members of a job, and of departed names that are remembered."""
MAX_NUMBER = 10**9
"""The upper bound on the replica IDs that launchers are given."""
COMPRESS_BYTES = 16 << 10
"""The size in bytes from which a quorum response is compressed."""
STARVATION_FACTOR = 10
"""The multiple of the heartbeat timeout granted to a group that is alive but too starved of CPU to send heartbeats."""
BUSY_S = 15.0
"""How long a planned absence counts after its last report, which a short fault of the network may have delayed."""
FINISHING_S = 300.0
"""How long a group that is left out waits for the end of a run whose last step the others have trained."""


class RejectedError(Exception):
    """The lighthouse rejects a gRPC call. The caller receives the reason as an error status.

    Args:
        reason: The message for the caller.
        code: The name of a gRPC status.
    """

    def __init__(self, reason: str, code: str = "INVALID_ARGUMENT") -> None:
        super().__init__(reason)
        self.code = code


@dataclass(eq=False)
class PendingRequest:
    """A pending quorum request.

    Attributes:
        member: The requester's `messages.QuorumMember`.
        packed: Whether the caller accepts a compressed response.
        respond: Called with the serialized response, or with an error.
        since: When the wait began.
    """

    member: Any
    packed: bool
    respond: Callable[[bytes | RejectedError], None]
    since: float


@dataclass(frozen=True)
class Departed:
    """Why and when an absent replica group left, for messages that explain what a quorum is waiting for.

    Attributes:
        reason: Why it left.
        at: When it was last seen.
        host: Its host, or "" if unknown.
    """

    reason: str
    at: float
    host: str


@dataclass
class JobCounters:
    """A job's counts of quorums and departures since the lighthouse started, for monitoring."""

    quorums: int = 0
    changes: int = 0
    waited_s: float = 0.0
    """The time from the first request to the response, summed over all quorums."""
    departures: int = 0


@dataclass
class JobState:
    """The lighthouse's view of one training job: its replica groups (members), their requests and the last quorum.

    Attributes:
        rules: The lighthouse's settings.
        opens_at: The earliest time for an unknown job's first quorum. A lighthouse that has just started may not have
            seen all live members.
        quorum_id: The ID of the last quorum. It increases with each membership change.
        previous: The members of the last quorum, or None before the first.
        gone: Name -> reason, for members that left permanently.
        presumed_dead: Name -> reason, for members whose port has refused a connection. So does a NAT that is being
            reset, so such a member may return.
        last_seen: Live member -> time of its last heartbeat, oldest first.
        since: Live member -> time at which it joined.
        hosts: Live member -> host from which it calls.
        silent_since: Member -> time of its last heartbeat, for members that are silent but known to be alive.
        away: Absent group -> its last incarnation, in order of departure.
        busy_until: Member -> the time until which it counts as busy with something else, although it has left.
        left_out: The members that have been left out, and have been in no quorum since.
        requests: Member -> its pending quorum request.
        compiling: Group -> the time until which it counts as compiling.
        departures: Departures to announce: name, reason, whether permanent, and `created_ns`.
        left_since_quorum: Name -> reason, for members of the last quorum that have left since, even if they are back.
        created_ns: The Unix time of the last quorum.
        step: The highest step of any member of any quorum.
        holders: The members of the last quorum that were at `step`.
        outlast_holders: The holders that are outlast groups, which recover their state from each other.
        quorum_step: The highest step in the last quorum. Below `step` after a rollback.
        most_advanced: The members of the last quorum that were at `quorum_step`.
        numbers: Launcher -> its first replica ID.
    """

    rules: QuorumRules
    opens_at: float = 0.0
    quorum_id: int = 0
    previous: list[str] | None = None
    gone: dict[str, str] = field(default_factory=dict)
    presumed_dead: dict[str, str] = field(default_factory=dict)
    last_seen: dict[str, float] = field(default_factory=dict)
    since: dict[str, float] = field(default_factory=dict)
    hosts: dict[str, str] = field(default_factory=dict)
    silent_since: dict[str, float] = field(default_factory=dict)
    away: dict[str, Departed] = field(default_factory=dict)
    busy_until: dict[str, float] = field(default_factory=dict)
    left_out: set[str] = field(default_factory=set)
    requests: dict[str, PendingRequest] = field(default_factory=dict)
    compiling: dict[str, float] = field(default_factory=dict)
    departures: deque[tuple[str, str, bool, int]] = field(default_factory=deque)
    left_since_quorum: dict[str, str] = field(default_factory=dict)
    created_ns: int = 0
    step: int = 0
    holders: list[str] = field(default_factory=list)
    outlast_holders: list[str] = field(default_factory=list)
    quorum_step: int = 0
    most_advanced: list[str] = field(default_factory=list)
    numbers: dict[str, int] = field(default_factory=dict)
    counts: JobCounters = field(default_factory=JobCounters)
    until: float = 0.0
    """The time at which to check again whether a quorum can form, if no request or heartbeat arrives first."""
    _dirty: bool = False
    """Whether the quorum decision must be recomputed, because more has changed than the arrival of another request."""

    def restore(
        self, quorum_id: int, previous: list[str] | None, gone: dict[str, str], numbers: dict[str, int], now: float
    ) -> None:
        """Restore the state that an earlier lighthouse process persisted.

        The last quorum's members count as alive, so that the first ones to reconnect don't form a quorum without the
        rest.
        """
        self.quorum_id = quorum_id
        self.previous = previous
        self.gone = gone
        self.numbers = numbers
        for name in previous or ():
            if name not in gone:
                self.last_seen[name] = self.since[name] = now

    def reserve_ids(self, launch: str, previous: int, now: float) -> int:
        """Reserve a block of replica IDs for a launcher, and return the first. No two launchers get the same block.

        Args:
            launch: A unique name for the launcher.
            previous: The ID that it was given before, perhaps by a lighthouse that lost its state. Negative if none.
            now: The current time.

        Raises:
            RejectedError: The live members aren't known yet.
        """
        if launch in self.numbers:
            return self.numbers[launch]
        taken = {*self.numbers.values()}
        if not 0 <= previous < MAX_NUMBER or previous in taken:
            self._require_known_members(now)
            groups = [_group(name)[1:] for name in (*self.last_seen, *self.presumed_dead, *self.gone)]
            taken |= {
                int(n) // REPLICA_IDS_PER_LAUNCHER * REPLICA_IDS_PER_LAUNCHER
                for n in groups
                if n.isdecimal() and int(n) < MAX_NUMBER
            }
            previous = max(taken, default=-REPLICA_IDS_PER_LAUNCHER) + REPLICA_IDS_PER_LAUNCHER
        self.numbers[launch] = previous
        if len(self.numbers) > MAX_MEMBERS:
            del self.numbers[next(iter(self.numbers))]
        return previous

    def heartbeat(self, name: str, now: float, host: str = "") -> bool:
        """Record a heartbeat from a replica group on `host`, and return whether the group has just joined.

        The heartbeats of a member that is presumed dead don't count, because its watchdog may have outlived it.

        Raises:
            RejectedError: The member left permanently, or the job has too many members.
        """
        if name in self.presumed_dead:
            return False
        is_new = self.last_seen.pop(name, None) is None
        if is_new:
            if name in self.gone:
                raise RejectedError(
                    f"replica group {name} has left permanently ({self.gone[name]}) and can't rejoin; restart its "
                    "process, which then joins under another name",
                    "FAILED_PRECONDITION",
                )
            if len(self.last_seen) >= MAX_MEMBERS:
                raise RejectedError(
                    f"the job already has the maximum of {MAX_MEMBERS} replica groups", "RESOURCE_EXHAUSTED"
                )
            self.since[name] = now
            self.away.pop(_group(name), None)
            self._dirty |= name in self.requests
        if host:
            self.hosts[name] = host
        if self.silent_since:
            self.silent_since.pop(name, None)
        self.last_seen[name] = now
        return is_new

    def add_request(self, request: PendingRequest) -> None:
        """Add a quorum request, replacing the member's earlier one.

        Raises:
            RejectedError: As for `heartbeat`.
        """
        name = request.member.replica_id
        self.revive(name)
        self.heartbeat(name, request.since)
        if earlier := self.requests.pop(name, None):
            earlier.respond(
                RejectedError(
                    f"this quorum request was cancelled, because replica group {name} replaced it with a newer request",
                    "ABORTED",
                )
            )
        self._dirty |= not self.requests
        self.requests[name] = request

    def withdraw(self, request: PendingRequest) -> None:
        """Remove a quorum request whose caller has disconnected, if it is still pending."""
        if self.requests.get(request.member.replica_id) is request:
            del self.requests[request.member.replica_id]

    def leave(self, name: str, reason: str, gone: bool) -> bool:
        """Remove a group, permanently if `gone` is set, else until its next heartbeat. Return whether it was alive."""
        if gone and name not in self.gone:
            self.presumed_dead.pop(name, None)
            self.gone[name] = reason
            if len(self.gone) > MAX_MEMBERS:
                del self.gone[next(iter(self.gone))]
        if reason == messages.LEFT_OUT:
            self._forget_state(name)
            if name in self.last_seen:
                self.left_out.add(name)
        if gone:
            self.left_out.discard(name)
        if request := self.requests.pop(name, None):
            code = "FAILED_PRECONDITION" if gone else "ABORTED"
            request.respond(RejectedError(f"{name} has {'left permanently' if gone else 'left'}: {reason}", code))
        if (at := self.last_seen.pop(name, None)) is None:
            return False
        self._depart(name, reason, gone, at)
        return True

    def track_busy_holder(self, name: str, reason: str, gone: bool, now: float) -> None:
        """Record why a member has left, if it has the newest state, and will either return or finish the run."""
        if name not in self.outlast_holders:
            return
        if reason == messages.FINISHED:
            self.busy_until[name] = now + FINISHING_S
        elif not gone and reason not in messages.FAULTS:
            self.busy_until[name] = now + BUSY_S

    def presume_dead(self, name: str, reason: str) -> bool:
        """Remove a group whose process seems to have exited, until `revive`. Return whether it was alive.

        Its peers are told that it is gone, so they first read what it has sent. Call `interrupt_peers` a little later.
        """
        if name in self.gone:
            return False
        self.presumed_dead[name] = reason
        if len(self.presumed_dead) > MAX_MEMBERS:
            del self.presumed_dead[next(iter(self.presumed_dead))]
        if request := self.requests.pop(name, None):
            request.respond(RejectedError(f"{name} was taken for dead: {reason}", "ABORTED"))
        if (at := self.last_seen.pop(name, None)) is None:
            return False
        self._depart(name, reason, gone=True, at=at)
        return True

    def interrupt_peers(self, name: str) -> None:
        """Announce again that a group which was presumed dead has left, unless a quorum has formed since.

        If it lives, or the network has lost the end of its connections, its peers would wait for those to close.
        """
        if name in self.left_since_quorum and name not in self.gone:
            self.departures.append((name, self.left_since_quorum[name], False, self.created_ns))

    def revive(self, name: str) -> None:
        """Count a member's heartbeats again, because its training process has called."""
        self.presumed_dead.pop(name, None)

    def _forget_state(self, name: str) -> None:
        """Stop counting on a member's training state until its next quorum, even if it sends heartbeats before that."""
        for names in (self.holders, self.outlast_holders, self.most_advanced):
            if name in names:
                names.remove(name)

    def track_compilation(self, name: str, reason: str, now: float) -> bool:
        """Record why a rank's group has left, and return whether any of its ranks has just reported a compilation."""
        if reason == messages.COMPILING:
            self.compiling = {other: until for other, until in self.compiling.items() if until > now}
            self.compiling[name] = now + 2 * self.rules.heartbeat_s
        return self.compiling.get(name, now) > now

    def missed_departures(self, caller: str, peers: Collection[str], now: float) -> list[tuple[str, str, bool, int]]:
        """Return the departures that a member may have missed while it was reconnecting, including its own.

        Args:
            caller: The member.
            peers: The other members of its last quorum.
            now: The current time.

        Raises:
            RejectedError: Some members are absent, but the live ones aren't known yet.
        """
        reasons = {name: "it has left" for name in (*(self.previous or ()), *peers) if name not in self.last_seen}
        if reasons:
            self._require_known_members(now)
        if peers and self.created_ns and caller not in (self.previous or ()):
            reasons[caller] = "the other groups have continued without it"
        reasons |= self.left_since_quorum
        return [
            (name, self.gone.get(name, reason), name in self.gone, self.created_ns) for name, reason in reasons.items()
        ]

    def _require_known_members(self, now: float) -> None:
        if self.previous is None and now < self.opens_at:
            raise RejectedError(
                "the lighthouse has just started and is discovering live members; retry in a few seconds", "ABORTED"
            )

    def peer_has_state(self, name: str) -> bool:
        """Return whether a live replica group other than `name` has the job's newest training state."""
        return any(other != name and other in self.last_seen for other in self.holders)

    def peer_step(self, name: str) -> int | None:
        """Return the last quorum's highest step if a group other than `name` was at it and is alive, else None."""
        has_peer = any(other != name and other in self.last_seen for other in self.most_advanced)
        return self.quorum_step if has_peer else None

    def update(self, now: float, created_ns: int, is_alive: Callable[[str], bool] = lambda _: False) -> bool:
        """Drop groups whose heartbeats have stopped, and answer the pending requests if a quorum can form.

        Call this after every change, and at the time `self.until`.

        Args:
            now: The current time.
            created_ns: The current Unix time.
            is_alive: Returns whether there is outside evidence that a silent member is alive.

        Returns:
            Whether the quorum's members or ID changed.
        """
        while self.last_seen:
            name, at = next(iter(self.last_seen.items()))
            if now - at < self.rules.heartbeat_s:
                break
            del self.last_seen[name]
            since = self.silent_since.get(name, at)
            if now - since < STARVATION_FACTOR * self.rules.heartbeat_s and is_alive(name):
                self.silent_since[name] = since
                self.last_seen[name] = now
                continue
            silent_s = round(now - since, 1) if name in self.silent_since else self.rules.heartbeat_s
            self._depart(name, f"silent for {silent_s:g} s", gone=False, at=since)
        changed = False
        while self._dirty or now >= self.until or self._may_have_quorum(now):
            decision = self.decide(now)
            self._dirty = False
            self.until = decision.until
            if decision.members is None:
                break
            changed |= self._form_quorum(decision.members, now, created_ns)
            self._dirty = True  # members outside this quorum may form the next one
        return changed

    def _may_have_quorum(self, now: float) -> bool:
        """Cheaply check whether a quorum is possible, which avoids a full decision for each of a thousand requests."""
        if not self.requests:
            return False
        if len(self.requests) >= min(len(self.last_seen), len(self.previous or self.last_seen)):
            return True
        return now >= next(iter(self.requests.values())).since + self.rules.join_s  # the oldest request

    def decide(self, now: float) -> QuorumDecision:
        """Return the quorum that can be formed now, or why there is none."""
        if self.previous is None and now < self.opens_at:
            return QuorumDecision(
                None, "the lighthouse has just started and is discovering live members", self.opens_at
            )
        if self.requests and self.left_out.issuperset(self.requests):  # they would take over from an older state
            busy = {name: until for name, until in self.busy_until.items() if now < until}
            if busy and self.last_seen.keys().isdisjoint(self.outlast_holders):
                reason = f"waiting for the newest state, held by {min(busy)}"
                return QuorumDecision(None, reason, min(*busy.values(), now + self.rules.heartbeat_s))
        requested_at = {name: request.since for name, request in self.requests.items()}
        shrinking = [name for name, request in self.requests.items() if request.member.shrink_only]
        return decide(now, self.last_seen, requested_at, self.previous, self.rules, shrinking, self.outlast_holders)

    def wait_reason(self, name: str, now: float) -> str:
        """Describe which groups the quorum request of `name` is waiting for. Return "" if it has no pending request."""
        if name not in self.requests:
            return ""
        parts = [
            f"{_group(name)}{_host_suffix(self.hosts.get(name))} isn't ready"
            for name in self.last_seen.keys() - self.requests.keys()
        ]
        parts = sorted(parts)[:MAX_NAMED]
        for group, left in list(self.away.items())[-MAX_NAMED:]:
            parts.append(f"{group}{_host_suffix(left.host)} has been away for {now - left.at:.0f} s: {left.reason}")
        return "; ".join([self.decide(now).reason, *parts])

    def _form_quorum(self, names: list[str], now: float, created_ns: int) -> bool:
        requests = [self.requests.pop(name) for name in names]
        changed = names != self.previous or any(request.member.commit_failures > 0 for request in requests)
        if changed:
            # Derived from the clock, so that it doesn't repeat even if the persisted state is lost.
            self.quorum_id = max(self.quorum_id + 1, created_ns // 1_000_000)
        self.previous = names
        self.left_since_quorum = {}
        self.left_out.difference_update(names)
        self.busy_until = {}
        self.created_ns = created_ns
        self.quorum_step = max(request.member.step for request in requests)
        self.most_advanced = [r.member.replica_id for r in requests if r.member.step == self.quorum_step]
        self.step = max(self.step, self.quorum_step)
        holding = [r for r in requests if r.member.step == self.step]
        self.holders = [r.member.replica_id for r in holding]
        self.outlast_holders = [r.member.replica_id for r in holding if r.packed]  # only outlast accepts compression
        self.counts.quorums += 1
        self.counts.changes += changed
        self.counts.waited_s += now - min(request.since for request in requests)
        quorum = messages.Quorum(quorum_id=self.quorum_id, participants=[request.member for request in requests])
        quorum.created.seconds, quorum.created.nanos = divmod(created_ns, 1_000_000_000)
        plain = messages.QuorumResponse(quorum=quorum, remembers=True).SerializeToString()  # serialized once for all
        packed = plain
        if len(plain) >= COMPRESS_BYTES and any(request.packed for request in requests):
            packed = messages.QuorumResponse(packed=zlib.compress(plain, 1)).SerializeToString()
        for request in requests:
            request.respond(packed if request.packed else plain)
        for request in self.requests.values():
            request.since = now  # the next quorum's wait begins
        return changed

    def _depart(self, name: str, reason: str, gone: bool, at: float) -> None:
        self._dirty = True
        del self.since[name]
        self.silent_since.pop(name, None)
        self.away.pop(_group(name), None)
        self.away[_group(name)] = Departed(reason, at, self.hosts.pop(name, ""))
        if len(self.away) > MAX_MEMBERS:
            del self.away[next(iter(self.away))]
        if name in (self.previous or ()):
            self.left_since_quorum[name] = reason
        self.counts.departures += 1
        self.departures.append((name, reason, gone, self.created_ns))


def _group(name: str) -> str:
    """Return the group part of a member name: `g1` for `g1:c13c72ec`."""
    return name.partition(":")[0]


def _host_suffix(host: str | None) -> str:
    return f" ({host})" if host else ""
