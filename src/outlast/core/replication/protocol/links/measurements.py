"""What a group knows about its paths to the other groups, and reports in its quorum requests.

A group that takes part measures its real exchanges. One that doesn't, because it has just arrived or is left out, sends
probes instead. A path that nobody has measured, such as one within a host or in a sandbox without TCP statistics, has
no rate, and counts as infinitely fast.
"""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_high, median_low

WINDOW_S = 10.0
"""The time over which exchanges are measured before they are reported, so that a short disturbance changes nothing."""
MIN_EXCHANGES = 3
"""The fewest exchanges in that window."""
LONG_WAIT_S = 60.0
"""An exchange for which a group has waited this long is reported by itself, and at once."""
MAX_MEASURED_GROUPS = 32
"""The most groups that report their rates, because a quorum has one for each pair."""
MAX_WAITING = 8
"""The most groups that are left out whose addresses a group passes on."""
WAITING_S = 180.0
"""How long a group that is left out counts as alive after its last quorum."""
FORGIVING_S = 600.0
"""The time after which one of a group's repeated absences no longer counts."""


@dataclass(frozen=True)
class PayloadSizes:
    """The sizes of what rank 0 of a group sends, before packing.

    Attributes:
        term_bytes: A gradient as it travels in an all-reduce.
        num_chunks: The number of chunks in which it does.
        update_bytes: An update that a lagging group replays.
        state_bytes: The training state.
        num_cached: How many updates a donor keeps for a lagging group.
    """

    term_bytes: int
    num_chunks: int
    update_bytes: int
    state_bytes: int
    num_cached: int


@dataclass(frozen=True)
class ExchangeTraffic:
    """What one all-reduce has sent to other hosts.

    Attributes:
        sent: Member -> the bytes that have reached it, and the seconds for which they have waited for the network.
        packed_percent: What packing has left of the messages.
        wait_us: The time from this group's last microbatch to the end of the all-reduce.
    """

    sent: Mapping[str, tuple[int, float]]
    packed_percent: int
    wait_us: int


@dataclass(frozen=True)
class ProbeResult:
    """What a probe of the paths to some members has found. Rates are in bytes per second, with all paths in use.

    Attributes:
        send_rates: Member -> the rate from this group to it.
        receive_rates: Member -> the rate from it to this group.
        unreachable: Each member that this group can't connect to -> what has happened at which address.
        unreachable_from: Each member that can't connect to this group -> the same.
        took_s: The duration of the probe.
        local: The members that have no rate because they are on this host.
    """

    send_rates: Mapping[str, int] = field(default_factory=dict)
    receive_rates: Mapping[str, int] = field(default_factory=dict)
    unreachable: Mapping[str, str] = field(default_factory=dict)
    unreachable_from: Mapping[str, str] = field(default_factory=dict)
    took_s: float = 0.0
    local: Sequence[str] = ()

    @property
    def slower_rates(self) -> dict[str, int]:
        """Member -> the rate of the slower direction, where both are known."""
        names = self.send_rates.keys() & self.receive_rates.keys()
        return {name: min(self.send_rates[name], self.receive_rates[name]) for name in sorted(names)}


