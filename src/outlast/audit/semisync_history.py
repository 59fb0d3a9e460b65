"""Reconstructs a semi-synchronous run's round history, and each group's contributions, from its events.

A partitioned group may commit a round that the other groups redo without it. That round is superseded, and the run
continues from the other groups' round. Each commit names its predecessor, so the final history can be traced backwards.
"""

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice

from outlast.audit.incident_causes import Disruption
from outlast.audit.range_set import RangeSet, union
from outlast.audit.record_store import group_by, iter_from
from outlast.audit.records import Change, Checkpoint, Digest, Fragment, Heal, Plan, Retry, Round, Start, Unit
from outlast.audit.run_model import Incarnation, RecordedRun
from outlast.config import MAX_UNITS
from outlast.core.run_dir.run_identity import SEMI_SYNC_METHOD

_SHARED_FIELDS = ("work", "by", "weights", "data", "outer", "key", "lineage", "previous")
"""The large fields of a commit, which are normally equal in all groups and then stored once."""


@dataclass(frozen=True, slots=True)
class Contribution:
    """What one group trained on and sent in one semi-synchronous round.

    Attributes:
        round: The round's commit, written by this incarnation or by its peers.
        done: The work units that the incarnation trained on in this round.
        sent: The work units whose updates it contributed to the average.
        weight: The expected weight of the contribution: the number of targets in `sent`. None if the `fragment` event
            is missing.
        repeats: One entry for each further time that it trained on a work unit in this round.
    """

    round: Round
    done: RangeSet
    sent: RangeSet
    weight: int | None
    repeats: tuple[int, ...] = ()


@dataclass
class Segment:
    """A period in which one group trained without reloading its state.

    It begins when the group starts or loads a peer's state, and ends when the group discards its weights or exits.
    """

    incarnation: Incarnation
    first_unit: int = 0
    """The position of the segment's first microbatch among those of the incarnation."""
    num_units: int = 0
    contributions: list[Contribution] = field(default_factory=list)
    ended: float = 0.0

    @property
    def units(self) -> Iterator[Unit]:
        """The microbatches that the group computed in this period of training, in order."""
        return islice(iter_from(self.incarnation.all(Unit), self.first_unit), self.num_units)

    def unit_index(self, unit: Unit) -> int:
        """Return a microbatch's index, counted from the start of the run rather than within its step."""
        return unit.samples[0] // self.incarnation.unit_samples


