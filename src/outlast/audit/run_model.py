"""The audit's model of a run: its event records, grouped by the process that wrote them."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, chain, takewhile
from typing import Any, Literal

from outlast.audit.numerics_versions import Versions
from outlast.audit.record_store import BlockCache, RecordLog, RecordsByStep, count_until, iter_from
from outlast.audit.records import (
    Change,
    Checkpoint,
    Commit,
    Committed,
    Digest,
    Exit,
    Heal,
    LeftOut,
    Nondeterminism,
    Record,
    Round,
    Shares,
    Start,
    TakenBack,
    Undo,
    Unit,
    Upgrade,
    read_record,
)
from outlast.config.skipped_batches import SkippedBatches
from outlast.core.events import is_silent
from outlast.core.events.left_out import LeftOutGroups
from outlast.core.run_dir.run_identity import NUMERICS_KEY, SEMI_SYNC_METHOD, numerics_version
from outlast.errors import ConfigError


class Incarnation(RecordLog):
    """The event records of one replica group from one start to its exit, in the order in which they were written."""

    def __init__(self, name: str, group: int, cache: BlockCache, records: Iterable[Record] = ()) -> None:
        super().__init__(cache, records)
        self.name = name
        self.group = group

    def first[R: Record](self, kind: type[R]) -> R | None:
        """Return this group process's first event record of type `kind`, or None."""
        return next(iter(self.all(kind)), None)

    def first_after[R: Record](self, kind: type[R], t: float) -> R | None:
        """Return the first event record of type `kind` that was written after time `t`, or None."""
        return next(self.after(kind, t), None)

    def after[R: Record](self, kind: type[R], t: float) -> Iterator[R]:
        """Iterate over the event records of type `kind` that were written after time `t`."""
        return iter_from(self.all(kind), count_until(self.all(kind), t))

    def latest[R: Record](self, kind: type[R], t: float) -> R | None:
        """Return the last event record of type `kind` that was written at or before time `t`, or None."""
        n = count_until(self.all(kind), t)
        return self.all(kind)[n - 1] if n else None

    @cached_property
    def start(self) -> Start | None:
        """The `start` event, written when the group was ready to train, or None if it never was."""
        return self.first(Start)

    @cached_property
    def unit_samples(self) -> int:
        """The number of samples per microbatch, or 1 if that is unknown."""
        return max(self.start.unit_samples, 1) if self.start else 1

    @cached_property
    def concurrent_units(self) -> int:
        """The number of microbatches that the group's ranks compute at the same time."""
        if not (start := self.start):
            return 1
        has_own_microbatches = start.shares or start.trajectory.get(SEMI_SYNC_METHOD)  # for earlier releases' events
        return start.concurrent_units or (max(start.ranks, 1) if has_own_microbatches else 1)

    @cached_property
    def versions(self) -> Versions:
        """The versions of outlast's computations that this group process used, from its `start` event."""
        if not (start := self.start):
            return Versions()
        return Versions(str(start.trajectory.get(NUMERICS_KEY)), start.arithmetic, start.digest_version)

    @cached_property
    def commits(self) -> Sequence[Committed]:
        """The steps or semi-synchronous rounds that this group process committed, in order."""
        return self.all(Committed)


