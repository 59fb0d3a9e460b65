"""Watches that are cheap enough to take and compare several times for each training batch."""

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property
from typing import Any

import numpy as np
from torch import Tensor, nn

from outlast.errors import UserError
from outlast.programs.effects.bulk_snapshot import BulkSnapshot
from outlast.programs.effects.code_snapshots import CodeSnapshots
from outlast.programs.effects.lists import is_plain_list, standing_in
from outlast.programs.effects.record import Write, describe
from outlast.programs.effects.training_watch import schedule_roots, watch_flags, watch_schedules
from outlast.programs.effects.watch import Watch, can_undo, combine
from outlast.programs.state.tracking.hook_flags import without_hook_flags
from outlast.programs.state.tracking.objects import MISSING, Kind, Scope, attributes, holds_resource, kind_of_class
from outlast.programs.state.tracking.ownership import prefixes
from outlast.programs.state.tracking.snapshot import KEYED, Change, Entry, Limits, Path
from outlast.programs.state.tracking.tracker import StateTracker

_THOROUGH = Limits(length=1_000_000, elements=2**24)
_QUICK = _THOROUGH._replace(items=16, hashed_bytes=0)
_SKIPPED_PACKAGES = ("datasets.", "transformers.tokenization", "lightning.", "pytorch_lightning.")
"""Their objects are data, or belong to the process, as a profiler does."""
_NUM_THOROUGH = 8
"""How many watches are thorough at the start. All are, once a batch has made a change that a quick one may miss."""


class BatchScope(Scope):
    """What is compared after every batch: of libraries' objects, only those that hold plain values, such as meters."""

    def kind_in_library(self, value: Any) -> Kind:
        if isinstance(value, Iterator):  # such as a second loader's, which may have workers
            return Kind.ITERATOR
        if type(value).__module__.startswith(_SKIPPED_PACKAGES):
            return Kind.OPAQUE
        held = attributes(value).values()
        is_plain = all(kind_of_class(type(v)) or callable(v) or dataclasses.is_dataclass(type(v)) for v in held)
        is_small = is_plain or hasattr(type(value), "state_dict") or isinstance(value, Mapping) or callable(value)
        return super().kind_in_library(value) if is_small and not holds_resource(value) else Kind.OPAQUE


class BatchWatch(Watch):
    """Watches what a batch may change. `BatchWatcher.watch` creates it.

    Args:
        objects: The framework's objects, such as the model and the callbacks.
        code: The variables of their code.
        others: The schedules and the parameters' flags.
        metric_types: The classes whose calls are recorded instead of their changes.
        is_tracked: Returns whether a name among those variables is part of the training state.

    Attributes:
        lasting: The changes of those variables that can't be undone, as of the last comparison. They aren't among
            its changes, because running the batch again would make them twice.
    """

    def __init__(
        self,
        objects: BulkSnapshot,
        code: BulkSnapshot,
        others: Watch,
        metric_types: tuple[type, ...],
        is_tracked: Callable[[str], bool],
    ) -> None:
        super().__init__(objects, code, *others.snapshots, mirrors=others.mirrors)
        self.objects = objects
        self._code = code
        self._metric_types = metric_types
        self._is_tracked = is_tracked
        self.lasting = list[Change]()

    @cached_property
    def metrics(self) -> list[tuple[Path, Any]]:
        """The metrics, each with its path."""
        entries = (entry for entry in self.objects.other_entries if isinstance(entry.value, self._metric_types))
        return [(_path_of(entry), entry.value) for entry in entries]

    @cached_property
    def lists(self) -> list[Entry]:
        """The lists and deques outside of metrics, except for the stable ones of layers."""
        found = {
            id(e.value): e for e in (*self._code.entries.values(), *self.objects.other_entries) if is_plain_list(e)
        }
        return [entry for entry in found.values() if entry.contents is not None and not self._has_metric(entry.owners)]

    def has_alias(self, change: Change) -> bool:
        """Return whether a change is in a root's member that the program can also reach without that root."""
        ids = (id(owner.value) for owner in change.entry.owners[1:])
        return any(self._num_references[each] > 1 or each in self.objects.aliased_ids for each in ids)

    @cached_property
    def _num_references(self) -> Counter[int]:
        owners = (e for e in self._possible_owners() if e.kind in (*KEYED, Kind.SEQUENCE) and e.contents)
        return Counter(id(held) for e in owners for held in (e.contents.values() if e.kind in KEYED else e.contents))

    def is_current(self) -> bool:
        """Return whether a new watch is known to be equal to this one."""
        return not (self.objects.has_new_hooks() or self.collection_changes() or self.lasting)

    def _compare(self, exact: bool) -> Sequence[Change]:
        """Return what has changed, except for the flags of new hooks, which stay."""
        changes = list[Change]()
        self.lasting = []
        for change in super()._compare(exact):
            is_variable = self._code.entries.get(id(change.entry.value)) is change.entry
            if is_variable and (self._is_among_objects(change.entry) or not self._is_tracked(change.name)):
                continue
            if is_variable and not can_undo(change):
                self.lasting.append(change)
            else:
                changes.append(change)
        return without_hook_flags(self.objects, changes)

    def _is_among_objects(self, entry: Entry) -> bool:
        found = self.objects.entries.get(id(entry.value))
        return found is not None and found.kind is not Kind.OPAQUE

    def writes(self, changes: Iterable[Change] | None = None) -> Iterator[Write]:
        """Yield some `collection_changes`, by default all, as effects, except for those of metrics and activations."""
        for change in self.collection_changes() if changes is None else changes:
            is_equal = change.action != "replace" and change.is_equal
            if not (self.is_in_metric(change) or change.is_activation or is_equal):
                yield _as_write(change)

    def is_in_metric(self, change: Change) -> bool:
        """Return whether a change is inside one of `metrics`."""
        return self._has_metric(change.entry.owners) and id(change.entry.value) in self.objects.entries

    def _has_metric(self, entries: Iterable[Entry]) -> bool:
        return any(isinstance(entry.value, self._metric_types) for entry in entries)

    def _possible_owners(self) -> Iterable[Entry]:
        return [*self.objects.possible_owners, *self._code.entries.values()]


