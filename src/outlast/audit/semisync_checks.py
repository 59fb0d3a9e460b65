"""Invariant checks for a semi-synchronous run's events.

The invariants are weaker than those of a synchronous run. Each sample appears in the history once, all groups have the
same outer weights after each round, each group's contribution to an average is weighted by the targets that it trained
on, and no update remains unsynchronized at the end.
"""

from array import array
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from outlast.audit.checks import Finding, Invariant, check_configs, describe_digests, describe_missing, fingerprint
from outlast.audit.numerics_versions import Versions, bitwise_equal, values_agree
from outlast.audit.range_set import RangeSet, overlap, union
from outlast.audit.record_store import group_by
from outlast.audit.records import Digest, Round, Unit
from outlast.audit.run_model import Incarnation, run_changes
from outlast.audit.semisync_history import RoundHistory
from outlast.config import MAX_LEASED
from outlast.core.events import HASH_BITS, to_ranges

AGREED_FIELDS: dict[str, Invariant] = {
    "work": "units",
    "by": "units",
    "weights": "weights",
    "outer": "digests",
    "lineage": "digests",
    "previous": "digests",
    "data": "samples",
    "step": "bits",
    "fragment": "bits",
    "loss": "bits",
    "lr": "bits",
    "tokens": "bits",
}
"""The commit fields on which all groups of a round must agree, each with the invariant that it belongs to."""


@dataclass(frozen=True)
class SemiSyncStats:
    """Audit results that are specific to a semi-synchronous run.

    Attributes:
        history: The rounds that training continued from.
        versions: The versions that each of those rounds was computed with.
        step_units: The number of microbatches in one inner step.
        weights_right: Whether each group's contribution to each average was weighted by the targets that it had trained
            on since the fragment was last sent, and no update was sent twice.
        never_sent: For each fragment, the number of microbatches whose update was lost with a failed group.
        sent_bytes: The bytes that all groups sent to each other, according to the events.
        bytes_per_token: `sent_bytes` per trained target.
        gradient_bytes_per_token: The bytes per target that a ring all-reduce of fp32 gradients in every step would have
            sent.
        target_name: The word for a target in the text report.
    """

    history: tuple[Round, ...]
    versions: tuple[Versions, ...]
    step_units: int
    weights_right: bool
    never_sent: Mapping[int, int]
    sent_bytes: int
    bytes_per_token: float | None
    gradient_bytes_per_token: float | None
    target_name: str = "token"


def find_violations(history: RoundHistory) -> list[Finding]:
    """Run all checks on a semi-synchronous run's events, and return the violated invariants, ordered by round."""
    found = [Finding(0, "events", text) for text in history.run.unreadable]
    changed = {key for c in run_changes(history.run) for key in c.changes}
    free = {"units", "unit_samples", "torch", *changed}  # groups may run different torch versions
    holders = {name for c in history.final_rounds for name in c.holders}  # the run may have started over
    kept = tuple(x for x in history.run.incarnations if x.name in holders) or history.run.incarnations
    found += check_configs(
        replace(history.run, incarnations=kept), {*free, *(key.removeprefix("training.") for key in changed)}
    )
    for check in (
        _check_commits_agree,
        _check_chain,
        _check_work_units,
        _check_data,
        _check_contributions,
        _check_fragments,
        _check_exclusions,
        _check_digests,
    ):
        found += check(history)
    return sorted(found, key=lambda f: f.step)


def compute_stats(history: RoundHistory, findings: list[Finding]) -> SemiSyncStats:
    """Compute the lost work and network traffic of a semi-synchronous run."""
    start = history.run.reference
    lost = Counter[int]()
    for segment in history.segments:
        if not history.is_in_last_round(segment):
            lost.update({fragment: len(units) for fragment, units in history.unsent_units(segment).items()})
    sent = sum(c.sent_bytes for c in history.run.all(Round))
    tokens = sum(c.tokens for c in history.final_rounds)
    groups = max((len(c.by) for c in history.final_rounds), default=1)
    steps = history.final_rounds[-1].step if history.final_rounds else 0
    gradients = 2 * (groups - 1) * 4 * (start.parameters if start else 0) * steps
    return SemiSyncStats(
        history=history.final_rounds,
        versions=tuple(map(history.run.versions_of, history.final_rounds)),
        step_units=start.units if start else 0,
        weights_right=not any(f.invariant in ("weights", "events") for f in findings),
        never_sent=dict(sorted(lost.items())),
        sent_bytes=sent,
        bytes_per_token=sent / tokens if tokens else None,
        gradient_bytes_per_token=gradients / tokens if tokens else None,
        target_name=start.labels.target_name if start else "target",
    )


