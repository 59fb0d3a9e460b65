"""Pure functions that audit a run's events and compare two audited runs."""

import dataclasses
import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from outlast.audit import semisync_checks as rounds
from outlast.audit.checks import (
    Finding,
    allowed_differences,
    check_coverage,
    find_violations,
    fingerprint,
    first_difference,
    missing_events,
    unknown_coverage,
)
from outlast.audit.incident_causes import Disruption, find_disruptions, incarnation_end_time
from outlast.audit.incidents import Incident, find_incidents
from outlast.audit.numerics_versions import Versions, values_agree
from outlast.audit.record_store import group_by
from outlast.audit.records import (
    Branch,
    Change,
    Checkpoint,
    Commit,
    Digest,
    End,
    ResumeCheck,
    Round,
    Start,
    Undo,
    Upgrade,
)
from outlast.audit.run_model import RecordedRun, read_run, run_changes, split_at_changes, split_by_mode
from outlast.audit.sample_order import describe_reordering
from outlast.audit.semisync_checks import SemiSyncStats
from outlast.audit.semisync_history import RoundHistory, round_history
from outlast.audit.suspects import find_suspect_steps
from outlast.core.events.launch_ends import Attempt, LaunchEnd, deciding_end, last_failure
from outlast.core.events.resume_checks import CheckedResume, describe_resumes
from outlast.core.events.suspect_steps import SuspectSteps
from outlast.core.run_dir.run_identity import (
    DATASET_ENTRIES,
    NUMERICS_KEY,
    ROUNDED_BATCHES,
    UNSAID,
    describe_changes,
    differences,
    ignored_entries,
    numerics_version,
)

COMPARED_FIELDS = ("samples", "data", "tokens", "lr", "loss", "grad_norm", "skipped")
"""The fields of a committed step that must be bitwise identical for two runs to count as the same."""


@dataclass(frozen=True)
class Step:
    """The results of one committed step.

    `data` is a hash of its microbatches' data hashes, in index order, or None if a store lacks some of their events.
    """

    step: int
    loss: float
    lr: float | None
    grad_norm: float | None
    tokens: int
    samples: tuple[int, int]
    skipped: str | None
    data: str | None
    versions: Versions = dataclasses.field(default=Versions(), compare=False)


@dataclass(frozen=True)
class Audit:
    """The result of auditing a run.

    Attributes:
        steps: The run's total number of steps, or 0 if no group ever started. See `outlast.core.events.known_steps`.
        committed_steps: The number of distinct steps that were committed.
        finished: Whether all steps were committed.
        groups: The number of replica groups.
        lives: The number of group incarnations: one per start or restart of a group.
        accumulation: `exact` or `float`.
        units_exactly_once: Whether each committed step includes each of its microbatches exactly once. None for an
            unchanged loop that has violated nothing, because only its steps are observed.
        samples_exactly_once: Whether, in addition, the steps cover the samples without gap or overlap. None if nothing
            speaks against that, but the events don't show the position in the data.
        digests_equal: Whether all digests logged for the same step are equal. None if no digest was logged.
        final_digest: The digest after the last committed step, if one was logged.
        final_loss: The loss of the last committed step.
        goodput: The fraction of the groups' time spent on microbatches that were committed.
        redone_units: The number of computed microbatches minus the number of committed ones.
        checked_units: The number of microbatches whose gradient a second group reproduced.
        twice_committed: The steps committed in more than one attempt, which is allowed if the results are bitwise
            identical. In a semi-synchronous run, the superseded rounds.
        broken: A description of each entry of `suspect`, and then of each violated invariant, ordered by step.
        notes: Deliberate changes of settings, and differences that float accumulation allows.
        incidents: The faults and membership changes, in time order.
        trajectory: The run fingerprint: every setting that determines the trained weights.
        history: The committed steps, in order. Empty for a semi-synchronous run; see `rounds`.
        digests: The digest of each step that has one.
        rounds: Additional results for a semi-synchronous run.
        suspect: The steps to which a faulty host contributed work that was neither rechecked nor rolled back.
        nondeterminism: Why the run isn't reproducible, such as an operation without a deterministic kernel, or "".
        resumes: What the checks of an unchanged loop's resumes have found, or "" if it had none.
        shares: The terms and the shares per term of float accumulation, if all steps were added in that order.
        failure: The error with which the run's last launch has failed, or "".
        earlier_failure: Otherwise, that of the latest launch which has failed or was rejected, or "".
        state: `finished`, `failed`, `stopped` or `preempted`, or "" unless a launcher has ended since the last step.
        skipped_updates: The number of committed steps whose update was skipped, as for a non-finite gradient.
    """

    steps: int
    committed_steps: int
    finished: bool
    groups: int
    lives: int
    accumulation: str
    units_exactly_once: bool | None
    samples_exactly_once: bool | None
    digests_equal: bool | None
    final_digest: str | None
    final_loss: float | None
    goodput: float | None
    redone_units: int
    checked_units: int
    twice_committed: tuple[int, ...]
    broken: tuple[str, ...]
    notes: tuple[str, ...]
    incidents: tuple[Incident, ...]
    trajectory: Mapping[str, Any]
    history: tuple[Step, ...]
    digests: Mapping[int, str]
    rounds: SemiSyncStats | None = None
    suspect: tuple[SuspectSteps, ...] = ()
    nondeterminism: str = ""
    shares: tuple[int, int] | None = None
    failure: str = ""
    earlier_failure: str = ""
    state: str = ""
    skipped_updates: int = 0
    resumes: str = ""


