"""What a run's launchers have reported: which of them are running, on which hosts, and for how long."""

import math
from dataclasses import dataclass

from outlast.core.events import SILENCE_S, kinds
from outlast.core.events.launch_ends import LaunchEnd


@dataclass
class Launch:
    """One launcher. Times are Unix times.

    Attributes:
        t: The time of its `launch` event.
        started_at: When its process started.
        last_event_at: The time of its latest event.
        host: The name of its host. Releases up to 0.5.0 didn't report that.
        checkpoint_store: Its `checkpoint.store`, which those releases didn't report either.
        alive_at: The time of its latest heartbeat, which only a run with a store has.
        end: How it has ended, if it has reported that.
    """

    t: float
    started_at: float
    last_event_at: float
    host: str = ""
    checkpoint_store: str = ""
    alive_at: float = -math.inf
    end: LaunchEnd | None = None

    def was_running_at(self, t: float) -> bool:
        """Return whether it may have been running at a Unix time. Without heartbeats, only its end rules that out."""
        if self.end:
            return self.t <= t <= self.end.t
        return self.t <= t and (self.alive_at == -math.inf or t < self.last_event_at + SILENCE_S)


class Launchers:
    """The launchers of a run, by the names of their event files. Each file's events must be added in order."""

    def __init__(self) -> None:
        self.launches: dict[str, Launch] = {}
        self._lost = set[str]()
        """The launches whose hosts were lost, and which therefore write no `end` event."""

    def add(self, source: str, event: kinds.Event) -> None:
        """Record an event of any kind."""
        t = event["t"]
        if event["kind"] == "launch":
            started_at = min(t, event.get("started", t))
            self.launches[source] = Launch(t, started_at, t, event.get("host", ""), event.get("checkpoint_store", ""))
        elif event["kind"] == "lost":
            self._lost.add(event["launch"])
        if launch := self.launches.get(source):
            launch.last_event_at = max(launch.last_event_at, t)
            if event["kind"] == "alive":
                launch.alive_at = t
            elif event["kind"] == "end":
                launch.end = LaunchEnd.of(event)

    @property
    def latest(self) -> Launch | None:
        """The launcher that has started last."""
        return max(self.launches.values(), key=lambda launch: launch.t, default=None)

    @property
    def ends(self) -> list[LaunchEnd]:
        """The ends that launchers have reported."""
        return [launch.end for launch in self.launches.values() if launch.end]

    @property
    def unended(self) -> list[Launch]:
        """The launchers that are running, or have vanished without anybody reporting it."""
        return [launch for source, launch in self.launches.items() if not launch.end and source not in self._lost]

    @property
    def checkpoint_store(self) -> str:
        """The store of the latest launch, or ""."""
        return self.latest.checkpoint_store if self.latest else ""

    def reporting(self, now: float) -> list[Launch]:
        """Return the launchers that haven't ended, and whose last heartbeat is recent at a Unix time."""
        return [launch for launch in self.unended if now - launch.alive_at < SILENCE_S]

    def machine_seconds(self, last_event_at: float) -> float:
        """Return for how long the launchers have run in all.

        Args:
            last_event_at: The time of the run's latest event. It shows how long a launcher without heartbeats has run,
                unless another has started since.
        """
        total_s = 0.0
        for launch in self.launches.values():
            is_measured = launch.end or launch.alive_at > -math.inf or launch is not self.latest
            total_s += max(launch.last_event_at, 0.0 if is_measured else last_event_at) - launch.started_at
        return total_s
