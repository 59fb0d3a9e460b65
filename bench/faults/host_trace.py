"""Traces of the hosts of a pool: reads them, draws them at random, and computes their capacity.

A trace file has one line per change, in time order: `milliseconds,add or remove,node`. That is the format of the spot
instance traces of Thorpe et al., "Bamboo" (NSDI 2023, github.com/uclasystem/bamboo).
"""

import math
import random
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path

MINUTE_S, HOUR_S = 60.0, 3600.0

# These values approximate pools of eight hosts in Bamboo's trace of 32 EC2 P3 spot instances.
DRAWN_DURATION_S = 11 * HOUR_S
LOSSES_PER_HOST_S = 0.61 / HOUR_S
LIVE_FRACTION = 0.75
DOUBLE_LOSS_PROBABILITY = 0.2
"""The probability that a preemption takes two hosts instead of one."""
MEAN_ABSENCE_S = 13 * MINUTE_S
"""The mean time until a host returns, except during a shortage."""
MEAN_ABSENCE_IN_SHORTAGE_S = 4 * HOUR_S
MEAN_SHORTAGE_S = 4 * HOUR_S
MEAN_TIME_BETWEEN_SHORTAGES_S = 8 * HOUR_S


class TraceError(Exception):
    """A trace can't be read or replayed."""


@dataclass(frozen=True)
class Change:
    """The addition or removal of a host."""

    time_s: float
    host: int
    is_added: bool


@dataclass(frozen=True)
class Trace:
    """The changes of a pool, in time order. The pool is empty before the additions at time 0."""

    changes: Sequence[Change]
    duration_s: float

    @property
    def num_removals(self) -> int:
        """The number of times that a host is removed."""
        return sum(not change.is_added for change in self.changes)

    def truncated(self, duration_s: float) -> "Trace":
        """Return the trace's first `duration_s` seconds, or all of it if it is shorter."""
        changes = [change for change in self.changes if change.time_s <= duration_s]
        return Trace(changes, min(duration_s, self.duration_s))

    def live_hosts(self) -> list[tuple[float, int]]:
        """Return the time of each change, and the number of hosts after it."""
        counts = accumulate(1 if change.is_added else -1 for change in self.changes)
        return [(change.time_s, count) for change, count in zip(self.changes, counts, strict=True)]

    def host_seconds(self, until_s: float) -> float:
        """Return the sum of the times for which the hosts were live, from time 0 to `until_s`."""
        total_s = 0.0
        for change in self.truncated(until_s).changes:
            remaining_s = until_s - change.time_s
            total_s += remaining_s if change.is_added else -remaining_s
        return total_s


def read_trace(path: Path, num_hosts: int, seed: int) -> Trace:
    """Read a trace file, and return a random pool of `num_hosts` of its hosts.

    There are as many slots as the file ever has nodes at once. Each added node takes a random empty slot, and the first
    `num_hosts` slots are the pool's hosts. Times count from the pool's first addition.

    Raises:
        TraceError: The file is unreadable or invalid, or it has too few nodes.
    """
    nodes = _read_nodes(path)
    num_slots = max((count for _, count in nodes.live_hosts()), default=0)
    if num_slots < num_hosts:
        raise TraceError(f"{path} has at most {num_slots} nodes at once: expected one for each of {num_hosts} hosts")
    rng = random.Random(seed)
    empty_slots = list(range(num_slots))
    slot_of_node: dict[int, int] = {}
    changes: list[Change] = []
    for change in nodes.changes:
        if change.is_added:
            slot = empty_slots.pop(rng.randrange(len(empty_slots)))
            slot_of_node[change.host] = slot
        else:
            slot = slot_of_node.pop(change.host)
            empty_slots.append(slot)
        if slot < num_hosts:
            changes.append(replace(change, host=slot))
    start_s = changes[0].time_s
    if start_s == nodes.duration_s:
        raise TraceError(f"{path} ends when the pool gets its first host: expected a line with a later time")
    return Trace([replace(change, time_s=change.time_s - start_s) for change in changes], nodes.duration_s - start_s)


