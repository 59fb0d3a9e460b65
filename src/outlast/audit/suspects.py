"""The steps of an audited run to which a faulty host contributed unchecked work."""

from collections.abc import Iterator, Sequence

from outlast.audit.record_store import group_by
from outlast.audit.records import Suspect, Undo, Wrong
from outlast.audit.run_model import RecordedRun
from outlast.core.events.checks import group_number
from outlast.core.events.suspect_steps import SuspectSteps, SuspectTracker


def find_suspect_steps(run: RecordedRun) -> tuple[SuspectSteps, ...]:
    """Return the suspect steps of a run from which the rolled-back commits have been removed.

    Groups report them. Earlier versions didn't, nor does the faulty group itself, so the commits may have to show them.
    """
    tracker = SuspectTracker()
    for report in run.all(Suspect):
        tracker.add_report(report.t, report.machine, report.steps)
    for undo in run.all(Undo):
        tracker.add_rollback(undo.t, undo.machine, undo.step)
    for host, findings in group_by(run.all(Wrong), lambda wrong: wrong.machine).items():
        if not tracker.has_report(host):
            steps = list(_unchecked_steps(run, findings))
            tracker.add_report(float("inf"), host, (min(steps), max(steps)) if steps else None)
    return tuple(tracker.suspects())


def _unchecked_steps(run: RecordedRun, findings: Sequence[Wrong]) -> Iterator[int]:
    """Yield the steps with an unchecked microbatch to which a faulty host's group contributed before it was found."""
    groups = {group_number(wrong.wrong) for wrong in findings} - {None}  # a group that missed the finding names none
    found_at = max(wrong.t for wrong in findings)
    for step, commit in run.final_commits.items():
        contributors = {group_number(name) for name, held in commit.holders.items() if held}
        if commit.t <= found_at and commit.checked < commit.units and (contributors & groups or not groups):
            yield step
