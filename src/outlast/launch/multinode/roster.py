"""The roster: which hosts form which replica group (`--nodes-per-group`). Pure functions, without I/O or clocks.

A host joins, declares itself ready, and is placed in a group. Once each host of a group has reported the exit of its
ranks or is lost, the group is dissolved, and its remaining hosts declare themselves ready again. So a restart, the
takeover by a spare and the merging of broken groups are the same transition, and a dead host is never placed again.

torch's dynamic (`c10d`, `etcd`) rendezvous can't do this: it forms one group and not several from a common pool, ends
with the host of its store, and unpickles whatever that store holds. The hosts chosen here use its static rendezvous.
"""

import signal
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any, Literal

from outlast.errors import EXIT_FAILED, EXIT_FAILED_AFTER_TRAINING, EXIT_OK, EXIT_REFUSED, EXIT_UNSAVED, PEER_FAILED
from outlast.launch.replicas import restart_policy
from outlast.launch.replicas.restart_policy import FailureStreak, LaunchResult, RestartDecision

MAX_EJECTED_HOSTS = 2
"""If a group still fails after this many hosts have given up, no host is to blame, and the others give up too."""


@dataclass(frozen=True)
class Layout:
    """The numbers of hosts per group, of ranks per group, and of groups. Only hosts that agree on them are combined."""

    nodes: int
    ranks: int
    groups: int

    def __str__(self) -> str:
        return f"--nodes-per-group {self.nodes} --ranks-per-group {self.ranks} --groups {self.groups}"

    def ranks_of(self, index: int) -> range:
        """Return the ranks that run on a group's host with this index."""
        count = self.ranks // self.nodes
        return range(index * count, (index + 1) * count)


@dataclass(frozen=True)
class HostExit:
    """How a group's ranks on one host ended.

    Attributes:
        host: The host's id.
        rank: The rank that most likely failed first on this host.
        code: Its exit code. A negative code is a signal number.
        detail: Its last line of output, or what happened to the host.
        cause: "exit" if it ended by itself, "requested" after `outlast kill`, "lost" if the host is gone or cut off,
            "peer" if its launcher killed it because of another host, and "again" if the script must start again.
        loops: The `LoopPlan` with which it must, as JSON, if that is new.
    """

    host: str
    rank: int
    code: int
    detail: str = ""
    cause: Literal["exit", "requested", "lost", "peer", "again"] = "exit"
    loops: dict[str, Any] | None = None


@dataclass(frozen=True)
class Group:
    """One incarnation of a replica group.

    Attributes:
        number: The group's number.
        incarnation: The id that all its ranks share.
        hosts: The ids of its hosts, in rank order.
        address: The address of the rendezvous store, on the first host.
        port: The store's port.
        pid: The process id of rank 0, or 0 until it is known.
        exits: The hosts' reports so far.
        is_draining: Whether one of its hosts was asked to stop, so that all ranks should stop gracefully.
        prepared: The hosts that have put a script's files aside for this start; see `node_role`.
        loops: The `LoopPlan` of that script as JSON, once the first host is among those.
    """

    number: int
    incarnation: str
    hosts: tuple[str, ...]
    address: str
    port: int
    pid: int = 0
    exits: tuple[HostExit, ...] = ()
    is_draining: bool = False
    prepared: tuple[str, ...] = ()
    loops: dict[str, Any] | None = None

    def has_exited(self, host: str) -> bool:
        """Return whether a host's ranks are known to have ended."""
        return any(e.host == host for e in self.exits)


@dataclass(frozen=True)
class Ending:
    """The notice to a host that a group was dissolved.

    Attributes:
        group: The group, with all exits.
        is_reporter: Whether this host writes the `died` event. At most one does.
        lacks_hosts: Whether too few hosts are left to form the group again.
    """

    group: Group
    is_reporter: bool
    lacks_hosts: bool


