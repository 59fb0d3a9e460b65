"""Observes the code that runs differently in each process, and whose changes stay: data loading and signal handlers."""

import dataclasses
import functools
import gc
import inspect
import math
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

from outlast.programs.data.batch_source import BatchSource
from outlast.programs.data.read_check import NUM_FIRST_READS
from outlast.programs.data.streams.hidden_state import find_generators
from outlast.programs.state.tracking.objects import MISSING, Kind
from outlast.programs.state.tracking.snapshot import Change, Limits, Snapshot, is_own_iterator
from outlast.programs.state.tracking.tracker import PER_STEP, StateTracker
from outlast.utils.processes.signals import in_main_thread

LOADING = "loading data changes it"
_LOADER_PARTS = ("dataset", "collate_fn", "sampler", "batch_sampler")


class SideEffects:
    """Tells a tracker what data loading and signal handlers change.

    Attributes:
        cleanup: Unwraps the signal handlers.
    """

    def __init__(self, tracker: StateTracker) -> None:
        self._tracker = tracker
        self._program = tracker.program
        self.cleanup = ExitStack()
        self._reads = 0
        self._unwatched_until_s = dict[int, float]()
        """Each signal -> the time before which its handler isn't watched again."""

    @property
    def has_read_data(self) -> bool:
        """Whether the run has loaded a batch. Otherwise, the microbatches load their own data."""
        return self._reads > 0

    def watch_loop(self) -> None:
        """Warn if the script has just wrapped one of the run's iterators in `enumerate` or `zip`.

        Such a wrapper starts over after a restart.
        """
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
        is_thorough = self._reads < NUM_FIRST_READS or not index
        self._reads += 1
        scope = dataclasses.replace(self._program.scope, follows_code=False)
        before = Snapshot(roots, scope, Limits(length=1_000_000) if is_thorough else PER_STEP._replace(objects=32))
        result = read(epoch, index, *args)
        for change in before.changes():
            entry = self._program.initial.entries.get(id(change.entry.value))
            if entry and (change.dataset or not is_indexed):
                self._program.ignored[container_of(change._replace(entry=entry))] = LOADING if is_indexed else ""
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

    def _handle(self, handler: Callable[..., Any], number: int, *args: Any) -> None:
        """Call a handler, and note what it changes.

        A timer may fire more often than a snapshot can be taken, so watching a signal gets at most half of the time.
        """
        started_s = time.monotonic()
        if started_s < self._unwatched_until_s.get(number, 0.0):
            handler(number, *args)
            return
        self._unwatched_until_s[number] = math.inf
        try:
            changes = self._program.changes_during(lambda: handler(number, *args))
            if self._program.initial.roots:
                self._program.ignored |= {change.name: "a signal handler set it" for change in changes}
        finally:
            ended_s = time.monotonic()
            self._unwatched_until_s[number] = ended_s + (ended_s - started_s)


def container_of(change: Change) -> str:
    """Return the name of what has changed, or for a new item of a dictionary, of the dictionary."""
    return change.entry.name if change.entry.kind is Kind.DICT and change.old is MISSING else change.name


def _forwards_loop(value: Any) -> bool:
    """Return whether a value is a running generator that holds a run or one of its loops, as a progress bar's does."""
    variables = inspect.getgeneratorlocals(value) if inspect.isgenerator(value) and value.gi_running else {}
    modules = [str(type(each).__module__) for each in variables.values()]
    return any(module.startswith(("outlast.programs.api.", "outlast.frameworks.")) for module in modules)
