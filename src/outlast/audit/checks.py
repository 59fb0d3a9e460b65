"""Invariant checks for a synchronous run's events."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import Any, Literal

from outlast.audit.numerics_versions import Versions, bitwise_equal, values_agree
from outlast.audit.record_store import group_by
from outlast.audit.records import (
    Checkpoint,
    Commit,
    Digest,
    Heal,
    HealFailed,
    Plan,
    Refused,
    ResumeCheck,
    Retry,
    Start,
    Unit,
    Validation,
)
from outlast.audit.run_model import Incarnation, RecordedRun
from outlast.core.events import to_ranges
from outlast.core.run_dir.run_identity import MIXED_HARDWARE, display_name, ignored_entries

Invariant = Literal["events", "config", "steps", "units", "samples", "weights", "bits", "digests"]


SCHEDULE_FIELDS = ("samples", "tokens", "units", "lr")
"""Commit fields that are equal in every attempt at a step, in either accumulation mode."""
NUMERIC_FIELDS = ("loss", "grad_norm", "skipped", "lineage")
"""Commit fields that depend on the accumulated sums. In a reproducible run they are equal in every attempt."""


@dataclass(frozen=True)
class Finding:
    """One result of the audit's checks: a violated invariant, or a permitted difference that is worth a note.

    Attributes:
        step: The step concerned, or 0 for the run as a whole.
        invariant: The invariant concerned.
        text: A description for the user.
    """

    step: int
    invariant: Invariant
    text: str


def find_violations(run: RecordedRun) -> list[Finding]:
    """Run all checks on a synchronous run's events, and return the violated invariants, ordered by step."""
    found = [Finding(0, "events", text) for text in run.unreadable]
    for check in (
        check_configs,
        _check_steps,
        _check_sequences,
        _check_contributions,
        _check_microbatch_data,
        _check_samples,
        _check_commits_agree,
        _check_validation_losses,
        _check_digests,
    ):
        found += check(run)
    return sorted(found, key=lambda f: f.step)  # stable: within a step, the order of the checks


def allowed_differences(run: RecordedRun) -> list[Finding]:
    """Return a note for each step whose attempts gave different results in a run that isn't reproducible.

    This is not a violation, because the order of a float summation or a kernel's rounding may vary between attempts.
    """
    if run.is_reproducible:
        return []
    notes: list[Finding] = []
    for step, commits in run.commits.items():
        for field in NUMERIC_FIELDS:
            pair = _first_mismatch(run, commits, field)
            if pair and pair[0].attempt != pair[1].attempt:
                cause = f"because {run.nondeterminism}" if run.nondeterminism else "with float accumulation"
                text = f"step {step}: {_describe_mismatch(field, *pair)}; this is allowed {cause}"
                notes.append(Finding(step, "bits", text))
                break
    return notes


def first_difference(a: dict[str, Any], b: dict[str, Any]) -> str | None:
    """Return the first key at which two dictionaries differ, or None."""
    return next((k for k in sorted({*a, *b}) if k not in a or k not in b or not bitwise_equal(a[k], b[k])), None)


def fingerprint(start: Start) -> dict[str, Any]:
    """Return the run fingerprint in a `start` record: every setting that determines the trained weights."""
    shape = {k: getattr(start, k) for k in ("steps", "units", "unit_samples", "seq_len")}
    return {**shape, **start.trajectory}


def check_configs(run: RecordedRun, free: Collection[str] = ()) -> Iterator[Finding]:
    """Check that every start of every group used the same training settings, except for the keys in `free`.

    If outlast's numerics were upgraded during the run, each version is checked separately, because a newer one may have
    more settings.
    """
    by_numerics = group_by(run.incarnations, lambda x: x.versions.numerics) if run.upgrades else {}
    references = {numerics: RecordedRun(tuple(same)).reference for numerics, same in by_numerics.items()}
    free = {*free, *ignored_entries(*(x.start.trajectory for x in run.incarnations if x.start))}
    for incarnation in run.incarnations:
        if incarnation.start is None:
            if commits := incarnation.commits:
                yield Finding(commits[0].step, "config", f"{incarnation.name} committed without a start event")
            continue
        reference = references.get(incarnation.versions.numerics, run.reference)
        assert reference is not None
        if not incarnation.commits and incarnation.first(Refused):
            continue  # rejected before it contributed anything
        expected, actual = (
            {k: v for k, v in fingerprint(s).items() if k not in free} for s in (reference, incarnation.start)
        )
        key = first_difference(expected, actual)
        if key is not None:
            text = (
                f"{incarnation.name} ran with {display_name(key)} = {actual.get(key, 'not set')!r}, "
                f"but {reference.life} ran with {expected.get(key, 'not set')!r}"
            )
            yield Finding(0, "config", text)