@dataclass(frozen=True)
class RoundHistory:
    """The committed rounds of a semi-synchronous run, reconstructed from its events.

    Attributes:
        run: The run's records.
        final_rounds: The rounds that training continued from, in order.
        superseded: The first commit of every other round, in order.
        is_truncated: Whether the first of `final_rounds` follows a round that has no event.
        segments: The training segments of all incarnations.
    """

    run: RecordedRun
    final_rounds: tuple[Round, ...]
    superseded: tuple[Round, ...]
    is_truncated: bool
    segments: tuple[Segment, ...]

    @cached_property
    def node_ids(self) -> frozenset[str]:
        """The identifiers of the rounds that training continued from, as opposed to discarded ones."""
        return frozenset(c.node_id for c in self.final_rounds)

    @property
    def current_start(self) -> Start | None:
        """The `start` event with the run's latest settings, which may differ from those it began with."""
        last = self.run.by_name.get(self.final_rounds[-1].life) if self.final_rounds else None
        return last.start if last else self.run.reference

    @cached_property
    def ended_early(self) -> bool:
        """Whether `run.end()` made the newest round the run's last, and the run wasn't reopened."""
        if not self.final_rounds:
            return False
        last = self.final_rounds[-1]
        ended = any(d.last and d.step == last.step and d.t >= last.t for d in self.run.all(Digest))
        reopened = any(c.action == "reopen" and c.t > last.t for c in self.run.all(Checkpoint))
        return ended and not reopened

    @property
    def steps(self) -> int:
        """The number of steps in the run, or 0 if that is unknown."""
        start = self.current_start
        return self.final_rounds[-1].step if self.ended_early else start.steps if start else 0

    @property
    def finished(self) -> bool:
        """Whether the run's last step was committed, which implies that the entire model is synchronized."""
        return bool(self.steps and self.final_rounds and self.final_rounds[-1].step == self.steps)

    @property
    def total_units(self) -> int | None:
        """The run's total number of microbatches of `unit_samples` samples, or None if that is unknown."""
        start = self.current_start
        batch = start.trajectory.get("training.global_batch_size") if start else None
        return start.steps * batch // self.unit_samples if start and type(batch) is int else None

    @property
    def first_unit(self) -> int:
        """The number of those microbatches that the run has trained on synchronously, before its first round."""
        changes = [*self.run.all(Change), *(r for r in self.run.launcher if isinstance(r, Change))]
        switches = [c for c in changes if SEMI_SYNC_METHOD in c.changes and not c.changes[SEMI_SYNC_METHOD][0]]
        start = self.current_start
        total = self.total_units
        return total // start.steps * max(switches, key=lambda c: c.t).step if switches and start and total else 0

    @cached_property
    def unit_samples(self) -> int:
        """The smallest microbatch size that any group used, in samples, as a common unit for counting work.

        Sizes can differ because older versions of outlast scaled them by the number of ranks.
        """
        return min((x.unit_samples for x in self.run.incarnations if x.start), default=1)

    def to_common_units(self, member: str, units: RangeSet) -> RangeSet:
        """Convert a group's microbatch indices to indices of the smallest microbatch size used in the run."""
        incarnation = self.run.by_name.get(member)
        ratio = incarnation.unit_samples // self.unit_samples if incarnation and incarnation.start else 1
        return units if ratio == 1 else RangeSet.from_spans((a * ratio, b * ratio) for a, b in units.spans())

    def committed_units(self, segment: Segment) -> RangeSet:
        """Return the microbatches from one period of a group's training that belong to rounds the run kept."""
        return union(s.done for s in segment.contributions if s.round.node_id in self.node_ids)

    def unsent_units(self, segment: Segment) -> dict[int, RangeSet]:
        """Return, per model fragment, the microbatches committed in `segment` whose update the group never sent."""
        contributions = [s for s in segment.contributions if s.round.node_id in self.node_ids]
        out: dict[int, RangeSet] = {}
        committed = self.committed_units(segment)
        for fragment in range(_num_fragments(segment.incarnation)):
            sent = (s.sent for s in contributions if s.round.fragment == fragment)
            if unsent := committed.without(union(sent)):
                out[fragment] = unsent
        return out

    def is_in_last_round(self, segment: Segment) -> bool:
        """Return whether a period of a group's training includes the run's last round, and wasn't excluded there.

        If so, its unsent updates don't count as lost.
        """
        return bool(self.final_rounds) and any(
            s.round.node_id == self.final_rounds[-1].node_id and not s.round.excludes(segment.incarnation.name)
            for s in segment.contributions
        )

    @cached_property
    def redone(self) -> int:
        """The number of microbatches that were computed in vain, because no round that the run kept includes them."""
        return sum(segment.num_units - len(self.committed_units(segment)) for segment in self.segments)

    @cached_property
    def _segments_by_name(self) -> dict[str, list[Segment]]:
        return group_by(self.segments, lambda segment: segment.incarnation.name)

    def cost(self, disruption: Disruption) -> tuple[int | None, dict[int, int] | None]:
        """Return the cost of losing a group: how many microbatches are redone, and how many lost their update.

        The second count is per model fragment. Both are None if no running group was affected, or its events may lack.
        """
        incarnation = disruption.incarnation
        if incarnation is None or disruption.kind in ("join", "lost"):
            return None, None
        segments = self._segments_by_name.get(incarnation.name, [])
        affected = segments[-1] if segments else None
        if disruption.kind == "stop":  # a paused group may continue with its own state
            later = islice(segments, bisect_left(segments, disruption.t, key=lambda s: s.ended), None)
            affected = next(
                (s for s in later if not any(c.round.t > disruption.ended_at for c in reversed(s.contributions))), None
            )
        if affected is None:
            return 0, {}
        unsent = {fragment: len(units) for fragment, units in self.unsent_units(affected).items()}
        return affected.num_units - len(self.committed_units(affected)), unsent


def round_history(run: RecordedRun) -> RoundHistory | None:
    """Reconstruct a semi-synchronous run's rounds from its events. Return None for a synchronous run."""
    start = run.reference
    first_commits: dict[str, tuple[float, int, Round]] = {}
    for position, c in enumerate(run.all(Round)):
        if c.node_id not in first_commits or c.t < first_commits[c.node_id][0]:
            first_commits[c.node_id] = c.t, position, c
    if not first_commits and not (start and start.trajectory.get(SEMI_SYNC_METHOD)):
        return None
    nodes = {c.node_id: c for _, _, c in sorted(first_commits.values())}
    by_number = group_by(nodes.values(), lambda c: c.round)
    final_rounds, is_truncated = _trace_history(nodes, by_number)
    kept = {c.node_id for c in final_rounds}
    superseded = sorted((c for c in nodes.values() if c.node_id not in kept), key=lambda c: c.round)
    segments = tuple(segment for incarnation in run.incarnations for segment in _Replay(incarnation, by_number).run())
    return RoundHistory(run, final_rounds, tuple(superseded), is_truncated, segments)