def fingerprint_of(history: RoundHistory) -> dict[str, Any]:
    """Return the settings that determine a semi-synchronous run's weights, apart from when groups joined or left."""
    if (start := history.current_start) is None:
        return {}
    out = fingerprint(start)
    return out | {"groups": (history.total_units or 0) // max(start.steps * out.pop("units"), 1)}


def digests(history: RoundHistory) -> dict[int, str]:
    """Return the logged training state hashes by step, omitting rounds that were later discarded."""
    return {d.step: d.sha256 for d, c in _digests_after_rounds(history) if c.node_id in history.node_ids}


COMPARED_FIELDS = ("groups", "data", "tokens", "lr", "loss", "weights", "outer")
"""The fields of a round that are bitwise identical in two runs, as long as the same groups do the same work."""


def compare(a: SemiSyncStats, b: SemiSyncStats) -> tuple[int, tuple[int, str, Any, Any] | None]:
    """Compare two semi-synchronous runs round by round.

    Returns the number of identical leading rounds, and the first difference as (round, field, value in `a`, value in
    `b`) or None.
    """
    for number, pair in enumerate(zip(a.history, b.history, strict=False)):
        for name in COMPARED_FIELDS:
            value_a, value_b = (_comparable_value(c, name) for c in pair)
            if not values_agree(name, value_a, value_b, a.versions[number], b.versions[number]):
                return number, (number + 1, name, value_a, value_b)
    return min(len(a.history), len(b.history)), None


def _comparable_value(c: Round, name: str) -> Any:
    """Return a round's field for comparison between runs, with `g0` in place of names like `g0:c13c72ec`."""
    if name not in ("groups", "weights"):
        return getattr(c, name)
    table = {member: str(units) for member, units in c.by.items()} if name == "groups" else c.weights
    return {member.partition(":")[0]: value for member, value in sorted(table.items())}


def notes(history: RoundHistory) -> list[str]:
    """Return report notes about what is allowed: rounds that were redone, and events that are at another host."""
    out: list[str] = []
    if history.superseded:
        rounds = to_ranges({c.round for c in history.superseded})
        several = "," in rounds or "-" in rounds
        subject = f"rounds {rounds} were" if several else f"round {rounds} was"
        out.append(f"{subject} committed by groups that then failed, and redone by the others; this is allowed")
    out += describe_missing(history.run, "round", ((name, c.round) for c in history.final_rounds for name in c.holders))
    absent = sorted({name for c in history.final_rounds for name in c.holders} - history.run.by_name.keys())
    if absent and not history.run.is_uploaded:
        out.append(
            f"the events of {absent[0]} are not here; if it ran on another host, audit the run's bucket, or add a copy "
            "of each other host's run directory with --with"
        )
    return out


def _display_value(c: Round, name: str) -> Any:
    """Return a round's field for comparing and printing, with sets of microbatches formatted as ranges."""
    value = getattr(c, name)
    if name == "by":
        return {member: str(units) for member, units in sorted(value.items())}
    return str(value) if name == "work" else value


def _check_commits_agree(history: RoundHistory) -> Iterator[Finding]:
    """Check that all groups that committed the same attempt at a round report the same values."""
    first: dict[str, Round] = {}
    for c in history.run.all(Round):
        other = first.setdefault(c.attempt, c)
        for name, invariant in AGREED_FIELDS.items():
            expected = _display_value(other, name)
            actual = _display_value(c, name)
            if not bitwise_equal(expected, actual):
                text = f"round {c.round}: {name} is {expected!r} in {other.life}'s commit and {actual!r} in {c.life}'s"
                yield Finding(c.round, invariant, text)


def _check_chain(history: RoundHistory) -> Iterator[Finding]:
    """Check that the committed rounds lead back to round 1 without a gap, and don't pass the run's last step."""
    if history.is_truncated:
        c = history.final_rounds[0]
        yield Finding(c.round, "steps", f"round {c.round} of {c.life} follows a round that has no commit event")
    start = history.current_start
    if start and history.final_rounds and history.final_rounds[-1].step > start.steps:
        c = history.final_rounds[-1]
        yield Finding(c.round, "steps", f"round {c.round} reached step {c.step}, but the run has only {start.steps}")


def _check_work_units(history: RoundHistory) -> Iterator[Finding]:
    """Check that no microbatch is committed twice, and that a finished run has committed all of them."""
    committed = [history.to_common_units(c.life, union(c.by.values())) for c in history.final_rounds]
    for c, repeats in zip(history.final_rounds, _find_repeats(committed), strict=True):
        contributed = union(c.by.values())
        for problem, units in [
            ("contributed by more than one group", overlap(c.by.values())),
            ("contributed by no group", c.work.without(contributed)),
            ("contributed by a group but missing from the round's total", contributed.without(c.work)),
        ]:
            if units:
                yield Finding(c.round, "units", f"round {c.round} has microbatches {units} {problem}")
        for earlier, units in repeats.items():
            text = f"round {c.round} repeats microbatches {units} from round {history.final_rounds[earlier].round}"
            yield Finding(c.round, "units", text)
    total = history.total_units
    if history.is_truncated or total is None or not history.final_rounds:
        return
    last = history.final_rounds[-1].round
    seen = union(committed)
    expected = RangeSet.from_spans([(history.first_unit, total)])
    if excess := seen.without(RangeSet.from_spans([(0, total)])):
        yield Finding(last, "units", f"microbatches {excess} were committed, but the run has only {total}")
    if repeated := seen.without(excess).without(expected):
        yield Finding(last, "units", f"microbatches {repeated} were committed again after the synchronous steps")
    if history.finished and not history.ended_early and (missing := expected.without(seen)):
        yield Finding(last, "units", f"the run ended without training on microbatches {missing}")


def _find_repeats(sets: Sequence[RangeSet]) -> Iterator[dict[int, RangeSet]]:
    """Yield, for each set, its members that earlier sets had, keyed by the position of the last set that had them."""
    repeated = overlap(sets)
    latest: dict[int, int] = {}
    for position, numbers in enumerate(sets):
        found: dict[int, list[int]] = {}
        for number in islice(numbers.without(numbers.without(repeated)), MAX_LEASED):
            if number in latest:
                found.setdefault(latest[number], []).append(number)
            latest[number] = position
        yield {earlier: RangeSet(members) for earlier, members in found.items()}


class _FirstUnits:
    """The first record of each work unit, stored as its position in the run's records: 8 bytes per work unit."""

    _PAGE = 256

    def __init__(self, incarnations: Sequence[Incarnation]) -> None:
        self._units = [incarnation.all(Unit) for incarnation in incarnations]
        self._numbers = {incarnation.name: number for number, incarnation in enumerate(incarnations)}
        self._pages: dict[tuple[str, int, int], array[int]] = {}

    def get(self, numerics: str, size: int, index: int) -> Unit | None:
        """Return the first record of a work unit of `size` samples under a numerics version, or None."""
        page = self._pages.get((numerics, size, index // self._PAGE))
        if page is None or page[index % self._PAGE] < 0:
            return None
        position, number = divmod(page[index % self._PAGE], len(self._units))
        return self._units[number][position]

    def add(self, numerics: str, size: int, index: int, life: str, position: int) -> None:
        """Record that a work unit was first computed as the microbatch at `position` of the incarnation `life`."""
        key = numerics, size, index // self._PAGE
        if key not in self._pages:
            self._pages[key] = array("q", [-1]) * self._PAGE
        self._pages[key][index % self._PAGE] = position * len(self._units) + self._numbers[life]


def _check_data(history: RoundHistory) -> Iterator[Finding]:
    """Check that a microbatch has the same data in every group, and that these hashes sum to the round's data hash."""
    first = _FirstUnits(history.run.incarnations)
    for segment in history.segments:
        numerics = segment.incarnation.versions.numerics
        for position, u in enumerate(segment.units, segment.first_unit):
            number = segment.unit_index(u)
            size = segment.incarnation.unit_samples
            if u.samples != (number * size, (number + 1) * size):
                text = f"{u.life} computed samples [{u.samples[0]}, {u.samples[1]}): expected a microbatch of {size}"
                yield Finding(0, "samples", text)
            other = first.get(numerics, size, number)
            if other is None:
                first.add(numerics, size, number, u.life, position)
            elif (other.hash, other.tokens) != (u.hash, u.tokens):
                text = f"microbatch {number} had different data: {other.hash} in {other.life}, {u.hash} in {u.life}"
                yield Finding(0, "samples", text)
    for c in history.final_rounds:
        x = history.run.by_name[c.life]
        hashes = [u.hash for index in c.work if (u := first.get(x.versions.numerics, x.unit_samples, index))]
        if len(hashes) == len(c.work):  # _check_contributions reports work units that were never computed
            try:
                data = sum(int(value, 16) for value in hashes) % 2**HASH_BITS
            except ValueError as e:
                yield Finding(c.round, "samples", f"a microbatch of round {c.round} has an invalid hash: {e}")
                continue
            if c.data != f"{data:012x}":
                text = f"round {c.round} has data hash {c.data}, but its microbatches' hashes sum to {data:012x}"
                yield Finding(c.round, "samples", text)


def _check_contributions(history: RoundHistory) -> Iterator[Finding]:
    """Check that the microbatches and averaging weights in each round's commit match what each group logged."""
    contributed: set[tuple[str, str]] = set()
    for segment in history.segments:
        name = segment.incarnation.name
        for contribution in segment.contributions:
            c = contribution.round
            contributed.add((c.node_id, name))
            if history.run.lacks_events(name, c.round, "round"):
                continue
            listed = c.holders.get(name, RangeSet())
            weight = c.weight_of(name)
            if listed != contribution.done or contribution.repeats:
                done = to_ranges([*contribution.done, *contribution.repeats])
                text = f"{name} trained on microbatches {done or 'none'} in round {c.round}"
                if contribution.repeats:
                    text += ", some of them twice"
                yield Finding(c.round, "units", f"{text}, but the commit lists {listed or 'none'}")
            if contribution.weight is None:
                text = f"{name} has no `fragment` event for fragment {c.fragment} in round {c.round}"
                yield Finding(c.round, "weights", text)
            elif weight != contribution.weight:
                text = (
                    f"round {c.round}: {name}'s update of fragment {c.fragment} has weight {weight}, but the group "
                    f"trained on {contribution.weight} targets since it last sent the fragment"
                )
                yield Finding(c.round, "weights", text)
    for c in history.final_rounds:
        for name, units in c.holders.items():
            is_missing = (c.node_id, name) not in contributed and not history.run.lacks_events(name, c.round, "round")
            if is_missing and (units or c.weight_of(name)):
                problem = "which never sent them" if name in history.run.by_name else "which has no events"
                text = f"round {c.round} has microbatches {units or 'none'} from {name}, {problem}"
                yield Finding(c.round, "units", text)


def _check_fragments(history: RoundHistory) -> Iterator[Finding]:
    """Check that each microbatch's update reaches each model fragment at most once.

    In a finished run, also check that the surviving groups have sent all of their updates.
    """
    kept = (s for segment in history.segments for s in segment.contributions if s.round.node_id in history.node_ids)
    by_fragment = group_by(sorted(kept, key=lambda s: s.round.round), lambda s: s.round.fragment)
    for fragment, contributions in by_fragment.items():
        sent = [history.to_common_units(s.round.life, s.sent) for s in contributions]
        for contribution, repeats in zip(contributions, _find_repeats(sent), strict=True):
            if repeats:
                c = contribution.round
                twice = union(repeats.values())
                which = f"rounds {contributions[next(iter(repeats))].round.round} and {c.round}"
                text = f"fragment {fragment} received the update from microbatches {twice} twice, in {which}"
                yield Finding(c.round, "weights", text)
    for segment in history.segments if history.finished else ():
        for fragment, units in history.unsent_units(segment).items() if history.is_in_last_round(segment) else ():
            update = f"fragment {fragment}'s update from microbatches {units}"
            text = f"the run ended before {segment.incarnation.name} sent {update}"
            yield Finding(history.final_rounds[-1].round, "weights", text)


def _check_exclusions(history: RoundHistory) -> Iterator[Finding]:
    """Check that a finished run hasn't excluded every update of a fragment."""
    for fragment, rounds in group_by(history.final_rounds, lambda c: c.fragment).items() if history.finished else ():
        if any(c.excluded for c in rounds) and not any(weight for c in rounds for weight in c.weights.values()):
            yield Finding(rounds[-1].round, "weights", f"every update of fragment {fragment} was excluded")


def _check_digests(history: RoundHistory) -> Iterator[Finding]:
    """Check that groups log the same hash of the synchronized weights and outer momentum after the same round."""
    first: dict[tuple[str, int, str], Digest] = {}
    for d, c in _digests_after_rounds(history):
        versions = history.run.by_name[d.life].versions
        other = first.setdefault((versions.numerics, versions.digests, c.node_id), d)
        if other.sha256 != d.sha256:
            yield Finding(c.round, "digests", describe_digests(f"round {c.round}", other, d))


def _digests_after_rounds(history: RoundHistory) -> Iterator[tuple[Digest, Round]]:
    """Yield each digest that follows a round of the same incarnation, with the last such round."""
    return ((d, c) for x in history.run.incarnations for d in x.all(Digest) if (c := x.latest(Round, d.t)))
