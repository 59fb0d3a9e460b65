"""Learns what a program's microbatches change, and keeps those that don't count, such as trials, out of its totals.

A cache or a layer that the first microbatch creates stays, as it would in the plain program. What the second one
changes again accumulates, and so is undone after each microbatch that is a repetition.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import filterfalse

from torch import nn

from outlast.programs.effects.program_watch import ProgramWatch
from outlast.programs.effects.training_watch import watch_optimization
from outlast.programs.effects.watch import can_undo
from outlast.programs.state.tracking.objects import MISSING, Kind
from outlast.programs.state.tracking.ownership import prefixes
from outlast.programs.state.tracking.side_effects import LOADING, SideEffects, container_of
from outlast.programs.state.tracking.snapshot import Change
from outlast.programs.state.tracking.tracker import StateTracker


class MicrobatchEffects:
    """Watches a process's first two microbatches, and those that it repeats.

    Args:
        tracker: Is told what they change.
        side_effects: Knows whether the run loads the data.

    Attributes:
        accumulated: The names that a process's second microbatch has changed again.
        edited: The collections and arrays that it has written in place, even if with equal values.
        new_layers: The names to which a process's first microbatch has assigned a layer.
        batch_id: The id of the batch that the run has yielded last.
    """

    def __init__(self, tracker: StateTracker, side_effects: SideEffects) -> None:
        self._tracker = tracker
        self._program = tracker.program
        self._side_effects = side_effects
        self.accumulated = set[str]()
        self.edited = set[str]()
        self.new_layers = list[str]()
        self.batch_id = 0
        self._counts = dict[int, int]()
        """How many microbatches have been watched, by their phase."""
        self._before_trial: tuple[int, ProgramWatch] | None = None
        """The number of commits, and the watch, from before a first microbatch that didn't count."""

    @contextmanager
    def computing(self, is_repeat: bool, phase: int = 0, microbatch: object = ...) -> Iterator[None]:
        """Context manager for a microbatch. It observes the first two, and undoes what a repeated one accumulates."""
        tracker = self._tracker
        program = self._program
        count = self._counts.get(phase, 0)
        if count >= 2 and not (is_repeat and self.accumulated):
            yield
            return
        self._counts[phase] = count + 1
        before = ProgramWatch(program, watch_optimization(program.objects), reads_large_arrays=is_repeat and count == 1)
        trial = self._before_trial
        self._before_trial = (tracker.num_commits, before) if is_repeat and not count else None
        yield
        changes = self._note_changes(before, microbatch)
        if count == 0:
            self.new_layers += [c.name for c in changes if isinstance(c.value, nn.Module) and not c.is_new_variable]
            return
        if count == 1:
            again = self._note_accumulated(self._without_batch_variables(changes) if is_repeat else changes)
            if is_repeat and trial and trial[0] == tracker.num_commits:
                before = trial[1]
                changes = [*before.changes(), *filterfalse(can_undo, changes)]  # those of both trials
                tracker.report(
                    [change.name for change in again],
                    "warning: each microbatch changes {}, which with several groups will count only one group's "
                    "batches, and retried ones twice. For totals, use step.loss, microbatch.values or self.log",
                )
        if is_repeat:
            self._undo_accumulated(before, changes)
        if not self._side_effects.has_read_data:  # what a microbatch changes only once in its own data is a cache
            caches = {container_of(change) for change in changes if change.dataset} - self.accumulated
            program.ignored |= dict.fromkeys(caches, LOADING)

    def _note_changes(self, before: ProgramWatch, microbatch: object) -> list[Change]:
        """Return what a microbatch has changed, and mark that as differing between groups.

        New variables, those that hold the microbatch itself, and the flags of its new hooks are no longer tracked.
        """
        program = self._program
        changes = before.changes()
        program.ignored |= {c.name: "" for c in changes if c.is_new_variable or c.value is microbatch}
        program.ignored |= dict.fromkeys(before.hook_flags(changes), "")
        changes = [change for change in changes if change.value is not microbatch]
        program.per_group |= set(map(container_of, changes))
        return changes

    def _without_batch_variables(self, changes: Sequence[Change]) -> list[Change]:
        """Return a repeated microbatch's changes, without the variables to which it has assigned its batch.

        That concerns batches which can't be compared, such as graphs, because those would seem to accumulate. If
        such a batch can't be stored either, its variables are no longer tracked.
        """
        variables = [change for change in changes if change.entry.kind is Kind.VARIABLES]
        records = self._program.write([c for c in variables if id(c.value) == self.batch_id and not c.is_equal])
        self._program.ignored |= {record.name: "it holds a batch" for record in records if record.problem}
        names = {record.name for record in records}
        return [change for change in changes if change.name not in names]

    def _note_accumulated(self, changes: Sequence[Change]) -> list[Change]:
        """Add a second microbatch's changes to `accumulated` and `edited`, and return those that accumulate."""
        program = self._program
        again = [c for c in changes if not c.is_equal and not program.clocks.describe(c.name, c.value)]
        again = [change for change in again if not program.is_cache(change)]
        self.accumulated |= set(map(container_of, again))
        self.edited |= {change.name for change in changes if change.key is MISSING and not program.is_cache(change)}
        return again

    def _undo_accumulated(self, watch: ProgramWatch, changes: Iterable[Change]) -> None:
        owners = {prefix for name in self.accumulated for prefix in prefixes(name)}
        lasting = watch.undo(c for c in changes if c.name in owners or container_of(c) in self.accumulated)
        self._tracker.report(
            [change.name for change in lasting if change.entry.kind is Kind.ARRAY],
            "warning: {} is too large to copy, so it also counts microbatches that are checks",
        )
