"""Balancing of a step by the sizes of its batches, so that no group waits for one that has drawn long sequences.

A microbatch that moves to another group is read twice, and may become a piece of its share. So the search starts from
the usual assignment, whose batches the groups have prefetched, and changes it only as far as the step gets shorter.

A batch's size is the number of elements in its tensors. The groups disregard the sizes in these cases:

- A group is healing, or an attempt at the step has failed.
- A group has several ranks, or its part of the step exceeds `MAX_MICROBATCHES` or `MAX_ELEMENTS`.
- The data has fixed shards, or the run has `check=False`.
- A transformers callback overrides `on_substep_end`, or a TRL trainer buffers generated completions.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from statistics import fmean
from typing import NamedTuple

from outlast.core.replication.protocol.division.pace import SizeModel
from outlast.core.replication.protocol.division.piece_costs import transfer_us
from outlast.core.replication.protocol.division.piece_ranges import has_whole_terms, later_pieces
from outlast.core.replication.protocol.division.splitting import MIN_GAIN, Division, expected_paces
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules

MAX_MICROBATCHES = 32
"""The most microbatches per group in a balanced step. The sizes of more even out by themselves."""
MAX_ELEMENTS = 1 << 26
"""The most elements in a group's batches of a balanced step, all of which it reads before its first microbatch."""
MAX_PARTNERS = 4
"""The number of groups with which the slowest tries to trade, which keeps the search short in a large pool."""
TOLERANCE = 0.01
"""The fraction of the slowest group's time that a trade must save."""

Assignment = Mapping[str, frozenset[int]]


def may_balance(active: Sequence[MemberInfo], usual: Division, model: SizeModel | None, rules: ProtocolRules) -> bool:
    """Return whether the sizes of a step's batches could lead to a better assignment."""
    if model is None or len(active) == 1 or usual.checks_order:
        return False
    if any(m.ranks > 1 or m.keeps_batches for m in active):
        return False
    most = max(map(len, usual.assignment.values()))
    if most > MAX_MICROBATCHES or most * model.typical_size > MAX_ELEMENTS:
        return False
    return most > rules.term_size or _can_split(active)


def balance(
    active: Sequence[MemberInfo], usual: Division, sizes: Sequence[int], model: SizeModel, rules: ProtocolRules
) -> Division:
    """Return a division that is expected to take clearly less time than the usual one, or else that one.

    Args:
        active: The groups, none of which holds a microbatch from an earlier attempt.
        usual: The division that disregards sizes.
        sizes: The size of each training microbatch's batch, or 0 if it has none.
        model: Converts sizes to times.
        rules: The run's rules.
    """
    if len(set(sizes) - {0}) < 2:
        return usual
    search = _Search(active, usual.assignment, sizes, model, rules)
    candidates = [] if usual.is_split else [*search.improvements(splits=False)]
    if _can_split(active):
        candidates += search.improvements(splits=True)
    best = min(candidates, key=search.step_us, default=usual)
    if search.step_us(best) >= (1 - MIN_GAIN) * search.step_us(usual):
        return usual
    if best.is_split and not any(m.split and m.split.is_checked for m in active):
        return replace(usual, checks_order=True)
    return best


def computing_order(own: frozenset[int], moved: frozenset[int], rules: ProtocolRules) -> list[int]:
    """Return a group's microbatches with the `moved` ones last, so that their batches are read in the meantime.

    The microbatches that autograd adds to each other stay consecutive.
    """
    if own.isdisjoint(moved):
        return sorted(own)
    later = later_pieces(own, rules.num_microbatches, rules.term_size)

    def is_postponed(microbatch: int) -> bool:
        first_of_piece = microbatch if microbatch in later else microbatch - microbatch % rules.term_size
        return microbatch >= rules.num_microbatches or first_of_piece in moved

    return sorted(sorted(own), key=is_postponed)


def _can_split(active: Sequence[MemberInfo]) -> bool:
    pace = max(m.pace for m in active)
    return all(m.split and m.split.pays_at(pace) for m in active)


class _Offer(NamedTuple):
    """Microbatches that one group could hand to another.

    Attributes:
        microbatches: The microbatches.
        saved_us: Their time on the group that has them.
        added_us: Their time on the other.
        pieces_us: The cost of the microbatches that follow them in their share, and become pieces without them.
    """

    microbatches: frozenset[int] = frozenset()
    saved_us: float = 0.0
    added_us: float = 0.0
    pieces_us: float = 0.0