@dataclass(frozen=True)
class Host:
    """One launcher.

    Attributes:
        id: A unique id: the name of the launcher's event file.
        name: The host's name and address, for messages.
        address: The address at which other hosts reach it.
        port: The port at which it answers liveness probes.
        layout: The layout that it was started with.
        store_port: While it is ready for a group, the port that it has reserved for the rendezvous store. Otherwise 0.
        endings: Notices that it hasn't acted on yet.
        result: How the run has ended, once this host is no longer needed.
        disk: See `NodeRole.disk`.
        step: The step of the newest checkpoint that its disk had when it was launched.
        index: Its place in the run's only group, until that is formed without it.
    """

    id: str
    name: str
    address: str
    port: int
    layout: Layout
    store_port: int = 0
    endings: tuple[Ending, ...] = ()
    result: LaunchResult | None = None
    disk: str = ""
    step: int = 0
    index: int | None = None


@dataclass(frozen=True)
class Roster:
    """The hosts of a run in order of arrival, and their groups.

    Attributes:
        hosts: The hosts that have neither left nor been found lost.
        groups: The groups that haven't been dissolved.
        last_result: The result of a host that has left deliberately since a group last ended or a host last joined.
    """

    hosts: tuple[Host, ...] = ()
    groups: tuple[Group, ...] = ()
    last_result: LaunchResult | None = None

    def host(self, host: str) -> Host | None:
        """Return the host with this id, if it is present."""
        return next((h for h in self.hosts if h.id == host), None)

    def group_of(self, host: str) -> Group | None:
        """Return the group in which a host is placed, if any."""
        return next((g for g in self.groups if host in g.hosts), None)

    def unplaced(self) -> list[Host]:
        """Return the hosts that are in no group."""
        placed = {host for g in self.groups for host in g.hosts}
        return [h for h in self.hosts if h.id not in placed]

    @classmethod
    def from_dict(cls, fields: dict[str, Any]) -> "Roster":
        """Rebuild a roster from the JSON form of `dataclasses.asdict`."""

        def result(d: dict[str, Any] | None) -> LaunchResult | None:
            return LaunchResult(**d) if d else None

        def group(d: dict[str, Any]) -> Group:
            exits = tuple(HostExit(**e) for e in d["exits"])
            return replace(Group(**d), hosts=tuple(d["hosts"]), exits=exits, prepared=tuple(d.get("prepared", ())))

        def host(d: dict[str, Any]) -> Host:
            endings = tuple(replace(Ending(**e), group=group(e["group"])) for e in d["endings"])
            return replace(Host(**d), layout=Layout(**d["layout"]), endings=endings, result=result(d["result"]))

        hosts = tuple(map(host, fields["hosts"]))
        groups = tuple(map(group, fields["groups"]))
        return cls(hosts, groups, result(fields["last_result"]))


# Transitions. Each returns the roster unchanged if it no longer applies. -----------------------------


def join(roster: Roster, host: Host) -> Roster:
    """Add a host."""
    return roster if roster.host(host.id) else Roster((*roster.hosts, host), roster.groups)


def update_host(roster: Roster, host: str, **changes: Any) -> Roster:
    """Change fields of a host."""
    return replace(roster, hosts=tuple(replace(h, **changes) if h.id == host else h for h in roster.hosts))


def update_group(roster: Roster, host: str, **changes: Any) -> Roster:
    """Change fields of a host's group."""
    return replace(roster, groups=tuple(replace(g, **changes) if host in g.hosts else g for g in roster.groups))


def mark_prepared(roster: Roster, host: str, loops: dict[str, Any] | None) -> Roster:
    """Let the ranks start that wait for a host's disk, or for the first host's plan."""
    group = roster.group_of(host)
    if not group or host in group.prepared:
        return roster
    loops = loops if host == group.hosts[0] else group.loops
    return update_group(roster, host, prepared=(*group.prepared, host), loops=loops)


def acknowledge(roster: Roster, host: str, ending: Ending) -> Roster:
    """Remove a notice that a host has acted on."""
    me = roster.host(host)
    return update_host(roster, host, endings=tuple(e for e in me.endings if e != ending)) if me else roster