@dataclass(frozen=True)
class Difference:
    """The first difference between two runs. `step` is 0 if their configs differ."""

    step: int
    field: str
    a: Any
    b: Any


@dataclass(frozen=True)
class Comparison:
    """The result of comparing two runs over the steps that both have committed.

    Attributes:
        same: Whether the runs have at least one step in common and no difference.
        difference: The first difference, if any.
        common_steps: The number of steps compared. For semi-synchronous runs, the number of identical rounds.
        common_digests: The number of digests compared.
        other_versions: The number of compared steps that different versions of outlast computed. These are compared
            with a tolerance, and their digests only if the numerics versions are equal.
    """

    same: bool
    difference: Difference | None
    common_steps: int
    common_digests: int
    other_versions: int = 0


def audit(events: Iterable[Mapping[str, Any]]) -> Audit:
    """Check a run's invariants and measure the cost of its faults.

    Args:
        events: The result of `read_events`, or any iterable that has each process's events in order.
            It is read once, and the events are not retained.
    """
    return audit_run(read_run(events))


def audit_run(recorded: RecordedRun) -> Audit:
    """Audit a run whose events have been parsed."""
    synchronous, semi_synchronous = split_by_mode(recorded)
    last_step = max((c.t for c in synchronous.all(Commit)), default=None) if semi_synchronous.incarnations else None
    last_round = max((c.t for c in semi_synchronous.all(Round)), default=None)
    if last_step and last_round:  # the run has changed its mode
        if last_step > last_round:  # and was rolled back to before that
            return audit_run(synchronous)
        warm_up = audit_run(synchronous)
        return _with_warm_up(audit_run(semi_synchronous), warm_up)
    if history := round_history(recorded):
        return _audit_rounds(history)
    return _audit_steps(recorded)


def _audit_steps(recorded: RecordedRun) -> Audit:
    """Audit a synchronous run."""
    parts = split_at_changes(recorded)
    only_unreadable = RecordedRun((), unreadable=recorded.unreadable)
    findings = [finding for part in (only_unreadable, *parts) for finding in find_violations(part)]
    kept = tuple(incarnation for part in parts for incarnation in part.incarnations)
    run = RecordedRun(kept, recorded.launcher, recorded.unreadable)
    findings += check_coverage(run)
    current_start = next((part.reference for part in reversed(parts) if part.reference), None)
    history = tuple(_history(run))
    logged = run.digests
    num_redone, useful_s = _count_work(recorded, run)
    steps = _total_steps(run, planned=current_start.steps if current_start else 0)
    last = history[-1].step if history else 0
    notes = _step_notes(run, parts)
    return Audit(
        steps=steps,
        committed_steps=len(history),
        finished=0 < steps == last and (len(history) == steps or recorded.is_uploaded),
        digests_equal=all(map(_digests_equal, parts)) if logged else None,
        final_digest=logged[last][-1].sha256 if last in logged else None,
        final_loss=history[-1].loss if history else None,
        redone_units=num_redone,
        checked_units=sum(c.checked for c in run.final_commits.values()),
        twice_committed=_twice_committed(run),
        skipped_updates=sum(bool(step.skipped) for step in history),
        trajectory=fingerprint(current_start) if current_start else {},
        history=history,
        digests={step: same_step[-1].sha256 for step, same_step in logged.items()},
        **_common_results(recorded, run, findings, notes, useful_s),
    )


