"""A watcher that aborts an all-reduce when a peer leaves, and reports peers that send data as alive."""

import threading
from collections.abc import Callable, Collection

from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError, UnknownCallError
from outlast.core.replication.lighthouse.messages import FINISHED, LEFT_OUT, STOPPED_AS_ASKED

_NOTICES = {STOPPED_AS_ASKED: "stopped", LEFT_OUT: "left_out", FINISHED: "finished"}


class MembershipWatcher:
    """Listens in a thread for the lighthouse's notices that a peer has left, and aborts the all-reduce if one has.

    The lighthouse also learns of this process's death when that stream breaks.

    Args:
        client: The connection to the lighthouse, which `close` closes. Quorum requests should share it: gRPC starts a
            thread for each of them unless a stream keeps one running.
        name: This member's name.
        probe: The `Endpoint` at which this process listens until it exits.
        pause_s: The delay between connection attempts.
        interrupt: Called from the thread when a watched member leaves, with whether it has exited. Aborts the
            running all-reduce unless that ends by itself.
        sending: Returns the members that sent data within the given number of seconds.
    """

    def __init__(
        self,
        client: LighthouseClient,
        name: str,
        probe: str,
        pause_s: float,
        interrupt: Callable[[bool], None],
        sending: Callable[[float], Collection[str]] = lambda _: (),
    ) -> None:
        self._client = client
        self._name = name
        self._probe = probe
        self._pause_s = pause_s
        self._interrupt = interrupt
        self._changed = threading.Condition()
        self._departed: dict[str, tuple[str, int]] = {}
        self._with_notice: dict[str, str] = {}
        self._created = 0
        self._watched: Collection[str] = ()
        self._sending = sending
        self._peers: Collection[str] = ()
        self.was_disconnected = False
        """Whether the connection has failed since the last quorum, so that the lighthouse may be a new one."""
        self._closed = threading.Event()
        threading.Thread(target=self._run, name="attendance", daemon=True).start()
        threading.Thread(target=self._vouch, name="vouching", daemon=True).start()

    def reset(self) -> None:
        """Forget which peers have left. Call it before a quorum request, since the new quorum has only live groups."""
        with self._changed:
            self._departed = {}
            self._watched = ()

    def on_quorum(self, created_ns: int, peers: Collection[str]) -> None:
        """Record a new quorum and ignore departures that precede it, which a paused process may receive late.

        Args:
            created_ns: The Unix time at which the quorum was created.
            peers: The names of its other members.
        """
        self._peers = list(peers)
        self.was_disconnected = False
        with self._changed:
            self._created = created_ns
            self._with_notice = {name: notice for name, notice in self._with_notice.items() if name not in peers}
            self._departed = {
                name: (reason, after) for name, (reason, after) in self._departed.items() if not 0 < after < created_ns
            }

    def missing(self, members: Collection[str], wait_s: float = 0.0) -> str:
        """Start watching `members`, and return the name and reason of one that left since the quorum request, or "".

        Args:
            members: The members' names.
            wait_s: How long to wait for a departure, if one is expected.
        """

        def first() -> str:
            return next((f"{m.partition(':')[0]}: {self._departed[m][0]}" for m in members if m in self._departed), "")

        with self._changed:
            self._watched = members
            self._changed.wait_for(first, wait_s)
            return first()

    def departure_reasons(self) -> set[str]:
        """Return the reasons for which watched members have left since the quorum request."""
        with self._changed:
            return {reason for name, (reason, _) in self._departed.items() if name in self._watched}

    def has_left(self, member: str) -> bool:
        """Return whether a member has left since the quorum request."""
        return member in self._departed

    def has_left_with_notice(self, member: str) -> bool:
        """Return whether a member has been absent since it was asked to stop or was left out, or since it finished."""
        return member in self._with_notice

    def notices(self, members: Collection[str]) -> dict[str, str]:
        """Return the field `departures` of a `quorum` event, for those of some members that have left with notice."""
        return {name: notice for name in members if (notice := self._with_notice.get(name))}

    def close(self) -> None:
        """Close the connection and stop the threads."""
        self._closed.set()
        self._client.close()

    def _vouch(self) -> None:
        """Tell the lighthouse that peers whose data is arriving are alive.

        A slow link delays their heartbeats.
        """
        while not self._closed.wait(2 * self._pause_s):
            if members := self._sending(2 * self._pause_s):
                try:
                    self._client.vouch(self._name, members, 5 * self._pause_s)
                except UnknownCallError:
                    return
                except (LighthouseError, ValueError):  # a closed channel raises ValueError
                    continue

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                for name, reason, gone, after in self._client.attend(self._name, self._probe, self._peers):
                    with self._changed:
                        if reason in _NOTICES:
                            self._with_notice[name] = _NOTICES[reason]
                        if 0 < after < self._created:  # 0 comes from a lighthouse that has just started
                            continue
                        self._departed[name] = reason, after
                        is_watched = name in self._watched
                        self._changed.notify_all()
                    if is_watched:
                        self._interrupt(gone)
            except UnknownCallError:
                return  # torchft's lighthouse; all-reduces rely on their timeouts
            except (LighthouseError, ValueError):  # a closed channel raises ValueError
                self.was_disconnected = True
                self._closed.wait(self._pause_s)
