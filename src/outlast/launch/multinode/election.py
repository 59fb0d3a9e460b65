"""The decisions of the lighthouse election. Pure functions, without I/O or clocks; `discovery` applies them.

A host that can't reach the lighthouse learns whether it is alive only from its launcher's heartbeats, and a slow write
looks like a death. Deaths are far more common, so a few seconds of silence suffice, unless there are signs of a
network partition. If such a takeover was a mistake, the replaced host takes the lighthouse back.

A live launcher hands the lighthouse over if its own path is the bad one; see `lighthouse_path`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from outlast.config import host_port
from outlast.core.network.addresses import Endpoint
from outlast.utils.files.owner_death import OwnerTimeout, Silence, is_dead

UNRESPONSIVE_S = 3.0
"""A lighthouse that is unresponsive for this many seconds is replaced by one on another host.

This is long enough for the launcher on its own host to restart it after a crash.
"""
HUNG_S = 10.0
"""Replaces `UNRESPONSIVE_S` while the lighthouse's port accepts connections, as that of a frozen process does.

This is long enough for a host that is briefly starved of CPU, and for a launcher to restart its hung lighthouse.
"""
HEARTBEAT_TIMEOUT_S = 2.0
"""Time without a heartbeat after which the launcher of an unresponsive lighthouse counts as lost."""
PARTITION_TIMEOUT_S = 30.0
"""Replaces `HEARTBEAT_TIMEOUT_S` in a network partition. This allows for a write to a store that times out."""
MAX_POLL_S = 1.5
"""The most silence that one poll can show. If it takes longer, the files are slow, and so are the heartbeats."""
TAKE_BACK_S = 60.0
"""For how long after it last found its own lighthouse published a host may take it back."""
CUT_OFF_S = 10.0
"""For how long most hosts must fail to reach a live lighthouse before it is handed over to one of them."""


@dataclass(frozen=True)
class ElectionDecision:
    """What a host does about the published lighthouse.

    Attributes:
        action: To "follow" is to use that lighthouse, and to stop this host's own. To "keep" is to stay with an older
            one, or with none, during a network partition.
        reason: Why, for the console.
        is_partition: Whether the reason is a network partition, of which the user must be warned.
    """

    action: Literal["follow", "take", "take back", "keep", "wait"]
    reason: str
    is_partition: bool = False


@dataclass(frozen=True)
class LighthouseRecord:
    """The published location of a run's lighthouse.

    Attributes:
        number: The generation, which increases with each failover.
        host: The lighthouse's address, or empty after a graceful shutdown.
        port: Its port, or 0 after a graceful shutdown.
        candidates: Its host's addresses and their interfaces, which a host that can't reach it probes.
        public: The `host:port` that NAT or a proxy maps to it, or empty.
    """

    number: int
    host: str
    port: int
    candidates: dict[str, str] = field(default_factory=dict, compare=False)
    public: str = ""

    @property
    def endpoint(self) -> Endpoint:
        """The addresses of a lighthouse that hasn't shut down."""
        return Endpoint.parse(f"{host_port(self.host, self.port)},{self.public}")

    def __str__(self) -> str:
        return self.public or host_port(self.host, self.port)


@dataclass(frozen=True)
class Observation:
    """What one host has seen of the published lighthouse since that last responded to it.

    Attributes:
        silent_s: How long the lighthouse has not responded, or 0 if it responds.
        is_listening: Whether its port accepts connections.
        launcher: The timestamp of its launcher's last heartbeat, and for how long that has been the same.
        num_heartbeats: How often that timestamp has changed.
        is_new: Whether the lighthouse was published while this host was watching, but has never responded to it.
    """

    silent_s: float = 0.0
    is_listening: bool = False
    launcher: Silence[float | None] = field(default=Silence(None))
    num_heartbeats: int = 0
    is_new: bool = False

    @property
    def shows_partition(self) -> bool:
        """Whether the launcher has outlived this host's connection. One heartbeat may have been on its way already."""
        return self.num_heartbeats > 1

    def after_missed_probe(
        self, silent_s: float, is_listening: bool, heartbeat: float | None, elapsed_s: float
    ) -> "Observation":
        """Return a copy updated with a poll that ended `elapsed_s` after the previous one."""
        seen = replace(self, silent_s=silent_s, is_listening=is_listening, launcher=Silence(heartbeat))
        if not self.silent_s:
            return seen
        if heartbeat == self.launcher.heartbeat:
            return replace(seen, launcher=self.launcher.after_read(heartbeat, min(elapsed_s, MAX_POLL_S)))
        if is_listening and silent_s <= HUNG_S:  # a launcher sends a few more heartbeats when its lighthouse hangs
            return seen
        return replace(seen, num_heartbeats=self.num_heartbeats + 1)

    def after_outage(self) -> "Observation":
        """Return a copy that times the launcher anew, because the outage may have stopped its heartbeats too."""
        return replace(self, launcher=Silence(self.launcher.heartbeat))


