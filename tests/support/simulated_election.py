"""Runs the launchers' own `Discovery` in virtual time, on a simulated store and network.

Each host has a thread, but only one of them runs at a time, so a seed determines the whole run.
"""

import contextlib
import heapq
import itertools
import math
import random
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from outlast.core.network.addresses import Endpoint
from outlast.core.replication.lighthouse.gateway_client import GatewayClient, Health
from outlast.launch.multinode import discovery
from outlast.launch.multinode.discovery import CONNECT_TIMEOUT_S, POLL_INTERVAL_S, Discovery
from outlast.launch.multinode.shared_files import MIN_WRITE_INTERVAL_S, REQUEST_TIMEOUT_S


@dataclass
class Host:
    """One launcher. It reaches the hosts on its own side of a partition, which begins at `Simulation.split_at`."""

    starts_at: float
    side: int = 0
    dies_at: float = math.inf
    serves_at: list[float] = field(default_factory=list)
    """The times of the polls after which it ran a lighthouse."""
    messages: list[str] = field(default_factory=list)
    launcher: Discovery | None = None


class HostEndedError(Exception):
    """Ends the thread of a host that dies, or outlives the simulation."""


class Simulation:
    """Hosts that share a store, which accepts one write per second to an object.

    Args:
        seed: Determines the latencies, the hosts' clocks, and whether a failed connection is refused or times out.
        hosts: The hosts, whose indices are their addresses.
    """

    def __init__(self, seed: int, *hosts: Host) -> None:
        self.rng, self.hosts, self.now = random.Random(seed), hosts, 0.0
        self.latency_s, self.split_at = 0.05, 0.0
        self.stalls: list[tuple[float, float]] = []
        """For each slow heartbeat, in order: the earliest time at which it is sent, and how long it takes."""
        self.outage = (0.0, 0.0)
        """The start and the end of a time in which every request fails."""
        self.objects: dict[str, tuple[str, float]] = {}
        self._connect_s = self.rng.choice([0.0, CONNECT_TIMEOUT_S])
        self._queue: list[tuple[float, int, threading.Event]] = []
        self._order, self._local = itertools.count(), threading.local()
        self._errors: list[Exception] = []

    def run(self, duration_s: float) -> None:
        """Run all hosts until a virtual time."""
        threads = [
            threading.Thread(
                target=self._run_host, args=(index, self._enqueue(host.starts_at), duration_s), daemon=True
            )
            for index, host in enumerate(self.hosts)
        ]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(GatewayClient, "check", lambda client, *_: self._check(client.address.endpoint.private))
            patch.setattr(discovery, "candidate_addresses", dict)
            patch.setattr(Discovery, "_repeat", lambda *_, **__: None)
            self._run_next()
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        if self._errors:
            raise self._errors[0]

    def servers(self, after: float = 0.0) -> list[int]:
        """Return the indices of the hosts that have run a lighthouse after some time."""
        return [index for index, host in enumerate(self.hosts) if host.serves_at and host.serves_at[-1] > after]

    def sleep(self, seconds: float) -> None:
        """Let the other hosts run."""
        turn = self._enqueue(self.now + seconds)
        self._run_next()
        turn.wait()
        if self.now > self._local.ends_at:
            raise HostEndedError

    def _enqueue(self, time_s: float) -> threading.Event:
        heapq.heappush(self._queue, (time_s, next(self._order), turn := threading.Event()))
        return turn

    def _run_next(self) -> None:
        if self._queue:
            self.now, _, turn = heapq.heappop(self._queue)
            turn.set()

    def _run_host(self, index: int, turn: threading.Event, duration_s: float) -> None:
        turn.wait()
        host, offset_s, ports = self.hosts[index], self.rng.uniform(-1e6, 1e6), itertools.count(1)
        self._local.host, self._local.ends_at = host, min(host.dies_at, duration_s)
        try:
            files: Any = SimulatedFiles(self)
            launcher: Any = Discovery(
                files, str(index), lambda address: Endpoint((address, next(ports))), lambda: self.now + offset_s
            )
            host.launcher, launcher._closed = launcher, SimpleNamespace(wait=self.sleep)
            launcher.watch(host.messages.append)
            while True:
                with contextlib.suppress(OSError):
                    if message := launcher.poll():
                        host.messages.append(message)
                if launcher.serving:
                    host.serves_at.append(self.now)
                self.sleep(POLL_INTERVAL_S)
        except HostEndedError:
            pass
        except Exception as e:
            self._errors.append(e)
        finally:
            self._run_next()

    def _check(self, address: tuple[str, int]) -> Health:
        target: Any = self.hosts[int(address[0])]
        if self.now > target.dies_at or (self.now > self.split_at and target.side != self._local.host.side):
            self.sleep(self._connect_s)
            raise ConnectionError
        if not target.launcher.serving or target.launcher.lighthouse.port != address[1]:
            raise ConnectionRefusedError
        return Health()


class SimulatedFiles:
    """One host's `SharedFiles` in the simulated store."""

    location, heartbeat_s, allows_partitions, is_remote = "the store", 10.0, False, True
    run_id = ""

    def __init__(self, simulation: Simulation) -> None:
        self._sim, self._objects = simulation, simulation.objects
        self._touched_at = -math.inf

    def open(self) -> str:
        return "token"

    def is_abandoned(self, name: str) -> bool:
        return not self.read(name)

    def read(self, name: str) -> str:
        if found := self._request(lambda: self._objects.get(name)):
            return found[0]
        raise FileNotFoundError(name)

    def touched_at(self, name: str) -> float:
        return self._request(lambda: self._objects[name][1])

    def create(self, name: str, text: str) -> bool:
        return self._request(lambda: self._objects.setdefault(name, (text, self._sim.now))[0] == text)

    def write(self, name: str, text: str) -> None:
        def put() -> bool:
            if name in self._objects and self._sim.now < self._objects[name][1] + 1.0:
                return False
            self._objects[name] = text, self._sim.now
            return True

        while not self._request(put):
            self._sim.sleep(self._sim.rng.uniform(1.0, 1.5))  # as after HTTP 429

    def touch(self, name: str, text: str) -> None:
        sim = self._sim
        if sim.now < self._touched_at + MIN_WRITE_INTERVAL_S:
            return
        self._touched_at = sim.now
        if sim.stalls and sim.now >= sim.stalls[0][0]:
            stall_s = sim.stalls.pop(0)[1]
            sim.sleep(min(stall_s, REQUEST_TIMEOUT_S))
            if stall_s > REQUEST_TIMEOUT_S:
                raise TimeoutError
        self.write(name, text)

    def _request(self, apply: Callable[[], Any]) -> Any:
        sim = self._sim
        sim.sleep(sim.latency_s * sim.rng.uniform(0.25, 0.75))
        if sim.outage[0] < sim.now < sim.outage[1]:
            raise ConnectionError
        result = apply()
        sim.sleep(sim.latency_s * sim.rng.uniform(0.25, 0.75))
        return result
