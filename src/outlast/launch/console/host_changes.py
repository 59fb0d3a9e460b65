"""The lines that report each arrival, loss and return of a host in a pool."""

from collections.abc import Collection, Iterator

from outlast.core.events import kinds
from outlast.core.events.checks import group_number
from outlast.core.events.left_out import is_about_writer
from outlast.utils.messages.formatting import pluralize

_DEPARTURES = {"stopped": "has left", "left_out": "is left out because of its link"}


class HostChanges:
    """Follows the steps of one of a launcher's groups, and describes how the hosts that take part change.

    A host has arrived once it takes part in a step, because it drops out of the quorums again while it heals. It has
    gone as soon as a quorum lacks it, which can be long before the next step.

    Args:
        local_groups: The numbers of the launcher's own groups, which the caller keeps up to date.
    """

    def __init__(self, local_groups: Collection[int]) -> None:
        self._local_groups = local_groups
        self._followed = ""
        """The member whose events count. Those of several would arrive out of order."""
        self._hosts: dict[str, str] = {}
        """The host of each member."""
        self._training = set[str]()
        self._gone = set[str]()
        """The hosts and groups whose departure has been reported."""
        self._reloading = set[int | None]()
        """The groups that restart together after a change of leader, until they train again. Their hosts stay."""

    def add(self, event: kinds.Event) -> Iterator[str]:
        """Record an event of any kind, and yield its lines."""
        if event.get("group") not in self._local_groups:
            return
        writer = f"g{event.get('group')}:{event.get('life')}"
        match event["kind"]:
            case "quorum":
                self._hosts |= event.get("hosts", {})
                if writer == self._followed:
                    yield from self._departures(event)
            case "commit" if self._followed in ("", writer):
                members = event.get("by") or ()
                if event["group"] in map(group_number, members):
                    self._followed = writer
                    yield from self._arrivals(members)
            case "left_out" if is_about_writer(event) and writer == self._followed:
                self._stop_following()
            case "handover" if not event["is_lost"] and writer == self._followed:
                self._reloading = {*map(group_number, self._training)}
            case "died" if event["group"] == group_number(self._followed):
                self._stop_following()

    def _stop_following(self) -> None:
        self._training = {name for name in self._training if group_number(name) != group_number(self._followed)}
        self._followed = ""
        if not any(map(self._is_local, self._training)):  # this host misses what happens from now on
            self._gone |= {self._hosts.get(name, "") for name in self._hosts if self._is_local(name)}
            self._training.clear()

    def _arrivals(self, members: Collection[str]) -> Iterator[str]:
        """Yield the lines for a step. A host that is new itself doesn't report those that were there before it."""
        before = self._training or {name for name in members if not self._is_local(name)}
        self._training = before | {*members}
        arrived = {name for name in self._training - before if group_number(name) not in self._reloading}
        self._reloading -= {*map(group_number, members)}
        for subject, (_, total) in self._changes(arrived, before).items():
            yield f"{subject} {'is back' if subject in self._gone else 'joined'}; {total} training"

    def _departures(self, quorum: kinds.Quorum) -> Iterator[str]:
        missing = self._training - quorum["members"].keys()
        self._training -= missing
        for subject, (member, total) in self._changes(missing, self._training).items():
            self._gone.add(subject)
            if (departure := quorum.get("departures", {}).get(member, "")) != "finished":
                yield f"{subject} {_DEPARTURES.get(departure, 'was lost')}; {total} left"

    def _changes(self, members: Collection[str], others: Collection[str]) -> dict[str, tuple[str, str]]:
        """Return what has come or gone with some members -> one of those, and a total such as "2 hosts are".

        That is a member's host, or only its group if the host also has one of the `others`.
        """
        changes = dict[str, tuple[str, str]]()
        for member in sorted(members if others else ()):
            host = self._hosts.get(member, "")
            if host and host not in map(self._hosts.get, others):
                changes[host] = member, _count(len({*map(self._hosts.get, self._training)}), "host")
            elif not self._is_local(member):  # the launcher has its own lines about those
                group = member.partition(":")[0]
                changes[f"{group} on {host}" if host else group] = member, _count(len(self._training), "group")
        return changes

    def _is_local(self, member: str) -> bool:
        return group_number(member) in self._local_groups


def _count(number: int, noun: str) -> str:
    return f"{pluralize(number, noun)} {'is' if number == 1 else 'are'}"