def form_group(
    roster: Roster, host: str, reachable: Collection[str], incarnation: str, unreachable: Collection[str] = ()
) -> Roster:
    """Place a host in a new group, if a group number is free and it is among the first of enough ready hosts.

    The hosts of a run's only group keep their places, because their disks have the checkpoint and the script's files.
    So a spare waits until each of them is ready or has left, which a stopped one does after its last upload.

    Args:
        roster: The current roster.
        host: The id of the host that asks.
        reachable: The ids of the other hosts that have just answered it.
        incarnation: An id for the new group.
        unreachable: The ids of those that haven't. The rest have yet to be asked.
    """
    if not (me := roster.host(host)):
        return roster
    ready = [h for h in roster.unplaced() if h.store_port and not h.result and h.layout == me.layout]
    ready = [h for h in ready if h is me or h.id in reachable]
    if any(h.index is not None and not (h in ready or h.result or h.id in unreachable) for h in roster.unplaced()):
        return roster
    chosen = sorted(ready, key=lambda h: h.index is None)[: me.layout.nodes]
    numbers = set(range(me.layout.groups)) - {g.number for g in roster.groups}
    if not numbers or len(chosen) < me.layout.nodes or me not in chosen:
        return roster
    chosen = _in_rank_order(chosen)
    group = Group(min(numbers), incarnation, tuple(h.id for h in chosen), chosen[0].address, chosen[0].store_port)
    hosts = list[Host]()
    for h in roster.hosts:
        if h.id in group.hosts:
            hosts.append(replace(h, store_port=0, index=group.hosts.index(h.id) if me.layout.groups == 1 else None))
        else:
            hosts.append(replace(h, index=None))
    return replace(roster, hosts=tuple(hosts), groups=(*roster.groups, group))


def _in_rank_order(hosts: list[Host]) -> list[Host]:
    """Keep each host's earlier place. Of the others, the one with the newest checkpoint gets the first free place."""
    known = {h.index: h for h in hosts if h.index is not None}
    others = iter(sorted((h for h in hosts if h.index is None), key=lambda h: -h.step))
    return [known.get(index) or next(others) for index in range(len(hosts))]


def report_exit(roster: Roster, report: HostExit, witness: str = "") -> Roster:
    """Record the end of a host's ranks, and dissolve its group if that was the last report.

    Args:
        roster: The current roster.
        report: How the ranks ended.
        witness: The host that is notified if none of the group's own is left.
    """
    group = roster.group_of(report.host)
    if not group or group.has_exited(report.host):
        return roster
    exits = (*group.exits, report)
    if len(exits) < len(group.hosts):
        return update_group(roster, report.host, exits=exits)
    roster = Roster(roster.hosts, tuple(g for g in roster.groups if g is not group))
    group = replace(group, exits=exits)
    notified = [h for h in map(roster.host, group.hosts) if h] or [h for h in roster.hosts if h.id == witness]
    for index, host in enumerate(notified):
        ending = Ending(group, is_reporter=index == 0, lacks_hosts=len(roster.unplaced()) < len(group.hosts))
        roster = update_host(roster, host.id, endings=(*host.endings, ending))
    cause = root_cause(group)
    if cause.code == EXIT_FAILED_AFTER_TRAINING and group.prepared:  # the spares of a script's only group
        detail = f" ({cause.detail})" if cause.detail else ""
        reason = f"all steps are trained, but g{group.number} failed after the training loop{detail}"
        return _dismiss(roster, LaunchResult(EXIT_FAILED, reason))
    if cause.code in (EXIT_OK, EXIT_FAILED_AFTER_TRAINING):
        return _dismiss(roster, LaunchResult(EXIT_OK, "finished"))
    return roster


def remove(roster: Roster, host: str, detail: str, *, witness: str = "", result: LaunchResult | None = None) -> Roster:
    """Remove a host that is lost or leaves.

    If the last group ended because hosts were stopped or gave up, and too few are left for another, the run ends for
    those too. After a loss they keep waiting, because nobody chose to end the run.

    Args:
        roster: The current roster.
        host: The host's id.
        detail: What happened to it, for the other hosts of its group.
        witness: See `report_exit`.
        result: The result of a host that has trained and leaves deliberately.
    """
    if not (gone := roster.host(host)):
        return roster
    roster = replace(roster, hosts=tuple(h for h in roster.hosts if h is not gone))
    if group := roster.group_of(host):
        roster = report_exit(roster, lost_exit(group, gone, detail), witness)
    roster = replace(roster, last_result=result or roster.last_result)
    if roster.last_result and not roster.groups and len(roster.hosts) < gone.layout.nodes:
        return _dismiss(roster, roster.last_result)
    return roster


def _dismiss(roster: Roster, result: LaunchResult) -> Roster:
    return replace(roster, hosts=tuple(replace(h, result=h.result or result) for h in roster.hosts))


