"""Attributes the microbatches that a synchronous run computed in vain to its incidents, each to at most one."""

import math
from collections import Counter

from outlast.audit.incident_causes import Disruption
from outlast.audit.records import Commit, Undo, Unit
from outlast.audit.run_model import Incarnation, RecordedRun, run_changes
from outlast.audit.timeline import Timeline


class RedoneWork:
    """Counts each incident's microbatches, leaving out those that it has already counted for another.

    Rollbacks are counted first, because the steps that they discard are no fault of a group that has died before.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._run = timeline.run
        self._changes = run_changes(self._run)
        self._counted = Counter[tuple[str, int]]()
        """The microbatches that have been attributed so far, by member and step."""
        self._rollbacks = {c.t: self._count_rollback(c) for c in self._changes if isinstance(c, Undo)}

    def count(self, disruption: Disruption, step: int) -> int | None:
        """Return the cost of a disruption during a step, or None if it affected no running group."""
        if disruption.kind == "rollback":
            return self._rollbacks.get(disruption.t)
        if disruption.kind == "lighthouse":
            return self.count_step(step)
        if disruption.incarnation is None:
            return None
        name = disruption.incarnation.name
        total = self._take(name, step)
        for earlier in range(step - 1, 0, -1):  # these were trained again if no peer or checkpoint had them
            own = [c for c in self._run.commits.get(earlier, ()) if name in c.holders and c.t <= disruption.t]
            if not own or own[-1].attempt == self._run.final_commits[earlier].attempt:
                break
            total += self._take(name, earlier)
        return total

    def count_step(self, step: int) -> int:
        """Return the cost of all failed attempts at a step."""
        return sum(self._take(name, step) for name in {u.life for u in self._run.microbatches.get(step, ())})

    def _count_rollback(self, undo: Undo) -> int:
        """Count the commits that a rollback has discarded, and the step that it has interrupted."""
        run = self._run
        total = 0
        for step in (step for step in run.commits if step > undo.step):
            if discarded := [c for c in run.commits[step] if _started_before(run.by_name[c.life], undo.t)]:
                total += sum(self._take(name, step, len(held)) for name, held in discarded[-1].holders.items())
        for incarnation in self._timeline.running(math.nextafter(undo.t, -math.inf)):
            if _started_before(incarnation, undo.t) and (last := incarnation.latest(Unit, math.inf)):
                total += self._take(incarnation.name, last.step)
        return total

    def _take(self, name: str, step: int, at_most: int | None = None) -> int:
        """Count the remaining microbatches that a member computed for a step, but that the weights don't contain."""
        commit = self._run.final_commits.get(step)
        kept = commit if commit and not self._is_discarded(commit) else None
        remaining = _count_unused(self._run, name, step, kept) - self._counted[name, step]
        taken = remaining if at_most is None else min(remaining, at_most)
        self._counted[name, step] += taken
        return taken

    def _is_discarded(self, commit: Commit) -> bool:
        """Return whether the run has gone back to before a commit, whether or not it has reached that step again."""
        writer = self._run.by_name[commit.life]
        return any(change.step < commit.step and _started_before(writer, change.t) for change in self._changes)


def _count_unused(run: RecordedRun, name: str, step: int, commit: Commit | None) -> int:
    computed = sum(member == name for member, _ in run.computed(step))
    return max(0, computed - len(commit.holders.get(name, ()))) if commit else computed


def _started_before(incarnation: Incarnation, t: float) -> bool:
    return (incarnation.start.t if incarnation.start else incarnation.first_t) < t