def _total_steps(run: RecordedRun, planned: int) -> int:
    """Return the step at which the run has ended for good, or else the `planned` number of steps."""
    reopened = {c.step for c in run.all(Checkpoint) if c.action == "reopen"}
    ended = [d.step for d in run.all(Digest) if d.last and d.step not in reopened]
    return min(ended, default=planned)


def _step_notes(run: RecordedRun, parts: list[RecordedRun]) -> list[str]:
    """Return the notes on a synchronous run: the differences that are allowed, and what couldn't be checked."""
    notes = [f.text for part in parts for f in allowed_differences(part)]
    notes += [note for part in parts for note in missing_events(part)]
    notes += unknown_coverage(run)
    return notes


def _twice_committed(run: RecordedRun) -> tuple[int, ...]:
    """Return the steps that were committed in more than one attempt."""
    return tuple(step for step, commits in run.commits.items() if len({c.attempt for c in commits}) > 1)


def _with_warm_up(result: Audit, warm_up: Audit) -> Audit:
    """Add the audit of a run's synchronous steps to that of the rounds that have followed them."""
    return dataclasses.replace(
        result,
        lives=warm_up.lives + result.lives,
        units_exactly_once=warm_up.units_exactly_once and result.units_exactly_once,
        samples_exactly_once=warm_up.samples_exactly_once is not False and result.samples_exactly_once,
        digests_equal=warm_up.digests_equal is not False and result.digests_equal,
        broken=(*warm_up.broken, *result.broken),
        notes=tuple(dict.fromkeys((*warm_up.notes, *result.notes))),
        suspect=warm_up.suspect,
        skipped_updates=warm_up.skipped_updates,
    )


def _audit_rounds(history: RoundHistory) -> Audit:
    """Audit a semi-synchronous run."""
    findings = rounds.find_violations(history)
    logged = rounds.digests(history)
    last = history.final_rounds[-1].step if history.final_rounds else 0
    counted = ((s, history.committed_units(s)) for s in history.segments)
    useful = (u for s, counts in counted for u in s.units if s.unit_index(u) in counts)
    useful_s = math.fsum(map(history.run.group_seconds, useful))
    return Audit(
        steps=history.steps,
        committed_steps=last,
        finished=history.finished,
        digests_equal=not any(f.invariant == "digests" for f in findings),
        final_digest=logged.get(last),
        final_loss=next((c.loss for c in reversed(history.final_rounds) if c.loss is not None), None),
        redone_units=history.redone,
        checked_units=0,
        twice_committed=tuple(sorted({c.round for c in history.superseded})),
        trajectory=rounds.fingerprint_of(history),
        history=(),
        digests=logged,
        rounds=rounds.compute_stats(history, findings),
        **_common_results(history.run, history.run, findings, rounds.notes(history), useful_s, history),
    )