def missing_events(run: RecordedRun) -> list[str]:
    """Return a note on each group and step that can't be checked, because a remote store lacks their events."""
    if not run.is_uploaded:
        return []
    members = ((name, step) for step, commits in run.commits.items() for c in commits for name in c.by or ())
    notes = describe_missing(run, "step", members)
    return notes + [f"{which} not checked, because no group uploaded the events" for _, _, which in _gaps(run)]


def describe_missing(
    run: RecordedRun, count: Literal["step", "round"], members: Iterable[tuple[str, int]]
) -> list[str]:
    """Return a note on each group whose events a remote store lacks, given the members of all steps or rounds."""
    unverified: dict[str, set[int]] = {}
    for name, number in members:
        if run.lacks_events(name, number, count):
            unverified.setdefault(name, set()).add(number)
    notes: list[str] = []
    for name, numbers in unverified.items():
        noun = f"{count}s" if len(numbers) > 1 else count
        notes.append(
            f"{name} is still running or was lost before it uploaded its events of {noun} "
            f"{to_ranges(numbers)}, so only its peers' account of them was checked"
        )
    return notes


def _gaps(run: RecordedRun) -> Iterator[tuple[int, int, str]]:
    """Yield the first step of each range without commits, the step after it, and its description."""
    for last, step in pairwise(chain([run.start_step], run.commits)):  # ascending
        if step > last + 1:
            yield last + 1, step, f"step {last + 1} was" if step == last + 2 else f"steps {last + 1} to {step - 1} were"


def _check_steps(run: RecordedRun) -> Iterator[Finding]:
    for first, step, which in () if run.is_uploaded else _gaps(run):
        yield Finding(first, "steps", f"{which} never committed, but step {step} was")
    if run.reference and (last := max(run.commits, default=run.start_step)) > run.reference.steps:
        yield Finding(last, "steps", f"step {last} was committed, but the run has only {run.reference.steps} steps")


def _check_sequences(run: RecordedRun) -> Iterator[Finding]:
    for incarnation in run.incarnations:
        yield from _check_sequence(incarnation)


def _check_sequence(incarnation: Incarnation) -> Iterator[Finding]:
    """Check that one group process committed consecutive steps, each with the microbatches that it had computed."""
    committed: int | None = None
    held: set[int] = set()
    for r in incarnation:
        match r:
            case Unit():
                if committed is not None and r.step != committed + 1:
                    text = (
                        f"{r.life} computed microbatch {r.unit} of step {r.step}, but its last committed step was "
                        f"{committed}"
                    )
                    yield Finding(r.step, "steps", text)
                elif r.unit in held:
                    text = f"{incarnation.name} accumulated microbatch {r.unit} of step {r.step} twice"
                    yield Finding(r.step, "units", text)
                held.add(r.unit)
            case Start() | Heal() | Checkpoint(action="load"):
                committed = r.step
                held.clear()
            case HealFailed():
                held.clear()  # the accumulator was cleared before the heal began
            case Plan():
                held &= frozenset() if r.drop else r.held
            case Retry():
                held &= r.held
            case Commit():
                if committed is not None and r.step != committed + 1:
                    text = f"{r.life} committed step {r.step} after step {committed}: expected step {committed + 1}"
                    yield Finding(r.step, "steps", text)
                elif held != (listed := r.holders.get(incarnation.name, frozenset())):
                    text = (
                        f"{incarnation.name} committed step {r.step} after accumulating microbatches {_ranges(held)}, "
                        f"but the commit lists {_ranges(listed)}"
                    )
                    yield Finding(r.step, "units", text)
                committed = r.step
                held.clear()


