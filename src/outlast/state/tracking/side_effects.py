"""Observes the code that runs differently in each process: microbatches, data loading and signal handlers."""

import dataclasses
import functools
import gc
import inspect
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn

from outlast.data.batch_source import BatchSource
from outlast.data.read_check import NUM_FIRST_READS
from outlast.data.streams.hidden_state import find_generators
from outlast.state.tracking.hook_flags import without_hook_flags
from outlast.state.tracking.objects import MISSING, Kind
from outlast.state.tracking.ownership import prefixes
from outlast.state.tracking.snapshot import Change, Limits, Snapshot, is_own_iterator
from outlast.state.tracking.tracker import PER_STEP, StateTracker
from outlast.utils.signals import in_main_thread

_LOADING = "loading data changes it"
_LOADER_PARTS = ("dataset", "collate_fn", "sampler", "batch_sampler")


class SideEffects:
    """Tells a tracker what microbatches, data loading and signal handlers change.

    Attributes:
        accumulated: The names that a process's second microbatch has changed again.
        edited: The collections and arrays that it has written in place, even if with equal values.
        new_layers: The names to which a process's first microbatch has assigned a layer.
        batch_id: The id of the batch that the run has yielded last.
        cleanup: Unwraps the signal handlers.
    """

    def __init__(self, tracker: StateTracker) -> None:
        self._tracker, self._program, self.accumulated = tracker, tracker.program, set[str]()
        self.edited, self.cleanup = set[str](), ExitStack()
        self.new_layers, self.batch_id = list[str](), 0
        self._counts, self._reads = dict[int, int](), 0
        self._before_trial: tuple[int, Snapshot] | None = None
        """The number of commits, and the snapshot, from before a first microbatch that didn't count."""

    @contextmanager
    def computing(self, is_repeat: bool, phase: int = 0, microbatch: object = ...) -> Iterator[None]:
        """Context manager for a microbatch. It observes the first two, and undoes what a repeated one accumulates."""
        tracker, program = self._tracker, self._program
        count = self._counts.get(phase, 0)
        if count >= 2 and not (is_repeat and self.accumulated):
            yield
            return
        self._counts[phase] = count + 1
        before = program.snapshot()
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
                changes = program.changes(trial[1])  # those of both trials
                tracker.report(
                    [change.name for change in again],
                    "warning: each microbatch changes {}, which with several groups will count only one group's "
                    "batches, and retried ones twice. For totals, use step.loss, microbatch.values or self.log",
                )
        if is_repeat:
            self._undo_accumulated(changes)
        if not self._reads:  # the microbatch loads its own data, so what it changes only once is a cache
            caches = {_container(change) for change in changes if change.dataset} - self.accumulated
            program.ignored |= dict.fromkeys(caches, _LOADING)

    def _note_changes(self, before: Snapshot, microbatch: object) -> list[Change]:
        """Return what a microbatch has changed, and mark that as differing between groups.

        New variables, those that hold the microbatch itself, and the flags of its new hooks are no longer tracked.
        """
        program = self._program
        changes = program.changes(before)
        program.ignored |= {c.name: "" for c in changes if c.is_new_variable or c.value is microbatch}
        hook_flags = {c.name for c in changes} - {c.name for c in without_hook_flags(before, changes)}
        program.ignored |= dict.fromkeys(hook_flags, "")
        changes = [change for change in changes if change.value is not microbatch]
        program.per_group |= set(map(_container, changes))
        return changes

    def _without_batch_variables(self, changes: list[Change]) -> list[Change]:
        """Return a repeated microbatch's changes, without the variables to which it has assigned its batch.

        That concerns batches which can't be compared, such as graphs, because those would seem to accumulate. If
        such a batch can't be stored either, its variables are no longer tracked.
        """
        variables = [change for change in changes if change.entry.kind is Kind.VARIABLES]
        records = self._program.write([c for c in variables if id(c.value) == self.batch_id and not c.is_equal])
        self._program.ignored |= {record.name: "it holds a batch" for record in records if record.problem}
        names = {record.name for record in records}
        return [change for change in changes if change.name not in names]

    def _note_accumulated(self, changes: list[Change]) -> list[Change]:
        """Add a second microbatch's changes to `accumulated` and `edited`, and return those that accumulate."""
        program = self._program
        again = [c for c in changes if not c.is_equal and not program.clocks.describe(c.name, c.value)]
        again = [change for change in again if not program.is_cache(change)]
        self.accumulated |= set(map(_container, again))
        self.edited |= {change.name for change in changes if change.key is MISSING and not program.is_cache(change)}
        return again

    def _undo_accumulated(self, changes: Iterable[Change]) -> None:
        owners = {prefix for name in self.accumulated for prefix in prefixes(name)}
        for change in changes:
            is_accumulated = change.name in owners or _container(change) in self.accumulated
            if is_accumulated and not change.undo() and change.entry.kind is Kind.ARRAY:
                self._tracker.report(
                    [change.name], "warning: {} is too large to copy, so it also counts microbatches that are checks"
                )
        self._program.frames.write()

    def watch_loop(self) -> None:
        """Warn if the script has just wrapped one of the run's iterators in `enumerate` or `zip`."""
        recent = () if self._tracker.num_commits else (*gc.get_objects(0), *gc.get_objects(1))
        for wrapper in (o for o in recent if type(o) in (enumerate, zip)):
            parts = [p for held in gc.get_referents(wrapper) for p in (held if type(held) is tuple else [held])]
            if not any(is_own_iterator(part) or _forwards_loop(part) for part in parts):
                continue
            self._tracker.report(
                [type(wrapper).__name__],
                "warning: {}() around the run's loop starts from its beginning after a restart. If training depends on "
                "its values, derive them from the step or epoch number",
            )

    def watch_data(self, source: BatchSource, loaders: Iterable[Any]) -> None:
        """Track what the script changes in its loaders, but not what reading them does, which the source restores."""
        roots = dict[str, Any]()
        for i, loader in enumerate(loaders):
            parts = {name: getattr(loader, name, None) for name in _LOADER_PARTS} | {"loader": loader}
            roots |= {f"{name}{i or ''}": part for name, part in parts.items()}
        self._program.roots |= roots
        if not source.is_indexed:
            self._program.scope.skip(find_generators(*roots.values()).values())
        for name in ("read",) if source.is_indexed else ("available", "commit"):
            setattr(source, name, functools.partial(self._read, getattr(source, name), roots, source.is_indexed))

    def _read(
        self, read: Callable[..., Any], roots: dict[str, Any], is_indexed: bool, epoch: int, index: int, *args: Any
    ) -> Any:
        if not self._program.initial.roots or (is_indexed and self._reads >= NUM_FIRST_READS):
            return read(epoch, index, *args)
        self._reads, is_thorough = self._reads + 1, self._reads < NUM_FIRST_READS or not index
        scope = dataclasses.replace(self._program.scope, follows_code=False)
        before = Snapshot(roots, scope, Limits(length=1_000_000) if is_thorough else PER_STEP._replace(objects=32))
        result = read(epoch, index, *args)
        for change in before.changes():
            entry = self._program.initial.entries.get(id(change.entry.value))
            if entry and (change.dataset or not is_indexed):
                self._program.ignored[_container(change._replace(entry=entry))] = _LOADING if is_indexed else ""
        return result

    def watch_signals(self) -> None:
        """Wrap the script's signal handlers, so that a flag which one of them sets doesn't stop every resumed run."""
        for number in signal.valid_signals() if in_main_thread() else ():
            handler: Any = signal.getsignal(number)
            if self._program.scope.is_users(getattr(handler, "__module__", None)):
                signal.signal(number, wrapper := functools.partial(self._handle, handler))
                self.cleanup.callback(
                    lambda n=number, h=handler, w=wrapper: signal.getsignal(n) is w and signal.signal(n, h)
                )

    def _handle(self, handler: Callable[..., Any], *args: Any) -> None:
        before = self._program.snapshot()
        handler(*args)
        if self._program.initial.roots:
            self._program.ignored |= {
                change.name: "a signal handler set it" for change in self._program.changes(before)
            }


def _container(change: Change) -> str:
    """Return the name of what has changed, or for a new item of a dictionary, of the dictionary."""
    return change.entry.name if change.entry.kind is Kind.DICT and change.old is MISSING else change.name


def _forwards_loop(value: Any) -> bool:
    """Return whether a value is a running generator that holds a run or one of its loops, as a progress bar's does."""
    variables = inspect.getgeneratorlocals(value) if inspect.isgenerator(value) and value.gi_running else {}
    return any(str(type(each).__module__).startswith("outlast.api.") for each in variables.values())