def _common_results(
    recorded: RecordedRun,
    run: RecordedRun,
    findings: list[Finding],
    notes: list[str],
    useful_s: float,
    history: RoundHistory | None = None,
) -> dict[str, Any]:
    """Return the fields of an `Audit` that synchronous and semi-synchronous runs compute alike.

    `run` is `recorded` without the steps that were rolled back.
    """
    violated = {f.invariant for f in findings}
    disruptions = find_disruptions(recorded)
    suspect = find_suspect_steps(run)
    reordering = describe_reordering(run_changes(run))
    units_once = not violated & {"steps", "units"}
    samples_once = units_once and "samples" not in violated and not reordering
    return {
        "groups": len({incarnation.group for incarnation in run.incarnations}),
        "lives": len(run.incarnations),
        "accumulation": "exact" if run.exact else "float",
        "units_exactly_once": None if units_once and not _shows_microbatches(run) else units_once,
        "samples_exactly_once": None if samples_once and not _shows_samples(run) else samples_once,
        "goodput": _goodput(useful_s, recorded, disruptions),
        "broken": (*map(str, suspect), *(f.text for f in findings)),
        "notes": (*map(_describe_change, run_changes(run)), *reordering, *notes),
        "incidents": find_incidents(recorded, disruptions, history),
        "suspect": suspect,
        "nondeterminism": run.nondeterminism,
        "resumes": describe_resumes(CheckedResume(r.t, r.step, r.result, r.reason) for r in run.all(ResumeCheck)),
        "shares": run.shares,
        **_launch_results(recorded),
    }


def _shows_microbatches(run: RecordedRun) -> bool:
    """Return whether the events show a step's microbatches. Each step of an unchanged loop only passes for one."""
    return not (run.reference and "loops" in run.reference.trajectory)


def _shows_samples(run: RecordedRun) -> bool:
    """Return whether the events show which samples a step has used. A script's `samples` only number microbatches."""
    if not (run.reference and run.reference.is_script):
        return True
    return any(commit.batches for commit in run.final_commits.values())


def _launch_results(run: RecordedRun) -> dict[str, str]:
    """Return the fields of an `Audit` that say how the run's launches have ended."""
    ends = [LaunchEnd(r.t, r.code, r.reason, r.reason_code) for r in run.launcher if isinstance(r, End)]
    committed_at = max((x.commits[-1].t for x in run.incarnations if x.commits), default=0.0)
    continued_at = max([committed_at, *(x.first_t for x in run.incarnations)])
    end = deciding_end(_attempts(run, ends), committed_at)
    state = end.state if end and end.t >= continued_at else ""
    failure = last_failure(ends)
    return {
        "state": state,
        "failure": str(end) if state == "failed" else "",
        "earlier_failure": str(failure) if failure and state != "failed" else "",
    }


def _attempts(run: RecordedRun, ends: Iterable[LaunchEnd]) -> list[Attempt]:
    """Return the attempt of each end, taking it to have begun with the end before it."""
    starts = [start.t for incarnation in run.incarnations if (start := incarnation.first(Start))]
    attempts = list[Attempt]()
    launched_at = 0.0
    for end in sorted(ends, key=lambda end: end.t):
        joined_at = max((t for t in starts if launched_at < t <= end.t), default=-math.inf)
        attempts.append(Attempt(launched_at, joined_at, end))
        launched_at = end.t
    return attempts


def _digests_equal(part: RecordedRun) -> bool:
    """Return whether each step's digests are equal within a part of a run. A rollback may repair earlier parts."""
    found = ({(part.by_name[d.life].versions.digests, d.sha256) for d in each} for each in part.digests.values())
    return all(len(pairs) == len(dict(pairs)) for pairs in found)  # one digest of each version


def _describe_change(change: Change) -> str:
    if isinstance(change, Undo):
        cause = change.cause or f"silent data corruption on {change.machine}"
        return f"{cause}: the steps after step {change.step} were rolled back"
    if isinstance(change, Upgrade):
        old, new = change.changes[NUMERICS_KEY]
        return f"after step {change.step} the run continued with outlast's numerics {new} (previously {old})"
    changed = describe_changes(change.changes)
    if isinstance(change, Branch):
        text = f"branched from {change.parent} after step {change.step}"
        text += f", without the data of that run's steps {change.skip}" if change.skip else ""
        return f"{text}: {changed}" if changed else text
    return f"after step {change.step} the run continued with deliberately changed settings: {changed}"