def _check_contributions(run: RecordedRun) -> Iterator[Finding]:
    """Check that each committed step counts every microbatch once, and that the group credited with it computed it."""
    for step, commits in run.commits.items():
        done: set[str] = set()
        computed: dict[str, set[int]] = {}
        for u in run.microbatches.get(step, ()):
            computed.setdefault(u.life, set()).add(u.unit)
        for c in commits:
            if run.reference and c.units != run.reference.units:
                text = f"{c.life} committed step {step} with {c.units} microbatches: expected {run.reference.units}"
                yield Finding(step, "units", text)
            if c.by is None or c.attempt in done:
                continue
            done.add(c.attempt)
            counts = Counter(u for indices in c.by.values() for u in indices)
            expected = set(range(c.units))
            for problem, indices in [
                ("contributed by no member", expected - counts.keys()),
                ("contributed by more than one member", {u for u, n in counts.items() if n > 1}),
                (f"out of range for a step of {c.units}", counts.keys() - expected),
            ]:
                if indices:
                    text = f"{c.life} committed step {step} with microbatches {_ranges(indices)} {problem}"
                    yield Finding(step, "units", text)
            # Timestamps are ignored here, because the clocks of different hosts are not synchronized closely enough.
            for name, indices in c.by.items():
                if (missing := indices - computed.get(name, set())) and not run.lacks_events(name, step):
                    text = f"{c.life} committed step {step} with microbatches {_ranges(missing)} from {name}, "
                    text += "which never computed them" if name in run.by_name else "which has no events"
                    yield Finding(step, "units", text)


def _check_microbatch_data(run: RecordedRun) -> Iterator[Finding]:
    """Check that a microbatch's samples and data depend only on its step and index, not on the group."""
    if run.reference is None:
        return
    per_step = run.reference.units
    size = run.reference.unit_samples
    skipped = run.skipped_batches
    hashes_vary = run.nondeterminism and run.reference.is_script  # whose hashes cover the losses
    for computed in run.microbatches.values():
        first: dict[int, Unit] = {}
        for u in computed:
            if u.unit >= per_step:
                text = f"{u.life} computed microbatch {u.unit} of step {u.step}, but a step has only {per_step}"
                yield Finding(u.step, "units", text)
                continue
            begin = ((skipped.batch_of(u.step) - 1) * per_step + u.unit) * size
            if u.samples != (begin, begin + size):
                text = (
                    f"{u.life} computed microbatch {u.unit} of step {u.step} on samples {_interval(u.samples)}: "
                    f"expected {_interval((begin, begin + size))}"
                )
                yield Finding(u.step, "samples", text)
            other = first.setdefault(u.unit, u)
            if other.hash != u.hash and not hashes_vary:
                hashes = f"{other.hash} in {other.life}, {u.hash} in {u.life}"
                yield Finding(u.step, "samples", f"microbatch {u.unit} of step {u.step} had different data: {hashes}")


def _check_samples(run: RecordedRun) -> Iterator[Finding]:
    """Check that the commits' sample ranges cover the sample order without overlap, and omit only skipped batches."""
    if run.reference is None:
        return
    size = run.reference.units * run.reference.unit_samples
    for step, commits in run.commits.items():
        batch = run.skipped_batches.batch_of(step)
        expected = ((batch - 1) * size, batch * size)
        for c in commits:
            if c.samples == expected:
                continue
            problem = "which is the wrong number of samples for a step"
            if c.samples[0] != expected[0]:
                problem = "overlapping the previous step" if c.samples[0] < expected[0] else "leaving a gap"
            text = (
                f"{c.life} committed step {step} with samples {_interval(c.samples)}, {problem}: "
                f"expected {_interval(expected)}"
            )
            yield Finding(step, "samples", text)
            break


def check_coverage(run: RecordedRun) -> Iterator[Finding]:
    """Check that each step continues in the data where the last one has ended, also across changed settings.

    A step may also begin a later epoch, because a script may leave an epoch early.
    """
    for before, commit in pairwise(run.final_commits.values()):
        if commit.step != before.step + 1 or not (before.batches and commit.batches):
            continue
        (last_epoch, _, stop) = before.batches
        (epoch, start, _) = commit.batches
        if (epoch, start) != (last_epoch, stop) and not (epoch > last_epoch and start == 0):
            text = (
                f"step {commit.step} began at batch {start} of epoch {epoch}: expected batch {stop} of epoch "
                f"{last_epoch}, where step {before.step} ended"
            )
            yield Finding(commit.step, "samples", text)


def unknown_coverage(run: RecordedRun) -> Iterator[str]:
    """Yield a note for each change of the batch whose effect on the samples the events don't show."""
    for before, commit in pairwise(run.final_commits.values()):
        if commit.units != before.units and not commit.batches:
            yield (
                f"the microbatches per step changed from {before.units} to {commit.units} after step {before.step}, "
                "and the events don't show the position in the data, so samples may have been skipped or repeated"
            )