@dataclass(frozen=True)
class RecordedRun:
    """All parsed events of a run, grouped by the process that wrote them.

    Attributes:
        incarnations: The groups' incarnations, ordered by their first event.
        launcher: The launcher's records, in time order.
        unreadable: A description of each malformed event.
        start_step: The step that the run resumed from.
        is_uploaded: Whether the events come from a remote store, which lacks the last ones of a running or lost host.
        is_silent: Whether the launchers had stopped reporting when the events were read, so that no group is running.
    """

    incarnations: tuple[Incarnation, ...]
    launcher: tuple[Record, ...] = ()
    unreadable: tuple[str, ...] = ()
    start_step: int = 0
    is_uploaded: bool = False
    is_silent: bool = False

    def all[R: Record](self, kind: type[R]) -> Iterator[R]:
        """Iterate over the groups' event records of type `kind`, including its subclasses, by incarnation."""
        return chain.from_iterable(x.all(kind) for x in self.incarnations)

    def lacks_events(self, member: str, number: int, count: Literal["step", "round"] = "step") -> bool:
        """Return whether a group's events of a step or round may exist, but haven't been uploaded to the store."""
        if not self.is_uploaded or (incarnation := self.by_name.get(member)) is None:
            return self.is_uploaded
        commits = incarnation.all(Round if count == "round" else Committed)
        return not incarnation.all(Exit) and not (commits and getattr(commits[-1], count) >= number)

    @property
    def first_t(self) -> float:
        """The time of the first event, or infinity."""
        return min([*(x.first_t for x in self.incarnations), *(r.t for r in self.launcher)], default=math.inf)

    @cached_property
    def by_name(self) -> dict[str, Incarnation]:
        """The records of each start of a group, by its unique name, such as `g0:c13c72ec`."""
        return {incarnation.name: incarnation for incarnation in self.incarnations}

    @cached_property
    def left_out(self) -> LeftOutGroups:
        """When groups were left out because of their links."""
        groups = LeftOutGroups()
        for record in chain(self.all(LeftOut), self.all(TakenBack)):
            groups.report(record.member, record.t, isinstance(record, LeftOut))
        return groups

    @cached_property
    def reference(self) -> Start | None:
        """The `start` event whose settings represent the run.

        It is that of the first group process that committed a step, or else of the first that started.
        """
        started = [x for x in self.incarnations if x.start]
        return next((x.start for x in started if x.commits), started[0].start if started else None)

    @cached_property
    def commits(self) -> Mapping[int, list[Commit]]:
        """Every group's commit events, grouped by ascending step and in time order within a step."""
        return RecordsByStep(self.incarnations, Commit, by_time=True)

    @cached_property
    def microbatches(self) -> Mapping[int, list[Unit]]:
        """The microbatches that were computed, grouped by ascending step and by incarnation within a step."""
        return RecordsByStep(self.incarnations, Unit)

    def computed(self, step: int) -> list[tuple[str, int]]:
        """Return the member and index of each microbatch computed for a step, also if only a peer has uploaded that."""
        logged = [(u.life, u.unit) for u in self.microbatches.get(step, ())]
        commits = self.commits.get(step, ()) if self.is_uploaded else ()
        return [*logged, *{(name, u) for c in commits for name, held in c.holders.items() for u in held} - {*logged}]

    def group_seconds(self, microbatch: Unit) -> float:
        """Return how much of its group's time a microbatch took. It may have occupied only one of several ranks."""
        return microbatch.seconds / self.by_name[microbatch.life].concurrent_units

    @cached_property
    def digests(self) -> Mapping[int, list[Digest]]:
        """The logged training state hashes, grouped by ascending step and in time order within a step."""
        return RecordsByStep(self.incarnations, Digest, by_time=True)

    @cached_property
    def final_commits(self) -> dict[int, Commit]:
        """The latest commit of each step, which is the one that training continued from."""
        return {step: commits[-1] for step, commits in self.commits.items()}

    @property
    def exact(self) -> bool:
        """Whether the run uses exact accumulation."""
        settings = self.reference.trajectory if self.reference else {}
        return settings.get("training.accumulation", settings.get("accumulation", "exact")) == "exact"

    def shares_of(self, commit: Committed) -> tuple[int, int] | None:
        """Return the terms and shares per term of a commit's float accumulation, or None if it had no fixed order."""
        incarnation = self.by_name[commit.life]
        record = incarnation.latest(Shares, commit.t) or incarnation.start
        return record and record.shares

    @cached_property
    def shares(self) -> tuple[int, int] | None:
        """The result of `shares_of` if it is the same for all commits, otherwise None."""
        found = set() if self.exact else {*map(self.shares_of, self.all(Committed))}
        return found.pop() if len(found) == 1 else None

    @cached_property
    def nondeterminism(self) -> str:
        """Why a microbatch of this run may have another result each time, or ""."""
        return next((record.reason for record in self.all(Nondeterminism)), "")

    @property
    def is_reproducible(self) -> bool:
        """Whether all attempts at a step must be bitwise identical."""
        return (self.exact or bool(self.shares)) and not self.nondeterminism

    @cached_property
    def skipped_batches(self) -> SkippedBatches:
        """The global batches that the run leaves out. Empty if the setting is damaged, so that gaps are reported."""
        try:
            return SkippedBatches.of_run(self.reference.trajectory if self.reference else {})
        except ConfigError:
            return SkippedBatches()

    @cached_property
    def upgrades(self) -> list[Upgrade]:
        """The points at which the run switched to an outlast version with newer numerics, in time order."""
        starts = sorted((x.start for x in self.incarnations if x.start), key=lambda start: start.t)
        out: list[Upgrade] = []
        newest = starts[0] if starts else None
        for start in starts:
            if newest and numerics_version(start.trajectory) > numerics_version(newest.trajectory):
                versions = newest.trajectory.get(NUMERICS_KEY), start.trajectory.get(NUMERICS_KEY)
                out.append(Upgrade(t=start.t, step=self._continued_from(start), changes={NUMERICS_KEY: versions}))
                newest = start
        return out

    def _continued_from(self, start: Start) -> int:
        """Return the step from which training continued after an upgrade to the numerics version in `start`."""
        version = numerics_version(start.trajectory)
        incarnations = [
            x for x in self.incarnations if x.commits and x.start and numerics_version(x.start.trajectory) >= version
        ]
        if not incarnations:
            return max((c.step for c in self.all(Committed)), default=start.step)
        incarnation = min(incarnations, key=lambda incarnation: incarnation.commits[0].t)
        before = takewhile(lambda r: not isinstance(r, Committed), incarnation)
        loads = (r for r in before if isinstance(r, Start | Heal) or (isinstance(r, Checkpoint) and r.action == "load"))
        return [0, *(r.step for r in loads)][-1]

    def versions_of(self, commit: Committed) -> Versions:
        """Return the numerics versions that a commit's weights depend on, including those used earlier in the run."""
        versions = self.by_name[commit.life].versions
        earlier = [f"{u.changes[NUMERICS_KEY][0]}@{u.step}" for u in self.upgrades if u.step and u.t <= commit.t]
        return Versions(" ".join([*earlier, versions.numerics]), versions.arithmetic, versions.digests)