# Decisions -----------------------------------------------------------------------------------------


def lost_exit(group: Group, host: Host, detail: str) -> HostExit:
    """Return the report for a host that can no longer take part in its group."""
    return HostExit(host.id, host.layout.ranks_of(group.hosts.index(host.id))[0], -signal.SIGKILL, detail, "lost")


def root_cause(group: Group) -> HostExit:
    """Return the exit that most likely ended a group. Reports arrive in no meaningful order."""

    def priority(e: HostExit) -> tuple[bool, ...]:
        return (
            e.code not in (EXIT_REFUSED, EXIT_UNSAVED),
            e.cause != "lost",
            e.cause != "again",
            e.cause != "requested",
            restart_policy.peer_grace_s(e.code) is None,
            e.cause == "peer",
            e.code >= 0,
            e.detail.startswith(PEER_FAILED),
            e.code == EXIT_OK,
        )

    return min(sorted(group.exits, key=lambda e: e.rank), key=priority)


def counts_as_failure(group: Group) -> bool:
    """Return whether the end of a group counts towards giving up. Losses and requested stops or kills don't."""
    return not group.is_draining and root_cause(group).cause in ("exit", "peer")


def after_ending(group: Group, host: str, streak: FailureStreak) -> RestartDecision:
    """Decide whether and when a host of a dissolved group is ready for another one.

    Args:
        group: The dissolved group.
        host: The host's id.
        streak: The consecutive failures of this host's groups, including this one.
    """
    cause = root_cause(group)
    if cause.cause == "lost":
        return RestartDecision("restart", "lost a host", 0.0)
    if cause.cause == "again":
        return RestartDecision("restart", "starting the script again", 0.0)
    decision = restart_policy.after_exit(cause.code, streak, chaos=cause.cause == "requested")
    if group.is_draining and decision.outcome in ("stopped", "restart", "given up"):
        return RestartDecision("restart", f"{restart_policy.describe_exit(cause.code)} after a host was stopped", 0.0)
    is_spared = cause.host != host and streak.count < restart_policy.MAX_FAILURES + MAX_EJECTED_HOSTS
    if decision.outcome == "given up" and is_spared:  # one bad host must not take its whole group along
        reason = f"{restart_policy.describe_exit(cause.code)}; consecutive failure {streak.count} {streak.where}"
        return RestartDecision("restart", reason, restart_policy.backoff_s(streak.count))
    return decision


def watched_hosts(roster: Roster, host: str, late: Collection[str]) -> list[Host]:
    """Return the hosts that a host probes.

    It probes the next one in the roster and in its group, which keeps the total linear in the number of hosts. When one
    of those is late it probes all, so that a lost rack is found at once. A ready host also probes the other ready ones.

    Args:
        roster: The current roster.
        host: The host's id.
        late: The ids of the hosts that haven't answered their last probe.
    """
    if not (me := roster.host(host)):
        return []
    group = roster.group_of(host)
    rings = [[h.id for h in roster.hosts], *([[*group.hosts]] if group else [])]
    successors = {ring[(ring.index(host) + 1) % len(ring)] for ring in rings}
    is_alarmed = not successors.isdisjoint(late)
    others = [h for h in roster.hosts if h is not me]
    return [h for h in others if is_alarmed or h.id in successors or (me.store_port and h.store_port)]


def waiting_reason(roster: Roster, me: Host, unreachable: Collection[str]) -> str:
    """Return why a ready host is in no group."""
    if len(roster.groups) >= me.layout.groups:
        return f"this host is a spare: all groups (--groups {me.layout.groups}) have their hosts"
    free = [h for h in roster.unplaced() if h.layout == me.layout]
    cut_off = [h.name for h in free if h.id in unreachable]
    if len(free) - len(cut_off) >= me.layout.nodes:
        return "waiting for the other free hosts to become ready"
    parts = [f"waiting for hosts: {len(free) - len(cut_off)} of the {me.layout.nodes} that a group needs are free"]
    parts += [f"cannot reach {', '.join(cut_off)}"] if cut_off else []
    return "; ".join([*parts, *[f"{h.name} has {h.layout}" for h in roster.hosts if h.layout != me.layout][:1]])