def _check_commits_agree(run: RecordedRun) -> Iterator[Finding]:
    """Check that all groups report the same results for a step, also if it was committed in several attempts.

    Each group computes the gradient's norm itself, so its rounding may differ with mixed hardware.
    """
    is_mixed = any(x.start and x.start.trajectory.get(MIXED_HARDWARE) for x in run.incarnations)
    shared = [field for field in NUMERIC_FIELDS if not (is_mixed and field == "grad_norm")]
    # An unchanged loop may set its rate by the clock, or have been edited. The check of its resume has reported that.
    may_change_rate = any(check.result == "inexact" for check in run.all(ResumeCheck))
    scheduled = [field for field in SCHEDULE_FIELDS if not (may_change_rate and field == "lr")]
    for step, commits in run.commits.items():
        attempts = group_by(commits, lambda c: c.attempt)
        firsts = [members[0] for members in attempts.values()]
        reported: set[str] = set()
        for group, fields in [
            *((members, ("by", *SCHEDULE_FIELDS, *shared)) for members in attempts.values()),
            (firsts, (*SCHEDULE_FIELDS, *NUMERIC_FIELDS) if run.is_reproducible else scheduled),
        ]:
            for field in fields:
                pair = _first_mismatch(run, group, field)
                if pair and field not in reported:
                    reported.add(field)
                    invariant: Invariant = "units" if field == "by" else "samples" if field == "samples" else "bits"
                    yield Finding(step, invariant, f"step {step}: {_describe_mismatch(field, *pair)}")


def _check_validation_losses(run: RecordedRun) -> Iterator[Finding]:
    """Check that, in a reproducible run, all groups report the same validation loss for a step."""
    if not run.is_reproducible:
        return
    for step, validations in group_by(run.all(Validation), lambda v: v.step).items():
        if pair := _first_mismatch(run, validations, "loss"):
            a, b = pair
            text = f"validation loss after step {step} is {a.loss!r} in {a.life} and {b.loss!r} in {b.life}"
            yield Finding(step, "bits", text)


def _first_mismatch[Compared: (Commit, Validation)](
    run: RecordedRun, records: Sequence[Compared], field: str
) -> tuple[Compared, Compared] | None:
    """Return the first two of `records` that disagree on `field`, or None if all agree.

    Each record is compared with the first record written by each version of outlast.
    """
    if len(records) < 2:
        return None
    firsts: dict[Versions, Compared] = {}
    for record in records:
        versions = run.by_name[record.life].versions
        b = _value(record, field)
        for first_versions, first in firsts.items():
            a = _value(first, field)
            if field == "lineage" and (None in (a, b) or _num_ranks(run, record) != _num_ranks(run, first)):
                continue  # a run without fault tolerance has no lineage, and the hash depends on the number of ranks
            if not values_agree(field, a, b, first_versions, versions):
                return first, record
        firsts.setdefault(versions, record)
    return None


def _num_ranks(run: RecordedRun, commit: Commit | Validation) -> int:
    """Return the number of ranks in the group that wrote a record."""
    start = run.by_name[commit.life].start
    return start.ranks if start else 1


def _value(commit: Commit | Validation, field: str) -> Any:
    if field == "by" and isinstance(commit, Commit):  # an idle member may or may not be listed
        return {name: to_ranges(indices) for name, indices in sorted((commit.by or {}).items()) if indices}
    return getattr(commit, field)


def _describe_mismatch(field: str, a: Commit, b: Commit) -> str:
    return f"{field} is {_value(a, field)!r} in {a.life}'s commit and {_value(b, field)!r} in {b.life}'s"


def _check_digests(run: RecordedRun) -> Iterator[Finding]:
    for step, found in run.digests.items():
        first_by_lineage: dict[tuple[str | None, int], Digest] = {}
        for d in found:
            # If the run isn't reproducible, only groups with the same commit history must have identical weights.
            lineage = None if run.is_reproducible else _lineage(run, d)
            if not run.is_reproducible and lineage is None:
                continue
            other = first_by_lineage.setdefault((lineage, run.by_name[d.life].versions.digests), d)
            if other.sha256 != d.sha256:
                yield Finding(step, "digests", describe_digests(f"step {step}", other, d))
                break


def describe_digests(when: str, a: Digest, b: Digest) -> str:
    """Describe two different digests of the state after the same step or round."""
    return f"digest after {when} is {a.sha256[:16]} in {a.life} and {b.sha256[:16]} in {b.life}"


def _lineage(run: RecordedRun, digest: Digest) -> str | None:
    commits = [c for c in run.commits.get(digest.step, ()) if c.life == digest.life and c.t <= digest.t]
    return commits[-1].lineage if commits else None


def _ranges(indices: set[int] | frozenset[int]) -> str:
    return to_ranges(indices) or "none"


def _interval(samples: tuple[int, int]) -> str:
    return f"[{samples[0]}, {samples[1]})"