class BatchWatcher:
    """Creates the watches of a framework's batches, and learns how closely those have to look.

    Args:
        tracker: The run's tracker.
        roots: The framework's objects, by name.
        scope: Decides what is inspected.
        metric_types: See `BatchWatch`.
    """

    def __init__(
        self, tracker: StateTracker, roots: Mapping[str, Any], scope: Scope, metric_types: tuple[type, ...]
    ) -> None:
        self._tracker = tracker
        self._program = program = tracker.program
        self._roots = roots
        self._scope = scope
        self._metric_types = metric_types
        self._code = CodeSnapshots(scope, lambda: program.initial)
        self._latest: BatchWatch | None = None
        self._thorough_left: float = _NUM_THOROUGH
        self._growing_lists = set[str]()
        """The names of the lists to which something has been appended within a step."""

    @property
    def roots(self) -> dict[str, Any]:
        """The objects at which the paths of effects begin."""
        return {**self._code.roots, **schedule_roots(self._program.objects), **self._roots}

    def watch(self, is_new_step: bool = False) -> BatchWatch:
        """Return a watch of the present state.

        Within a step, that is the last one if nothing has changed. A new one reuses its unchanged parts.
        """
        limits = _THOROUGH if self._thorough_left > 0 else _QUICK
        self._thorough_left -= 1
        latest = self._latest if self._latest and self._latest.objects.limits is limits else None
        if latest and not is_new_step and latest.is_current():
            return latest
        objects = BulkSnapshot(self._roots, self._scope, limits, self._is_stable, latest and latest.objects)
        stateful = self._program.objects
        others = combine(watch_schedules(stateful), watch_flags(stateful.parameters()))
        self._latest = BatchWatch(objects, self._code.current(objects), others, self._metric_types, self._is_watched)
        return self._latest

    def _is_watched(self, name: str) -> bool:
        """Return whether a variable is tracked, or was until it was seen to differ, which one group wouldn't see."""
        return self._program.is_tracked(name) or any(map(self._program.ignored.get, prefixes(name)))

    def _is_stable(self, entry: Entry) -> bool:
        """Return whether an object is a layer, or a part of one. A root, a metric or a growing list often changes.

        A tensor doesn't count, because a write through `.data` would leave its version as it is.
        """
        bases = {base for owner in entry.owners[1:] for base in type(owner.value).__mro__}
        is_growing = entry.kind is Kind.SEQUENCE and self._growing_lists and entry.name in self._growing_lists
        is_in_layer = nn.Module in bases and bases.isdisjoint(self._metric_types)
        return is_in_layer and entry.kind is not Kind.ARRAY and not is_growing

    def keep_watching(self, changes: Sequence[Change]) -> None:
        """Make sure that all later watches show changes like these."""
        self._growing_lists |= {change.name for change in changes if change.action == "append"}
        if any(map(_needs_thorough_watch, changes)):
            self._thorough_left = math.inf

    def after_replays(self, start: BatchWatch) -> None:
        """Learn what batches change from a process's first steps, even if other groups have computed all of them."""
        if 0 < self._thorough_left < math.inf:
            self.keep_watching(start.collection_changes())

    def restore(self, watch: BatchWatch) -> list[str]:
        """Give the objects the state with which a watch began, which may be later than their present one.

        Returns:
            The names of the values whose changes can't be undone, such as an iterator that has advanced.

        Raises:
            UserError: A tensor that is too large to be copied has changed in place.
        """
        changes = watch.changes()
        self.keep_watching(changes)
        lasting = watch.undo(changes)
        for change in lasting:
            if change.entry.kind is Kind.ARRAY:
                raise UserError(
                    f"{change.name} is changed in place while a batch is computed, and is too large to be sent to "
                    "other groups: change it in on_train_batch_end, which every group runs"
                )
        self._latest = watch
        return [change.name for change in (*watch.lasting, *lasting)]

    @contextmanager
    def out_of_turn(self, start: BatchWatch | None = None, is_batch_ahead: bool = False) -> Iterator[BatchWatch]:
        """Context manager whose changes are undone. It yields a watch of the state that its code begins with.

        That is the state with which `start` began, or else the present one.

        Args:
            start: An earlier watch.
            is_batch_ahead: Whether the program has only loaded a batch since the last comparison, and its code in the
                block ends with another one. That saves two tests of the layers.
        """
        with self._trusting_layers(self._latest, is_batch_ahead):
            present = self.watch()
        if start is not None and start is not present:
            self.restore(start)
        yield start or present
        with self._trusting_layers(present, is_batch_ahead):
            lasting = self.restore(present)
        self._tracker.report(
            lasting,
            "warning: a batch changes {}, which can't be undone or sent. The change may happen twice, and with "
            "several groups each may miss the other groups' changes. If training depends on it, change it in "
            "on_train_batch_end",
        )

    def _trusting_layers(self, watch: BatchWatch | None, is_allowed: bool) -> AbstractContextManager[None]:
        if not (is_allowed and watch and self._latest):
            return nullcontext()
        return watch.objects.trusting_subtrees(self._latest.objects)

    @contextmanager
    def noting_reads(self, watch: BatchWatch, was_read: dict[str, bool]) -> Iterator[None]:
        """Context manager that adds to `was_read`, by dotted path, whether each list is read or replaced.

        A layer's list, and a variable's that had items when training began, are covered once they are seen to grow.
        """
        lists = [entry for entry in watch.lists if self._may_grow(entry, watch)]
        references = watch.references_to([entry.value for entry in lists]) if lists else {}
        with standing_in(watch, lists, references, has_items=True) as stand_ins:
            yield
        for entry, stand_in in stand_ins.items():
            is_in_tuple = any(isinstance(owner.value, tuple) for owner, _ in references[id(entry.value)])
            was_read[describe(_path_of(entry))] = stand_in.was_read or is_in_tuple  # which holds no stand-in

    def _may_grow(self, entry: Entry, watch: BatchWatch) -> bool:
        """Return whether a list needs a stand-in. A constant mustn't get one, since `torch.compile` would notice."""
        if entry.name in self._growing_lists:
            return True
        if id(entry.value) in watch.objects.entries:
            return not any(isinstance(owner.value, nn.Module) for owner in entry.owners[1:])
        initial = self._program.initial.entries.get(id(entry.value))
        return not (initial and initial.contents)


def _path_of(entry: Entry) -> Path:
    return tuple(owner.key for owner in entry.owners)


def _needs_thorough_watch(change: Change) -> bool:
    *owners, entry = change.entry.owners
    is_item = any(o.kind in (Kind.SEQUENCE, Kind.DICT) and len(o.contents) > _QUICK.items for o in owners)
    return is_item or isinstance(entry.value, np.ndarray)  # which has no version counter


def _as_write(change: Change) -> Write:
    """Return a change as an effect. A list that was replaced by a longer one counts as appended to."""
    value = change.value
    old = [] if change.old is MISSING and change.entry.kind is Kind.DICT else change.old
    if change.action == "set" and type(old) is type(value) is list and [*map(id, value[: len(old)])] == [*map(id, old)]:
        return Write(change.path, "append", value[len(old) :])
    if change.action in ("fill", "replace"):
        return Write(change.path, "fill", value.detach() if isinstance(value, Tensor) else value)
    return Write(change.path, change.action, value)