@dataclass(frozen=True)
class Complaint:
    """A host's report that it can't reach the published lighthouse.

    Attributes:
        host: The address that it advertises.
        holder: Identifies its launcher.
        endpoint: The `Endpoint` of its `ProbeListener`, or empty if it has none.
        is_member: Whether it has used any of the run's lighthouses.
        silent_s: For how long the lighthouse hasn't responded to it.
        reaches: The endpoints of the other complaining members that it reaches.
    """

    host: str
    holder: str = ""
    endpoint: str = ""
    is_member: bool = False
    silent_s: float = 0.0
    reaches: Sequence[str] = ()


def should_hand_over(complaint: Complaint, num_served: int) -> str:
    """Return why the lighthouse should move to a complaining host, or "" if it should stay.

    It moves only to where more hosts reach it, so it can't move in circles. A new host has no say, because it may
    never be able to take part.

    Args:
        complaint: That host's latest complaint.
        num_served: The number of hosts that reach the lighthouse, including its own.
    """
    num_cut_off = 1 + len(complaint.reaches)
    if not complaint.is_member or complaint.silent_s <= CUT_OFF_S or num_cut_off <= max(1, num_served):
        return ""
    return (
        f"{num_cut_off} hosts reach each other, but haven't reached this one for {complaint.silent_s:.0f} s, so the "
        f"lighthouse moves to {complaint.host}"
    )


def may_take_back(since_published_s: float, since_takeover_s: float) -> bool:
    """Return whether a host whose lighthouse was replaced by an unreachable one may take it back.

    A host that has just replaced another one may not, or the two would take turns forever.

    Args:
        since_published_s: The time since this host last found its own lighthouse published.
        since_takeover_s: The time since it last replaced a launcher that it took for lost.
    """
    return since_published_s < TAKE_BACK_S and since_takeover_s > 2 * TAKE_BACK_S


def decide_action(
    published: LighthouseRecord | None,
    serving: int,
    seen: Observation,
    *,
    allows_partitions: bool = True,
    has_older: bool = False,
    can_take_back: bool = False,
    is_new_neighbor: bool = False,
) -> ElectionDecision:
    """Decide what a host does about the published lighthouse, and return why.

    Args:
        published: The record in the shared files, if any.
        serving: The generation of the lighthouse on this host, or 0.
        seen: What this host has seen of the published lighthouse.
        allows_partitions: Whether each side of a network partition may run a lighthouse.
        has_older: Whether this host uses an older lighthouse that responds.
        can_take_back: The result of `may_take_back`.
        is_new_neighbor: Whether this host is new, and is another one behind the lighthouse's public address. Such hosts
            often can't connect, so the lighthouse's silence says nothing.
    """
    if published is None:
        return ElectionDecision("take", "no lighthouse is running yet")
    if published.number == serving:
        return ElectionDecision("follow", "the lighthouse runs on this host, and is restarted here if it dies")
    if not published.host:
        return ElectionDecision("take", "the launcher that ran the lighthouse has exited")
    if not seen.silent_s:
        return ElectionDecision("follow", "the lighthouse is responding")
    reason = f"the lighthouse at {published} has not responded for {seen.silent_s:.0f} s"
    if seen.silent_s <= (HUNG_S if seen.is_listening else UNRESPONSIVE_S):
        return ElectionDecision("wait", reason)
    if serving and has_older and can_take_back and not allows_partitions:
        return ElectionDecision("take back", f"taking the lighthouse back: this host was taken for lost, but {reason}")
    allows_partitions = allows_partitions and not is_new_neighbor
    is_patient = (seen.shows_partition or seen.is_new or is_new_neighbor) and not allows_partitions
    timeout = OwnerTimeout(silence=PARTITION_TIMEOUT_S if is_patient else HEARTBEAT_TIMEOUT_S)
    if is_dead(timeout, silence=seen.launcher.duration):
        return ElectionDecision("take", reason)
    if not seen.shows_partition:
        return ElectionDecision("wait", reason)
    if allows_partitions:
        action = "keep" if has_older else "take"
        then = "the hosts on each side continue with their own lighthouse"
    else:
        action = "follow" if serving else "keep"
        then = "this host waits"
    reason = f"network partition: {reason}, but its launcher is alive; {then} until they reach each other"
    return ElectionDecision(action, reason, is_partition=True)