class LinkMeasurements:
    """A group's measurements. Its other public attributes are the fields of `MemberInfo` with the same names.

    Attributes:
        left_out_at: Since when this group has been left out, or None if it isn't.
    """

    def __init__(self) -> None:
        self.sizes: PayloadSizes | None = None
        self.send_rates: Mapping[str, int] = {}
        self.receive_rates: Mapping[str, int] = {}
        self.wait_us = 0
        self.packed_percent = 0
        self.is_candidate = False
        self.probed_rate = 0
        self.waiting_rates: Mapping[str, int] = {}
        self.waiting_neighbors: tuple[str, ...] = ()
        self.was_slow = False
        self.absences = 0
        self.waiting: Mapping[str, str] = {}
        self.left_out_at: float | None = None
        self._members: Collection[str] = ()
        self._exchanges = deque[tuple[float, ExchangeTraffic]]()
        self._forgiven_at = 0.0
        self._seen_waiting_at: dict[str, float] = {}

    def on_attempt(self, members: Collection[str], left_out: Mapping[str, str], now: float) -> None:
        """Record the groups of this one's next attempt, and the addresses of those that it leaves out."""
        self.is_candidate = False
        self.left_out_at = None
        self.receive_rates = {}
        self.waiting_rates = {}
        self.waiting_neighbors = ()
        if members != self._members:
            self._members = members
            self._exchanges.clear()
            self.wait_us = 0
        if left_out or self.waiting:
            self._seen_waiting_at |= dict.fromkeys(left_out, now)
            self._seen_waiting_at = {
                name: at for name, at in self._seen_waiting_at.items() if name not in members and now - at < WAITING_S
            }
            addresses = {**self.waiting, **left_out}
            known = [name for name in self._seen_waiting_at if name in addresses]
            self.waiting = {name: addresses[name] for name in known[:MAX_WAITING]}
        self._forgive(now)

    def on_exchange(self, traffic: ExchangeTraffic, now: float) -> None:
        """Record an all-reduce. Once there are enough with the same members, report their medians."""
        exchanges = self._exchanges
        if not self.sizes or len(self._members) > MAX_MEASURED_GROUPS:
            return
        exchanges.append((now, traffic))
        is_long = traffic.wait_us > 1e6 * LONG_WAIT_S
        if not is_long and (len(exchanges) < MIN_EXCHANGES or now - exchanges[0][0] < WINDOW_S):
            return
        window = [traffic] if is_long else [each for _, each in exchanges]
        exchanges.clear()
        min_bytes = self.sizes.term_bytes // (10 * len(self._members))  # fewer show only the path's latency
        earlier = {name: rate for name, rate in self.send_rates.items() if name in self._members}
        self.send_rates = earlier | _median_rates(window, min_bytes)
        self.wait_us = max(1, median_low(each.wait_us for each in window))
        self.packed_percent = median_low(each.packed_percent for each in window)

    def on_probe(self, to_active: ProbeResult, to_waiting: ProbeResult) -> None:
        """Replace the rates with those of probes to the groups that take part, and to others that are left out."""
        self.is_candidate = True
        self.send_rates = to_active.send_rates
        self.receive_rates = to_active.receive_rates
        self.waiting_rates = to_waiting.slower_rates
        self.waiting_neighbors = tuple(to_waiting.local)
        self.probed_rate = max(sum(to_active.slower_rates.values()), sum(self.waiting_rates.values()))
        self.wait_us = 0
        self._members = ()

    def on_left_out(self, is_slow: bool, now: float) -> None:
        """Record that a quorum has left this group out, because it `is_slow` or else because it can't connect."""
        if self.left_out_at is None:
            self.left_out_at = self._forgiven_at = now
            self.absences += 1
            self.was_slow |= is_slow and not self.is_candidate
        self.is_candidate = True
        self.waiting = {}
        self._members = ()
        self._forgive(now)

    def _forgive(self, now: float) -> None:
        if self.absences > 1 and now - self._forgiven_at > FORGIVING_S:
            self.absences -= 1
            self._forgiven_at = now


def _median_rates(exchanges: Collection[ExchangeTraffic], min_bytes: int) -> dict[str, int]:
    """Return the median rate to each member, over the exchanges that have sent it enough."""
    rates: dict[str, list[float]] = {}
    for exchange in exchanges:
        for name, (num_bytes, seconds) in exchange.sent.items():
            if num_bytes > min_bytes:
                rates.setdefault(name, []).append(num_bytes / max(seconds, 1e-3))  # the kernel counts in ticks
    return {name: max(1, round(median_high(each))) for name, each in rates.items()}
