"""The tracker: whatever training changes is saved and restored, or named."""

import dataclasses
import io
import types
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from outlast.checkpoint.serialization import memory_of
from outlast.checkpoint.state_dict import StoredState
from outlast.state.object_keys import object_label
from outlast.state.stateful_objects import StatefulObjects
from outlast.state.tensor_inventory import buffers, submodules
from outlast.state.tracking.frames import Frames
from outlast.state.tracking.objects import MISSING, Kind, Scope
from outlast.state.tracking.ownership import ClockReadings, Comparison, is_listed, prefixes, summarize
from outlast.state.tracking.records import Record, RecordReader, RecordWriter
from outlast.state.tracking.snapshot import Change, Entry, Limits, Snapshot, is_same
from outlast.state.tracking.stored import EarlierFormat, TrackedState
from outlast.utils.module_wrappers import unwrap, unwrapped_name
from outlast.utils.startup_notices import SEE_STATE

MAX_DATASET_BYTES = 256 << 20
"""The most bytes of tensors and arrays that are stored for one dataset. More is probably a cache of its samples."""
_EPOCH_START_BYTES = 64 << 20
_MAX_COMPARED = 500
PER_STEP = Limits(objects=200, items=4, length=10_000, elements=256, hashed_bytes=None)
"""The limits of the snapshots that are taken in every step."""