def _trace_history(nodes: Mapping[str, Round], by_number: Mapping[int, list[Round]]) -> tuple[tuple[Round, ...], bool]:
    """Find the rounds that training continued from, by following predecessors back from the newest round.

    Returns those rounds in order, and whether the chain breaks off before reaching round 1.
    """
    followed = {c.previous for c in nodes.values()}
    current = max((c for c in nodes.values() if c.node_id not in followed), key=lambda c: c.t, default=None)
    out: list[Round] = []
    while current is not None:
        out.append(current)
        # without fault tolerance there is no lineage, and a later commit replaces an earlier one
        if current.previous is None or not current.previous.strip("0"):
            before = [c for c in by_number.get(current.round - 1, ()) if c.t <= current.t]
            current = max(before, key=lambda c: c.t, default=None)
        else:
            before = nodes.get(current.previous)
            current = before if before and before.round == current.round - 1 else None
    return tuple(reversed(out)), bool(out) and out[-1].round > 1


class _Replay:
    """Reads one group process's events in order, to find what it trained on and sent in each round."""

    def __init__(self, incarnation: Incarnation, rounds: Mapping[int, list[Round]]) -> None:
        self.incarnation = incarnation
        self.rounds = rounds
        self.segments: list[Segment] = []
        self.num_units = 0
        self.begin()

    def begin(self) -> None:
        """Start tracking a new period of training, as after the group has loaded a state."""
        self.current = Segment(self.incarnation, first_unit=self.num_units)
        self.indices, self.tokens = array("q"), array("q")
        """The work unit index and the number of targets of each of the segment's microbatches."""
        self.committed = 0
        """The number of the segment's microbatches that are committed. The rest belong to the current round."""
        self.sent: dict[int, int] = {}
        """For each fragment, the number of the segment's microbatches whose update has been sent."""
        self.captured: Fragment | None = None
        self.captured_at = 0

    def run(self) -> list[Segment]:
        """Process all of the group's events, and return its periods of training between state reloads."""
        for r in self.incarnation:
            match r:
                case Unit():
                    self.indices.append(self.current.unit_index(r))
                    self.tokens.append(r.tokens)
                    self.num_units += 1
                case Fragment():
                    self.captured_at = len(self.indices)
                    self.captured = r
                case Round():
                    self.commit(self.deduplicate(r))
                case Start() | Heal() | Checkpoint(action="load") | Plan(drop=True):
                    self.end(r.t)
                case Retry() if not r.held and len(self.indices) > self.committed:
                    self.end(r.t)  # asked to stop, the group left its microbatches to its peers
        self.end(self.incarnation.last_t)
        return self.segments

    def deduplicate(self, c: Round) -> Round:
        """Return a commit that shares its large values with the round's first commit, to save memory."""
        first = next((other for other in self.rounds.get(c.round, ()) if other.node_id == c.node_id), c)
        return replace(
            c, **{name: getattr(first, name) for name in _SHARED_FIELDS if getattr(first, name) == getattr(c, name)}
        )

    def commit(self, c: Round) -> None:
        """Record which microbatches the group trained on and sent in the committed round `c`."""
        captured = self.captured
        if captured and (captured.round, captured.fragment) != (c.round, c.fragment):
            captured = None
        is_counted = captured is not None and captured.finite and not c.excludes(self.incarnation.name)
        part = slice(self.sent.get(c.fragment, 0), self.captured_at if is_counted else 0)
        indices = self.indices[self.committed :]
        done = RangeSet(indices)
        weight = sum(self.tokens[part]) if captured else None
        repeats = tuple((Counter(indices) - Counter(done)).elements()) if len(done) < len(indices) else ()
        self.current.contributions.append(Contribution(c, done, RangeSet(self.indices[part]), weight, repeats))
        self.sent[c.fragment] = self.captured_at
        self.committed = len(self.indices)
        self.captured = None
        if captured and not is_counted:
            self.end(c.t)  # the update was excluded, so the group reset to the outer weights

    def end(self, t: float) -> None:
        """Close the current period of training, because the group discarded its weights or exited.

        The group's last update still counts if its peers committed the current round with it.
        """
        if self.captured:
            candidates = (c for c in self.rounds.get(self.captured.round, ()) if self.incarnation.name in c.holders)
            if peer_commit := next(candidates, None):
                self.commit(peer_commit)
        if self.indices or self.current.contributions:
            self.current.num_units = len(self.indices)
            self.current.ended = t
            self.segments.append(self.current)
        self.begin()


def _num_fragments(incarnation: Incarnation) -> int:
    value = incarnation.start.trajectory.get("fault_tolerance.num_fragments") if incarnation.start else None
    return value if type(value) is int and 0 < value <= MAX_UNITS else 1