def run_changes(run: RecordedRun) -> list[Change]:
    """Return a run's setting changes, branch points, rollbacks and numerics upgrades, once each and in time order."""
    out: dict[str, Change] = {}
    branches = (r for r in run.launcher if isinstance(r, Change))
    for c in sorted([*run.all(Change), *branches, *run.upgrades], key=lambda c: c.t):
        # each group reports a change, and repeats it whenever it resumes from the same checkpoint
        out.setdefault(f"{c.step} {c.machine if isinstance(c, Undo) else c.changes}", c)
    return list(out.values())


def split_by_mode(run: RecordedRun) -> tuple[RecordedRun, RecordedRun]:
    """Split a run into the processes that trained synchronously, and those that trained semi-synchronously."""
    is_semi_sync = {x.name for x in run.incarnations if x.start and x.start.trajectory.get(SEMI_SYNC_METHOD)}
    synchronous = tuple(x for x in run.incarnations if x.name not in is_semi_sync)
    semi_synchronous = tuple(x for x in run.incarnations if x.name in is_semi_sync)
    return replace(run, incarnations=synchronous), replace(run, incarnations=semi_synchronous)


def split_at_changes(run: RecordedRun) -> list[RecordedRun]:
    """Split a run into parts with constant settings, dropping the steps that a later change rolled back."""
    boundaries = run_changes(run)
    times = [c.t for c in boundaries]
    parts: list[list[Incarnation]] = [[] for _ in range(len(boundaries) + 1)]
    last_steps = [*accumulate((c.step for c in reversed(boundaries)), min)][::-1]
    for incarnation in run.incarnations:
        number = bisect_right(times, incarnation.start.t if incarnation.start else incarnation.first_t)
        kept = _until_step(incarnation, last_steps[number]) if number < len(boundaries) else incarnation
        if len(kept):
            parts[number].append(kept)
    start_steps = [0, *(c.step for c in boundaries)]
    return [
        RecordedRun(tuple(part), start_step=step, is_uploaded=run.is_uploaded)
        for part, step in zip(parts, start_steps, strict=True)
    ]


def _until_step(incarnation: Incarnation, step: int) -> Incarnation:
    """Return an incarnation without its microbatches, commits and digests of later steps."""
    if all(max(RecordsByStep([incarnation], kind), default=0) <= step for kind in (Unit, Commit, Digest)):
        return incarnation
    kept = (r for r in incarnation if not isinstance(r, Unit | Commit | Digest) or r.step <= step)
    return Incarnation(incarnation.name, incarnation.group, incarnation.cache, kept)


def read_run(events: Iterable[Mapping[str, Any]], now: float = 0.0) -> RecordedRun:
    """Parse a run's events and group them by the process that wrote them.

    Args:
        events: The events, with each process's in order. They are read once and not retained.
        now: The Unix time at which the events were fetched. By default, their age isn't taken as a sign of a loss.
    """
    cache = BlockCache()
    incarnations: dict[str, Incarnation] = {}
    newest: dict[int, Incarnation] = {}
    launcher: list[Record] = []
    unreadable: list[str] = []
    alive_at = -math.inf
    for event in events:
        if event.get("kind") == "alive":
            alive_at = max(alive_at, event["t"])
        try:
            parsed = read_record(event)
        except ValueError as e:
            writer = f" of g{event['group']}:{event['life']}" if {"group", "life"} <= event.keys() else ""
            location = f" at step {event['step']}" if "step" in event else f" at time {event.get('t')}"
            unreadable.append(f"the {event['kind']} event{writer[:80]}{location[:40]} {e}")
            continue
        if parsed is None:
            continue
        record, group = parsed
        if not record.life:
            launcher.append(record)
            continue
        if record.life not in incarnations:
            if group in newest:
                newest[group].flush()  # otherwise each restart would leave a few blocks uncompressed
            incarnations[record.life] = newest[group] = Incarnation(record.life, group, cache)
        incarnations[record.life].append(record)
    for incarnation in incarnations.values():
        incarnation.flush()
    cache.resize(len(newest))
    ordered = sorted(incarnations.values(), key=lambda x: x.first_t)
    launcher.sort(key=lambda r: r.t)
    silent = is_silent(alive_at, max([alive_at, *(x.last_t for x in ordered)]), now)
    return RecordedRun(tuple(ordered), tuple(launcher), tuple(unreadable), is_silent=silent)
