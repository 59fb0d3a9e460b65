"""An estimate of how long a step takes with some of the groups, and each one's part of the all-reduce.

Each host has a link with one rate for sending and one for receiving, which all paths to other hosts share. A single
path may be slower than that. In an all-reduce, a group sends each peer that peer's part of its gradients (the
reduce-scatter), and then the mean of its own part (the all-gather). Parts affect neither the order of a sum nor a
codec's blocks.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from outlast.core.replication.protocol.division.piece_costs import SplitInfo, transfer_us
from outlast.core.replication.protocol.division.splitting import divide_step
from outlast.core.replication.protocol.links.measurements import PayloadSizes
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules

BEST_PACKED_PERCENT = 40
"""What packing leaves of a gradient of mixed precision. It is assumed until an exchange has been measured."""
MAX_WEIGHT = 16
"""The weight of the largest part of an all-reduce."""
MIN_PARTS_GAIN = 0.1
"""The fraction of an all-reduce's time that unequal parts must save."""

Path = tuple[str, str]
"""A sender and a receiver."""


@dataclass(frozen=True)
class Network:
    """The rates of the hosts' links, in bytes per second. A link that isn't listed has no known limit.

    Attributes:
        links: Member -> the link of its host. A member that isn't listed has a link of its own, under its name.
        send_rates: Link -> what it can send to all others together.
        receive_rates: Link -> what it can receive from all others together.
        slow_paths: The rates of the paths that are far slower than the links at their ends.
    """

    links: Mapping[str, str]
    send_rates: Mapping[str, float] = field(default_factory=dict)
    receive_rates: Mapping[str, float] = field(default_factory=dict)
    slow_paths: Mapping[Path, float] = field(default_factory=dict)

    @classmethod
    def from_reports(cls, members: Sequence[MemberInfo]) -> "Network":
        """Return the network that explains the members' measurements.

        A link is at least as fast as the sum of the paths that were measured through it at the same time: those of the
        groups that take part, or those of one probe.
        """
        network = cls({m.name: m.link for m in members if m.link})
        link = network.link
        candidates = {m.name for m in members if m.is_candidate}
        participants = [m for m in members if not m.is_candidate]
        exchange = {
            (m.name, peer): rate for m in participants for peer, rate in m.send_rates.items() if peer not in candidates
        }
        simultaneous = [exchange, *(_probed_paths(m) for m in members if m.is_candidate)]
        send_rates = _highest_totals(simultaneous, lambda path: link(path[0]))
        receive_rates = _highest_totals(simultaneous, lambda path: link(path[1]))
        slow_paths: dict[Path, float] = {}
        for paths in simultaneous:
            num_from = Counter(link(sender) for sender, _ in paths)
            num_to = Counter(link(receiver) for _, receiver in paths)
            for path, rate in paths.items():
                source, target = map(link, path)
                if rate < min(send_rates[source] / num_from[source], receive_rates[target] / num_to[target]) / 2:
                    slow_paths[path] = rate
        return replace(network, send_rates=send_rates, receive_rates=receive_rates, slow_paths=slow_paths)

    def link(self, name: str) -> str:
        """Return the link that a member shares with the other groups on its host."""
        return self.links.get(name, name)

    def by_link(self, names: Iterable[str]) -> Collection[Sequence[str]]:
        """Return some members, divided into those that share a link."""
        neighbors = defaultdict[str, list[str]](list)
        for name in names:
            neighbors[self.link(name)].append(name)
        return neighbors.values()

    def send_rate(self, name: str) -> float:
        """Return what a member's link can send."""
        return self.send_rates.get(self.link(name), math.inf)

    def receive_rate(self, name: str) -> float:
        """Return what a member's link can receive."""
        return self.receive_rates.get(self.link(name), math.inf)

    def rate(self, name: str) -> float:
        """Return the rate of the slower direction of a member's link."""
        return min(self.send_rate(name), self.receive_rate(name))

    def download_rate(self, name: str, donors: Collection[str]) -> float:
        """Return what a member can receive from some others together."""
        if self.link(name) in map(self.link, donors):
            return math.inf
        return min(self.receive_rate(name), sum(self.send_rate(first) for first, *_ in self.by_link(donors)))


def _probed_paths(member: MemberInfo) -> dict[Path, int]:
    outgoing = {(member.name, peer): rate for peer, rate in member.send_rates.items()}
    incoming = {(peer, member.name): rate for peer, rate in member.receive_rates.items()}
    return outgoing | incoming


