"""Detection of lost hosts, by network probes and by heartbeats in the shared files.

    machines/alive/ID     touched every second by the launcher with this id

A host is lost only if both are silent. A checkpoint can stall a healthy host's file system client, and a host that is
cut off from the network must not remove all the others. A probe asks a `Listener` for its name, which is that id.
"""

import contextlib
import math
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import PROBE, Dialer
from outlast.core.network.keys import JobKey
from outlast.core.network.listener import Listener
from outlast.errors import UserError
from outlast.launch.multinode.roster import Host
from outlast.launch.multinode.shared_files import SharedFiles
from outlast.utils.files import file_heartbeat
from outlast.utils.files.owner_death import OwnerTimeout, Silence, is_dead
from outlast.utils.host.sockets import listen

PROBE_INTERVAL_S = 0.25
PROBE_TIMEOUT_S = 1.0
MIN_LOST_S = 3.0
"""Minimum silence after which a host counts as lost: three missed heartbeats."""
_MAX_CONCURRENT_PROBES = 64


@dataclass(frozen=True)
class Liveness:
    """What one host has observed of another.

    Attributes:
        unreachable_s: How long it hasn't answered probes, or 0 if it answered the last one.
        silence: Its heartbeat file's last timestamp, and for how long that hasn't changed either.
    """

    unreachable_s: float = 0.0
    silence: Silence[float | None] = field(default=Silence(None))

    def after_missed_probe(self, heartbeat: float | None, elapsed_s: float) -> "Liveness":
        """Return a copy updated with a missed probe. Time in which the observer itself was stalled doesn't count."""
        elapsed_s = min(elapsed_s, PROBE_INTERVAL_S + PROBE_TIMEOUT_S)
        return Liveness(self.unreachable_s + elapsed_s, self.silence.after_read(heartbeat, elapsed_s))

    def is_lost(self, limit_s: float) -> bool:
        """Return whether the host has been silent for more than `limit_s`. Missed probes can add up to exactly that."""
        return is_dead(OwnerTimeout(silence=math.nextafter(limit_s, math.inf)), silence=self.silence.duration)


def answers(key: JobKey, host: Host) -> bool:
    """Return whether a host's launcher answers a probe."""
    try:
        Dialer(key).connect(Endpoint((host.address, host.port)), host.id, PROBE, PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


class LivenessMonitor:
    """Shows that this host is alive and observes others, in threads, so that a busy event loop affects neither.

    Args:
        files: The files that all launchers share.
        key: The job's key.
        host: This host's id.
        address: This host's address.
        ports: The ports to choose from. Default: any.
    """

    def __init__(self, files: SharedFiles, key: JobKey, host: str, address: str, ports: Sequence[int] = ()) -> None:
        self.watched: Sequence[Host] = ()
        """The hosts to observe. The caller replaces it."""
        self.observed: Mapping[str, Liveness] = {}
        """The result of the last round of probes, by host id."""
        self._id = host
        self._files = files
        files.create(f"alive/{host}", "")
        self._key = key
        sock = listen(address, ports)
        self.port: int = sock.getsockname()[1]
        self.listener = Listener(sock, host, key)
        self._closed = threading.Event()
        for target in (self._touch, self._observe):
            threading.Thread(target=target, name="liveness", daemon=True).start()

    def _touch(self) -> None:
        while not self._closed.wait(file_heartbeat.INTERVAL_S):
            with contextlib.suppress(OSError):  # the files may be briefly unavailable
                self._files.touch(f"alive/{self._id}", "")

    def _observe(self) -> None:
        observed_at = time.monotonic()
        with ThreadPoolExecutor(_MAX_CONCURRENT_PROBES) as probes:
            while not self._closed.wait(PROBE_INTERVAL_S):
                hosts = self.watched
                answered = [*probes.map(partial(answers, self._key), hosts)]
                previous, observed_at = observed_at, time.monotonic()
                self.observed = {
                    host.id: Liveness() if is_up else self._after_missed_probe(host.id, observed_at - previous)
                    for host, is_up in zip(hosts, answered, strict=True)
                }

    def _after_missed_probe(self, host: str, elapsed_s: float) -> Liveness:
        before = self.observed.get(host, Liveness())
        try:
            return before.after_missed_probe(self._files.touched_at(f"alive/{host}"), elapsed_s)
        except (OSError, UserError):  # says nothing about the other host
            return Liveness(before.unreachable_s + elapsed_s)

    def close(self) -> None:
        """Stop answering and observing, and remove the heartbeat file."""
        self._closed.set()
        self.listener.close()
        with contextlib.suppress(OSError):
            self._files.remove(f"alive/{self._id}")