class _Search:
    """Estimates the times of divisions, and looks for shorter ones. See `balance` for the arguments."""

    def __init__(
        self,
        active: Sequence[MemberInfo],
        usual: Assignment,
        sizes: Sequence[int],
        model: SizeModel,
        rules: ProtocolRules,
    ) -> None:
        self._usual = usual
        self._rules = rules
        self._paces = expected_paces({m.name: m.pace for m in active})
        self._read_us = {m.name: m.read_us for m in active}
        self._relative_times = {microbatch: model.relative_time(size) for microbatch, size in enumerate(sizes) if size}
        self._infos = [m.split for m in active if m.split]
        self._piece_us = max((info.piece_us for info in self._infos), default=0)
        self._times_us: dict[tuple[str, frozenset[int]], float] = {}

    def step_us(self, division: Division) -> float:
        """Return the time until the last group has computed its microbatches, plus that of sending any pieces."""
        compute_us = max(self._time_us(name, own) for name, own in division.assignment.items())
        if not division.is_split:
            return compute_us
        rules = self._rules
        pieces_us = transfer_us(
            division.assignment, division.accepted, rules.num_microbatches, rules.term_size, self._infos, compute_us
        )
        return compute_us + pieces_us

    def improvements(self, splits: bool) -> Iterator[Division]:
        """Yield the division after each trade that relieves the slowest group. Unless it `splits`, terms stay whole."""
        assignment = self._usual
        rules = self._rules
        for _ in range(rules.num_microbatches):
            if not (traded := self._relieve_slowest(assignment, splits)):
                return
            assignment = {**assignment, **traded}
            is_split = splits and not all(
                has_whole_terms(own, rules.num_microbatches, rules.term_size) for own in assignment.values()
            )
            yield Division({}, assignment, is_split)

    def _relieve_slowest(self, assignment: Assignment, splits: bool) -> Assignment:
        """Return the microbatches of the slowest group and of a partner after their best trade, if there is one."""
        times_us = {name: self._time_us(name, own) for name, own in assignment.items()}
        *others, slowest = sorted(times_us, key=times_us.__getitem__)
        limit_us = (1 - TOLERANCE) * times_us[slowest]
        if fmean(times_us.values()) >= limit_us:
            return {}
        for partner in others[:MAX_PARTNERS]:
            offered = self._offers(assignment[slowest], slowest, partner, splits)
            in_return = self._offers(assignment[partner], partner, slowest, splits)
            if splits or not self._rules.has_shares:  # an additional term would cost memory and traffic
                in_return.insert(0, _Offer())
            best_us = limit_us
            traded = frozenset[int]()
            for given, taken in product(offered, in_return):
                slowest_us = times_us[slowest] - given.saved_us + taken.added_us
                partner_us = times_us[partner] - taken.saved_us + given.added_us
                trade_us = max(slowest_us, partner_us) + max(given.pieces_us, taken.pieces_us)
                if trade_us < best_us:
                    best_us = trade_us
                    traded = given.microbatches | taken.microbatches
            if traded:
                return {name: assignment[name] ^ traded for name in (slowest, partner)}
        return {}

    def _offers(self, own: frozenset[int], giver: str, taker: str, splits: bool) -> list[_Offer]:
        """Return an offer for each microbatch in `own` if the search `splits`, and otherwise for each term."""
        rules = self._rules
        offers = list[_Offer]()
        length = 1 if splits else rules.term_size
        in_first_pieces = own - later_pieces(own, rules.num_microbatches, rules.term_size)
        for first in sorted(index for index in own if index < rules.num_microbatches and index % length == 0):
            microbatches = frozenset(range(first, first + length))
            rest_of_term = range(first + length, first - first % rules.term_size + rules.term_size)
            pieces_us = self._piece_us * len(in_first_pieces.intersection(rest_of_term))
            offers.append(
                _Offer(microbatches, self._time_us(giver, microbatches), self._time_us(taker, microbatches), pieces_us)
            )
        return offers

    def _time_us(self, name: str, microbatches: frozenset[int]) -> float:
        """Return a group's time for some microbatches. Its pace includes reading, which is over for its usual ones."""
        if (name, microbatches) not in self._times_us:
            total_us = 0.0
            for index in sorted(microbatches):  # all groups must round alike
                time_us = self._paces[name] * self._relative_times.get(index, 0.0)
                total_us += max(time_us - self._read_us[name], 0.0) if index in self._usual[name] else time_us
            self._times_us[name, microbatches] = total_us
        return self._times_us[name, microbatches]