class StateTracker:
    """Saves and restores what training changes in the script's variables and the objects that they lead to.

    Args:
        objects: The objects that were passed to `outlast.run`, whose `state_dict()` is saved elsewhere.
        tensors: Returns their tensors.
        log: Logs a line.

    Attributes:
        roots: The objects to start from, besides the frames. A front end adds its own, and adjusts `scope`.
        untracked: The names that the user has excluded.
        ignored: Other names that aren't tracked, with the reason if it is worth logging.
        uncompared: The names that microbatches change, and that so differ between groups.
        recreated: The names that are assigned by code which a restarted process runs again.
        loaded: The state that was loaded since the last commit, if any.
        summary: Describes the values after the last commit to the other groups, if they were examined.
        restores_itself: Whether a loaded state is restored when a step opens, and not by the front end.
        hint: Advice for an exception in the first steps after values were restored.
    """

    initial: Snapshot | None = None
    loaded: TrackedState | None = None
    summary: dict[str, Any] | None = None
    untracked: Collection[str] = ()
    restores_itself, hint = True, ""

    def __init__(
        self, objects: StatefulObjects, tensors: Callable[[], Mapping[str, Tensor]], log: Callable[[str], None]
    ) -> None:
        self._objects, self._tensors, self._log, self.scope = objects, tensors, log, Scope()
        self.roots: dict[str, Any] = {"model": unwrap(objects.model)}
        for key, o in objects.named.items():
            is_complete = type(o).__module__.startswith(("torch.", "outlast.")) and not isinstance(
                o, nn.Module | Optimizer
            )
            if is_complete or not (getattr(o, "compared", True) and getattr(o, "verified", True)):
                self.scope.saved.add(id(o))
            else:
                o = unwrap(o)
                self.roots[key if (name := object_label(o)) in self.roots else name] = o
        self._passed = dict(self.roots)
        self.scope.registered = {id(o) for o in (*submodules(objects.named_modules).values(), *objects.optimizers)}
        self.frames, self.clocks, self._comparisons = Frames(self.scope), ClockReadings(), (Comparison(), Comparison())
        self.ignored, self.uncompared, self.recreated = dict[str, str](), set[str](), set[str]()
        self._earlier = [o for o in objects.others if isinstance(o, EarlierFormat)]
        self._before_load: dict[int, Entry] = {}
        """The earlier state of the objects that a `load_state_dict` has changed."""
        self._epoch_starts, self._guards = dict[str, Sequence[Record]](), dict[str, str]()
        self._digests, self._too_large, self._reported = dict[str, str](), dict[str, Record](), set[Any]()
        self._changing, self._failed, self._commits = dict[int, Any](), list[str](), 0
        self._committed: Snapshot | None = None
        self._records: list[Record] | None = None

    def begin(self) -> None:
        """Take the snapshot with which all later states are compared. Call it when the loop begins."""
        scope = self.scope
        scope.saved |= {
            id(group) for o in self._objects.optimizers for group in (o.state, o.param_groups, *o.param_groups)
        }
        scope.inspected = {*scope.inspected, *map(id, self.roots.values())}
        scope.filters = {**scope.filters, types.FunctionType: lambda f, name: not self.frames.has_cell(f, name)}
        self.initial = self.snapshot(self._before_load)

    def snapshot(self, earlier: Mapping[int, Entry] | None = None) -> Snapshot:
        """Return a snapshot of everything that is tracked, using the entries in `earlier` where it has some."""
        self.frames.read(self.ignored)
        saved = (*self._tensors().values(), *self._objects.parameters().values())
        storages = {memory_of(t)[0] for t in saved if t.layout is torch.strided}

        def reuse(value: Any) -> Entry | None:
            is_dense = issubclass(type(value), Tensor) and value.layout is torch.strided and not value.is_nested
            is_saved = is_dense and not nn.parameter.is_lazy(value) and memory_of(value)[0] in storages
            return Entry(value, Kind.OPAQUE) if is_saved else (earlier or {}).get(id(value))

        return Snapshot(self.roots | self.frames.mirrors | self.frames.globals, self.scope, reuse=reuse)

    def close(self) -> None:
        """Release the program's objects."""
        self.initial = self._committed = self._records = self.loaded = None
        self.frames, self._before_load, self._changing, self._epoch_starts = Frames(self.scope), {}, {}, {}

    def changes(self, since: Snapshot | None = None, at: Snapshot | None = None) -> list[Change]:
        """Return the changes to tracked values since a snapshot, by default the initial one."""
        self.frames.read(self.ignored)
        assert self.initial
        for name in self.frames.mirrors.keys() - self.initial.roots.keys():  # a function that each epoch calls
            mirror = self.initial.roots[name] = self.frames.mirrors[name]
            self.initial.entries[id(mirror)] = Entry(mirror, Kind.VARIABLES, {}, key=name)
        found = [c for c in (since or self.initial).changes(at, exact=bool(since)) if self._is_tracked(c.name)]
        found = [c for c in found if c.action != "delete" or c.entry.kind is not Kind.VARIABLES]
        # FSDP2 swaps a module's parameters in each forward pass.
        found = [c for c in found if not (isinstance(c.old, DTensor) and isinstance(c.value, nn.Parameter))]
        return sorted((c for c in found if since or not c.is_activation), key=lambda c: c.is_new_variable)

    def ignore_variables(self, function: Any) -> None:
        """Leave the variables that a lambda names to `variables=`, which saves them."""
        if code := getattr(function, "__code__", None):
            owner, module = function.__qualname__.split(".")[-3:][0], str(function.__module__).removeprefix("__main__")
            names = [f"{owner}().{name}" for name in code.co_freevars] + [
                f"{module}.{name}".lstrip(".") for name in code.co_names
            ]
            self.ignored |= dict.fromkeys(names, "")

    def _is_tracked(self, name: str) -> bool:
        return not (any(prefix in self.ignored for prefix in prefixes(name)) or is_listed(name, self.untracked))

    def report(self, names: Collection[str], text: str) -> None:
        """Log a line about those of the names that it hasn't been logged for. `{}` stands for them."""
        if new := [name for name in names if (text, summarize([name])) not in self._reported]:
            self._reported |= {(text, summarize([name])) for name in new}
            self._log(text.replace("{}", summarize(new)) + SEE_STATE)

    # Saving ----------------------------------------------------------------------------------------

    def commit(self, is_due: bool, compares: bool) -> bool:
        """Note that an update has ended. Return whether the values were examined: if `is_due`, and at the start."""
        self.hint, self.loaded, self._records, self.summary = self.hint if self.loaded else "", None, None, None
        self._committed, self._commits = None, self._commits + 1
        if is_due or self._commits <= 2:
            summary = self._examine()
            self.compare(self._objects.ranks.all(summary), between_ranks=True)
            self.summary = summary if compares else None
        self.clocks.is_starting = self._commits < 2
        return self._records is not None

    def open_step(self, has_peers: bool) -> None:
        """Copy the values that are known to change, in case a peer needs them after the step's first lines have run."""
        assert self.initial
        self._records = None
        self.frames.read(self.ignored)
        if has_peers and not self.loaded:
            roots = {id(each): each for each in (*self.frames.mirrors.values(), *self.frames.globals.values())}
            self._committed = Snapshot(roots | self._changing, self.scope, PER_STEP, skipped=self.initial.entries)

    def begin_update(self) -> None:
        """Note that a step's microbatches are done, so that no peer can ask for the previous state."""
        self._committed, self._records, failed, self._failed = None, None, self._failed, []
        if failed and (missing := set(failed) - {change.name for change in self.changes()}):
            self.report(missing, "warning: {} had changed before the restart, and could not be restored")
        for each in self._earlier:
            each.values = {}

    def state(self) -> TrackedState:
        """Return the values after the last commit. They are fixed until the next step opens."""
        if self.loaded or not self.initial:
            return self.loaded or TrackedState()
        self.freeze()
        records = [record for record in self._records or () if self._is_tracked(record.name)]
        return TrackedState(records, self._epoch_starts, [*self.initial.roots], self.ignored, self._guards)

    def freeze(self) -> None:
        """Record the values for the last checkpoint, before the code after the loop changes them."""
        if not self.loaded and self._records is None:
            self._examine()

    def report_saved(self) -> None:
        """List what a checkpoint holds for the first time, and what it leaves to each process."""
        saved = [r for r in self.state().records if not r.problem and r.name not in self.clocks.names]
        names = [r.name for r in saved if r.tensors or not r.is_optional]
        self.report(names, "also saving what training has changed: {}. To exclude a name, use untracked=")
        self.report(
            self.clocks.names & {r.name for r in self.state().records if not r.is_optional},
            "not saving {}: a reading of this process's clock",
        )
        for reason in sorted(set(self.ignored.values()) - {""}):
            self.report([name for name, why in self.ignored.items() if why == reason], f"not saving {{}}: {reason}")

    def _write(self, changes: Sequence[Change], at: Snapshot | None = None) -> list[Record]:
        assert self.initial
        writer, sizes = RecordWriter(self.initial, self._saved_objects(), self.clocks, at), dict[str, int]()
        records = [self._too_large.get(change.name) or writer.write(change) for change in changes]
        for change, record in zip(changes, records, strict=True):
            is_large = not record.text and change.entry.kind is not Kind.ITERATOR
            size = MAX_DATASET_BYTES + 1 if is_large else sum(t.numel() * t.itemsize for t in record.tensors)
            sizes[change.dataset] = sizes.get(change.dataset, 0) + size
        for change, record in zip(changes, records, strict=True):
            # Restoring only a part of a cache would mark samples as present that aren't.
            if change.dataset and sizes[change.dataset] > MAX_DATASET_BYTES and type(change.value) not in (int, float):
                self._too_large[record.name] = Record(
                    record.name, "", (), "is part of a dataset with very large changes"
                )
            elif not record.text:
                self._too_large[record.name] = record
        return [self._too_large.get(record.name, record) for record in records]

    def _saved_objects(self) -> dict[str, Any]:
        objects, modules = self._objects, submodules(self._objects.named_modules)
        groups = {
            f"{key}.group {i}": g for key, o in objects.named_optimizers.items() for i, g in enumerate(o.param_groups)
        }
        saved = {**self._tensors(), **objects.parameters(), **buffers(modules)[0], **groups, **objects.named, **modules}
        return {unwrapped_name(name): value for name, value in saved.items()}

    def _examine(self) -> dict[str, Any]:
        """Record the changes, name those that can't be restored, and return a summary for `Comparison`."""
        changes = self.changes(at=self._committed)
        self._records = records = self._write(changes, self._committed)
        self._changing |= {
            id(c.entry.value): c.entry.value
            for c in changes
            if c.entry.kind is not Kind.ARRAY or c.entry.contents is not None
        }
        pairs, earlier = [*zip(changes, records, strict=True)], self._digests
        self._digests = {record.name: record.digest() for record in records}
        for change, record in (pair for pair in pairs if pair[1].problem):
            root = change.entry.owners[0]
            has_state_dict = root.key in self._passed and not isinstance(root.value, nn.Module | Optimizer)
            if not (
                record.is_optional
                or has_state_dict
                or (record.name in self.recreated and "iterator" not in record.problem)
            ):
                self.report(
                    [record.name],
                    f"warning: {{}} has changed, but {record.problem}, which a restart can't restore. If training "
                    "depends on it, derive it from the step or epoch number, or use plain values and tensors",
                )
            if record.name not in earlier and _may_be_guarded(change, self.scope):
                is_layer = isinstance(change.value, nn.Module)
                flags = (c for c in changes if type(c.value) is bool and (is_layer or c.entry is change.entry))
                self._guards |= {c.name: record.name for c in flags if c.name not in earlier and c.key != "training"}
        compared = [
            (c, r) for c, r in pairs if not r.problem and c.entry.kind is not Kind.ARRAY and c.key != "training"
        ]
        return {
            r.name: [
                self._digests[r.name]
                * (r.name not in self.clocks.names and self.uncompared.isdisjoint(prefixes(r.name))),
                *(type(c.value).__name__, earlier.get(r.name) != self._digests[r.name], r.is_optional),
            ]
            for c, r in compared[:_MAX_COMPARED]
        }

    def compare(self, summaries: Sequence[Mapping[str, Any]], between_ranks: bool = False) -> None:
        """Name the values that differ between groups or ranks, and stop tracking those that belong to a process."""
        if any(len(each) == _MAX_COMPARED for each in summaries) or (between_ranks and self._objects.ranks.layout):
            return
        where, stale = "ranks" if between_ranks else "groups", list[str]()
        for name, is_own, is_optional in self._comparisons[between_ranks].differing(summaries):
            if is_own:
                self.ignored[name] = "" if is_optional else f"it differs between {where}"
            elif not is_optional:
                stale.append(name)
        self.report(
            stale,
            f"warning: {{}} differs between {where}, so a restart or a new leader may see another process's value. If "
            "that matters, update it in every process, not only in the leader",
        )

    def begin_epoch(self, epoch: int, kept: Collection[int] = ()) -> None:
        """Record the values before an epoch's opening code, which a restarted process runs again with them."""
        if str(epoch) in self._epoch_starts:
            return
        changes, budget = self.changes(), _EPOCH_START_BYTES
        is_long = [change.action == "append" and len(change.value) > PER_STEP.objects for change in changes]
        records = [Record(change.name, "") for change, long in zip(changes, is_long, strict=True) if long]
        for record in self._write([change for change, long in zip(changes, is_long, strict=True) if not long]):
            size = sum(
                t.nbytes if type(t) is Tensor and t.is_cpu and t.layout is torch.strided else budget + 1
                for t in record.tensors
            )
            records.append(
                record._replace(tensors=[t.clone() for t in record.tensors])
                if size <= budget
                else Record(record.name, "")
            )
            budget -= size * (size <= budget)
        self._epoch_starts = {e: each for e, each in self._epoch_starts.items() if int(e) in kept} | {
            str(epoch): records
        }

    @contextmanager
    def recreating(self) -> Iterator[list[Change]]:
        """Context manager for code that a restart runs again. It yields the code's unrestorable changes."""
        before, found = {c.name: _parts(c) for c in self.changes()}, list[Change]()
        yield found
        new = [c for c in self.changes() if not is_same(before.get(c.name), _parts(c))]
        found += [change for change, record in zip(new, self._write(new), strict=True) if record.problem]
        self.recreated |= {change.name for change in found}

    # Restoring -------------------------------------------------------------------------------------

    @contextmanager
    def loading(self, stored: StoredState) -> Iterator[None]:
        """Context manager for loading the other parts of a state. It then reads the tracked values, for `restore`."""
        before = Snapshot(self._passed, dataclasses.replace(self.scope, follows_code=False, tracks_modes=False))
        yield
        self._before_load = {id(c.entry.value): c.entry for c in before.changes(exact=True)} | self._before_load
        self.loaded = state = TrackedState.read(stored, self._objects.parameters().values())
        self._epoch_starts, self._guards = dict(state.epoch_starts), dict(state.guards)
        self._digests, self.summary = {record.name: record.digest() for record in state.records}, None
        self.ignored |= state.ignored

    def forget(self, roots: Collection[str]) -> None:
        """Drop the loaded values under some roots, which then start afresh."""
        if state := self.loaded:
            records = [record for record in state.records if not is_listed(record.name, roots)]
            self.loaded = dataclasses.replace(
                state, records=records, roots=[*set(state.roots) - set(roots)], epoch_starts={}
            )

    def restore(self, epoch: int | None = None) -> None:
        """Assign the loaded values, if any, or those with which an epoch of the loaded state began."""
        if not (state := self.loaded):
            return
        for each in self._earlier:
            each.apply()
        self._failed = self._apply(state.records, state)
        if (start := state.epoch_starts.get(str(epoch))) is not None:
            self._apply(start, state)
        if names := [r.name for r in state.records if not (r.problem or r.is_optional) and self._is_tracked(r.name)]:
            self.hint = (
                f"these were just restored: {summarize(names)}. If one belongs to the process, list it in untracked="
            )

    def _apply(self, records: Sequence[Record], state: TrackedState) -> list[str]:
        """Make the tracked values equal to some records. Return the names that couldn't be restored."""
        changes, names = self.changes(), {record.name for record in records}
        assert self.initial
        own = [c for c in changes if c.name not in names and c.entry.owners[0].key in state.roots]
        own = [c for c in own if c.key is MISSING or c.old is not MISSING or c.entry.kind is Kind.DICT]
        for change, record in zip(own, self._write(own), strict=True):
            if not (record.problem or id(change.entry.value) in self._before_load or change.name in self.clocks.names):
                change.undo()
        reader, made = (
            RecordReader(self.initial, self._saved_objects(), self._objects.ranks.device),
            {c.name for c in changes},
        )
        failed = []
        for record in (each for each in records if self._is_tracked(each.name)):
            if (guarded := state.guards.get(record.name)) in names and guarded not in made:
                self.report(
                    [record.name],
                    f"not restoring {{}}: it was set together with {summarize([guarded])}, "
                    "which this process has yet to create",
                )
            elif not (record.text and reader.apply(record)) and not record.is_optional:
                failed.append(record.name)
        self.frames.write()
        return failed


def _parts(change: Change) -> tuple[Any, ...]:
    return tuple(change.value[-PER_STEP.objects :]) if type(change.value) is list else (change.value,)


def _may_be_guarded(change: Change, scope: Scope) -> bool:
    """Return whether a flag could mean that a value has been set up: a log file, but not a temporary."""
    if isinstance(change.value, io.IOBase) and change.value.closed:
        return False
    is_resource = scope.kind_of(change.value) is Kind.RESOURCE and not type(change.value).__module__.startswith(
        "outlast."
    )
    return change.action == "set" and (is_resource or not change.is_new_variable)