def _highest_totals(simultaneous: Iterable[Mapping[Path, int]], link_of: Callable[[Path], str]) -> dict[str, float]:
    """Return the highest total rate of the paths through each link."""
    highest = defaultdict[str, float](float)
    for paths in simultaneous:
        totals = Counter[str]()
        for path, rate in paths.items():
            totals[link_of(path)] += rate
        for link, total in totals.items():
            highest[link] = max(highest[link], total)
    return dict(highest)


@dataclass(frozen=True)
class StepTime:
    """The expected duration of a step.

    Attributes:
        compute_s: The time until the last group has computed its microbatches.
        exchange_s: The time that the all-reduce takes after that.
    """

    compute_s: float
    exchange_s: float

    @property
    def total_s(self) -> float:
        """The whole duration."""
        return self.compute_s + self.exchange_s


@dataclass(frozen=True)
class StepModel:
    """What the duration of a step depends on, apart from the groups that take part.

    Attributes:
        network: The links.
        sizes: What the groups send.
        packed_fraction: What packing leaves of a gradient.
        paces: Member -> its microseconds per microbatch.
        split: The most limiting of the groups' reports on pieces, or None if they can't compute any.
        rules: The protocol's settings.
        term_size: The number of microbatches in a term.
        slowdown: How many times as long as its bytes suggest an all-reduce has been seen to take.
        overlap_s: How much of an all-reduce has been seen to pass during the computation.
    """

    network: Network
    sizes: PayloadSizes
    packed_fraction: float
    paces: Mapping[str, float]
    split: SplitInfo | None
    rules: ProtocolRules
    term_size: int
    slowdown: float = 1.0
    overlap_s: float = 0.0

    @classmethod
    def from_reports(
        cls, up_to_date: Sequence[MemberInfo], behind: Sequence[MemberInfo], rules: ProtocolRules
    ) -> "StepModel | None":
        """Return the model for a quorum's members, or None if no link or no pace has been measured."""
        members = [*up_to_date, *behind]
        sizes = next((m.sizes for m in up_to_date if m.sizes), None)
        if sizes is None or not any(m.send_rates for m in members) or not any(m.pace for m in members):
            return None
        splits = [m.split for m in up_to_date if m.split]
        split = min(splits, key=lambda info: (not info.obstacle, info.max_pieces), default=None)
        new_pace = 0.99 * min(m.pace for m in members if m.pace)  # as in `assign_microbatches`, it gets work first
        return cls(
            network=Network.from_reports(members),
            sizes=sizes,
            packed_fraction=(max(m.packed_percent for m in members) or BEST_PACKED_PERCENT) / 100,
            paces={m.name: m.pace or new_pace for m in members},
            split=split if len(splits) == len(up_to_date) else None,
            rules=rules,
            term_size=up_to_date[0].term_size,
        )

    def calibrated(self, names: Sequence[str], measured_s: float) -> "StepModel":
        """Return the model that comes closest to the time for which these groups really wait for their all-reduce.

        It never blames more than twice the transfers' time on the links, because a busy CPU delays an all-reduce too.
        """
        expected_s = self.estimate(names).exchange_s
        if measured_s > expected_s > 0:
            return replace(self, slowdown=min(2.0, measured_s / expected_s))
        return replace(self, overlap_s=min(max(0.0, expected_s - measured_s), self.backward_s))

    @property
    def backward_s(self) -> float:
        """The typical time of a backward pass, during which an all-reduce can begin."""
        return 2 / 3 * min(self.paces.values()) / 1e6

    def estimate(self, names: Sequence[str]) -> StepTime:
        """Return the expected duration of a step in which exactly these groups take part."""
        paces = {name: self.paces[name] for name in names}
        num_microbatches = self.rules.num_microbatches
        split = self._split_between(names)
        division = divide_step(num_microbatches, {}, paces, 0, self.term_size, [split])
        assignment = division.assignment
        compute_us = max(len(own) * paces[name] for name, own in assignment.items())
        if split and division.is_split:
            exchange_s = transfer_us(assignment, {}, num_microbatches, self.term_size, [split], compute_us) / 1e6
        else:
            exchange_s = self._all_reduce_s(self._count_terms(assignment), self.choose_weights(assignment))
        return StepTime(compute_us / 1e6, max(0.0, self.slowdown * exchange_s - self.overlap_s))

    def _split_between(self, names: Sequence[str]) -> SplitInfo | None:
        """Return what these groups would report on pieces, which have equal parts."""
        if self.split is None:
            return None
        hosts = self.network.by_link(names)
        loads = [(len(local) * (len(names) - len(local)), self.network.rate(local[0])) for local in hosts]
        loads += [(1, rate) for _, rate in self._slow_paths(names)]
        us_per_byte = 1e6 * self.packed_fraction * max(num_paths / rate for num_paths, rate in loads) / len(names)
        piece_us = round(self.sizes.update_bytes * us_per_byte)
        return replace(
            self.split,
            piece_us=piece_us,
            is_checked=True,
            overlap_us=max(1, piece_us) if self.split.overlap_us else 0,
            term_saving_us=piece_us - round(self.sizes.term_bytes * us_per_byte),
        )

    def _slow_paths(self, names: Iterable[str]) -> list[tuple[Path, float]]:
        members = set(names)
        return [(path, rate) for path, rate in self.network.slow_paths.items() if members.issuperset(path)]

    def _count_terms(self, assignment: Mapping[str, frozenset[int]]) -> dict[str, int]:
        """Return how many gradients each group sends. The group with a step's first terms sends their sum."""
        terms: dict[str, int] = {}
        for name, microbatches in assignment.items():
            count = sum(microbatch < self.rules.num_microbatches for microbatch in microbatches) // self.term_size
            terms[name] = count if self.rules.has_shares and 0 not in microbatches else min(1, count)
        return terms

    def choose_weights(self, assignment: Mapping[str, frozenset[int]]) -> dict[str, int]:
        """Return the relative size of each group's part, for the shortest all-reduce of whole terms.

        The parts are equal unless all links are known, and one of a few other divisions is clearly faster.
        """
        equal = dict.fromkeys(assignment, 1)
        rates = {name: self.network.rate(name) for name in assignment}
        fastest = max(rates.values())
        if math.isinf(fastest) or len(self.network.by_link(assignment)) == 1 or not self.rules.has_shares:
            return equal
        terms = self._count_terms(assignment)
        by_rate = {name: round(MAX_WEIGHT * rate / fastest) for name, rate in rates.items()}
        only_fast = {name: int(rate > fastest / 2) for name, rate in rates.items()}
        only_working = {name: min(1, count) for name, count in terms.items()}
        others = [weights for weights in (by_rate, only_fast, only_working) if any(weights.values())]
        best = min(others, key=lambda weights: self._all_reduce_s(terms, weights))
        is_faster = self._all_reduce_s(terms, best) < (1 - MIN_PARTS_GAIN) * self._all_reduce_s(terms, equal)
        return best if is_faster else equal

    def _all_reduce_s(self, terms: Mapping[str, int], weights: Mapping[str, int]) -> float:
        """Return the duration of an all-reduce, given how many gradients each group sends, and its relative part."""
        hosts = self.network.by_link(terms)
        if len(hosts) == 1:
            return 0.0
        total_weight = sum(weights.values())
        total_terms = sum(terms.values())
        parts = {name: weight / total_weight for name, weight in weights.items()}
        # For each link and slow path: its rate, and the gradients that it carries in each of the two phases.
        loads = list[tuple[float, float, float]]()
        for local in hosts:
            part = sum(weights[name] for name in local) / total_weight
            own_terms = sum(terms[name] for name in local)
            num_remote = len(parts) - len(local)
            loads.append((self.network.send_rate(local[0]), own_terms * (1 - part), num_remote * part))
            loads.append(
                (self.network.receive_rate(local[0]), (total_terms - own_terms) * part, len(local) * (1 - part))
            )
        for (sender, receiver), rate in self._slow_paths(terms):
            loads.append((rate, terms[sender] * parts[receiver], parts[sender]))

        # With one chunk, the all-gather follows the reduce-scatter. With many, the two run at the same time.
        scatter = max(scattered / rate for rate, scattered, _ in loads)
        gather = max(gathered / rate for rate, _, gathered in loads)
        together = max((scattered + gathered) / rate for rate, scattered, gathered in loads)
        seconds_per_byte = together + (scatter + gather - together) / self.sizes.num_chunks
        return seconds_per_byte * self.sizes.term_bytes * self.packed_fraction