def compare(a: Audit, b: Audit) -> Comparison:
    """Check whether two runs have the same config and bitwise identical results for the steps they share."""
    versions_a = _versions(a)
    versions_b = _versions(b)
    versions = {step: (versions_a[step], versions_b[step]) for step in versions_a.keys() & versions_b.keys()}
    other_numerics = {step for step, (x, y) in versions.items() if (x.numerics, x.digests) != (y.numerics, y.digests)}
    common_digests = sorted((a.digests.keys() & b.digests.keys()) - other_numerics)
    values = [(step, "digest", a.digests[step], b.digests[step]) for step in common_digests]
    difference = _config_difference(a, b)
    if a.rounds and b.rounds:
        num_identical, first = rounds.compare(a.rounds, b.rounds) if difference is None else (0, None)
        compared = list(zip(a.rounds.versions[:num_identical], b.rounds.versions, strict=False))
        first = first or next((v for v in values if v[2] != v[3]), None)
    else:
        steps_b = {s.step: s for s in b.history}
        pairs = [(s, steps_b[s.step]) for s in a.history if s.step in steps_b]
        compared = [versions[x.step] for x, _ in pairs]
        results = [(x.step, name, getattr(x, name), getattr(y, name)) for x, y in pairs for name in COMPARED_FIELDS]
        results = [(step, name, x, y) for step, name, x, y in results if name != "data" or (x and y)]
        values = sorted(results + values, key=lambda v: v[0])  # stable, so a step's digest comes after its other fields
        unknown = Versions(), Versions()
        first = next((v for v in values if not values_agree(*v[1:], *versions.get(v[0], unknown))), None)
    difference = difference or (Difference(*first) if first else None)
    same = difference is None and bool(compared)
    return Comparison(same, difference, len(compared), len(common_digests), sum(x != y for x, y in compared))


def _versions(a: Audit) -> dict[int, Versions]:
    if a.rounds:
        return {c.step: versions for c, versions in zip(a.rounds.history, a.rounds.versions, strict=True)}
    return {s.step: s.versions for s in a.history}


def _config_difference(a: Audit, b: Audit) -> Difference | None:
    config_a = {**UNSAID, **a.trajectory}
    config_b = {**UNSAID, **b.trajectory}
    if numerics_version(config_a) != numerics_version(config_b):
        return next((Difference(0, key, *values) for key, values in differences(config_a, config_b).items()), None)
    for key in {ROUNDED_BATCHES, *DATASET_ENTRIES}.intersection(ignored_entries(config_a, config_b)):
        for config in (config_a, config_b):
            config.pop(key, None)  # which earlier releases didn't record
    key = first_difference(config_a, config_b)
    return None if key is None else Difference(0, key, config_a.get(key), config_b.get(key))


def _history(run: RecordedRun) -> Iterator[Step]:
    for c in run.final_commits.values():
        hashes = {u.unit: u.hash for u in run.microbatches.get(c.step, ())}
        text = " ".join(f"{index}:{value}" for index, value in sorted(hashes.items()))
        data = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16] if len(hashes) >= c.units else None
        yield Step(c.step, c.loss, c.lr, c.grad_norm, c.tokens, c.samples, c.skipped, data, run.versions_of(c))


def _count_work(recorded: RecordedRun, kept: RecordedRun) -> tuple[int, float]:
    """Return the number of microbatches that were computed in vain, and the seconds spent on those that were `kept`."""
    redone = 0
    useful_s = list[float]()
    for step in recorded.microbatches:
        redone += len(computed := recorded.computed(step))
        if commit := kept.final_commits.get(step):
            redone -= len({index for _, index in computed})
            seconds = {(u.life, u.unit): recorded.group_seconds(u) for u in recorded.microbatches[step]}
            counted = ((name, index) for name, listed in commit.holders.items() for index in listed)
            useful_s.append(math.fsum(seconds.get(key, 0.0) for key in counted))
    return redone, math.fsum(useful_s)


def _goodput(useful_s: float, run: RecordedRun, disruptions: list[Disruption]) -> float | None:
    """Return the time spent on committed microbatches as a fraction of the time that groups were ready to train."""
    by_name = group_by(disruptions, lambda d: d.incarnation and d.incarnation.name)
    spans = ((x.start.t, incarnation_end_time(x, by_name.get(x.name, ()))) for x in run.incarnations if x.start)
    alive_s = math.fsum(max(0.0, end - start) for start, end in spans)
    return round(useful_s / alive_s, 3) if alive_s > 0 else None