def _read_nodes(path: Path) -> Trace:
    """Return the trace of all nodes in a file, which are numbered in the order of their first addition."""
    try:
        lines = path.read_text(encoding="utf-8-sig", errors="replace").splitlines()
    except OSError as e:
        raise TraceError(f"can't read {path}: {e.strerror}") from None
    numbers: dict[str, int] = {}
    live_nodes: set[str] = set()
    changes: list[Change] = []
    last_time_s = 0.0
    for line_number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        found = f"{path}, line {line_number} is {line[:60]!r}"
        fields = re.fullmatch(r"(\d{1,15}),(add|remove),([^,]+)", line.strip())
        if not fields:
            raise TraceError(f"{found}: expected `milliseconds,add or remove,node`")
        time_s, is_added, node = int(fields[1]) / 1000, fields[2] == "add", fields[3]
        if time_s < last_time_s:
            raise TraceError(f"{found}, which is earlier than the line before it: sort the lines by time")
        if is_added and node in live_nodes:
            raise TraceError(f"{found}, but that node is already present: expected its removal first")
        if not is_added and node not in live_nodes:
            raise TraceError(f"{found}, but that node isn't present: expected its addition first")
        if is_added:
            live_nodes.add(node)
        else:
            live_nodes.remove(node)
        changes.append(Change(time_s, numbers.setdefault(node, len(numbers)), is_added))
        last_time_s = time_s
    return Trace(changes, last_time_s)


def draw_trace(num_hosts: int, seed: int) -> Trace:
    """Draw a trace of spot instances, whose rate of losses and fraction of live hosts are within 5% of Bamboo's."""
    rng = random.Random(seed)
    while True:
        trace = _simulate_pool(num_hosts, rng)
        host_seconds = trace.host_seconds(trace.duration_s)
        has_typical_losses = math.isclose(trace.num_removals / host_seconds, LOSSES_PER_HOST_S, rel_tol=0.05)
        has_typical_size = math.isclose(host_seconds / trace.duration_s / num_hosts, LIVE_FRACTION, rel_tol=0.05)
        if has_typical_losses and has_typical_size:
            return trace


def _simulate_pool(num_hosts: int, rng: random.Random) -> Trace:
    """Return a random trace in which all hosts are live at first.

    Hosts are lost at a constant rate. They return within minutes, except during shortages that affect the whole pool.
    All waiting times are exponentially distributed.
    """
    live, absent = list(range(num_hosts)), list[int]()
    changes = [Change(0.0, host, is_added=True) for host in live]
    time_s, is_shortage = 0.0, False
    while True:
        rates = {
            "loss": len(live) * LOSSES_PER_HOST_S / (1 + DOUBLE_LOSS_PROBABILITY),
            "return": len(absent) / (MEAN_ABSENCE_IN_SHORTAGE_S if is_shortage else MEAN_ABSENCE_S),
            "supply changes": 1 / (MEAN_SHORTAGE_S if is_shortage else MEAN_TIME_BETWEEN_SHORTAGES_S),
        }
        time_s += rng.expovariate(sum(rates.values()))
        if time_s > DRAWN_DURATION_S:
            return Trace(changes, DRAWN_DURATION_S)
        (event,) = rng.choices(list(rates), weights=list(rates.values()))
        if event == "loss":
            num_lost = 2 if rng.random() < DOUBLE_LOSS_PROBABILITY else 1
            for host in rng.sample(live, min(num_lost, len(live))):
                live.remove(host)
                absent.append(host)
                changes.append(Change(time_s, host, is_added=False))
        elif event == "return":
            host = absent.pop(rng.randrange(len(absent)))
            live.append(host)
            changes.append(Change(time_s, host, is_added=True))
        else:
            is_shortage = not is_shortage
