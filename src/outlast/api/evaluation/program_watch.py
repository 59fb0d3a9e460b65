"""Finds and undoes what batches that are computed ahead change in the program."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from outlast.api.evaluation.obstacles import AppendOnly, Unavailable
from outlast.api.evaluation.workload import EvaluationWork
from outlast.parallel.shards import reshard
from outlast.state.tracking.hook_flags import without_hook_flags
from outlast.state.tracking.objects import Kind, Scope, assign, c_memory
from outlast.state.tracking.ownership import prefixes
from outlast.state.tracking.program import TrackedProgram
from outlast.state.tracking.snapshot import KEYED, Change, Entry, Limits, Snapshot, member


class ProgramWatch:
    """Snapshots of a program's tracked objects and of its models' tensors, from the beginning of a window.

    Args:
        program: The run's tracked objects.
        models: The run's models.
        work: Names further objects.
    """

    def __init__(self, program: TrackedProgram, models: Sequence[nn.Module], work: EvaluationWork) -> None:
        self._program, self._models = program, models
        self._reshard()
        self._tracked = program.snapshot()
        self._tracked.compare_large_arrays()
        known = self._tracked.entries
        roots = {name: root for name, root in work.roots.items() if id(root) not in known}
        owners = Scope(inspected=set(map(id, work.owners.values())), follows_code=False)
        self._snapshots = [
            self._tracked,
            Snapshot(roots, replace(program.scope, follows_code=False), skipped=known),
            Snapshot(work.owners, owners, Limits(objects=len(work.owners))),
            Snapshot(_tensor_dicts(models), Scope(), skipped={k for k, e in known.items() if e.kind is Kind.ARRAY}),
        ]
        self._entries = [entry for snapshot in self._snapshots for entry in snapshot.entries.values()]
        self._references: dict[str, list[tuple[Entry, Any]]] = {}

    def _reshard(self) -> None:
        for model in self._models:
            reshard(model)

    @property
    def resources(self) -> dict[str, Any]:
        """The program's open files, experiment trackers and the like, by name."""
        return {entry.name: entry.value for entry in self._entries if entry.kind is Kind.RESOURCE}

    # Changes -----------------------------------------------------------------------------------------

    def changes(self) -> list[Change]:
        """Return the changes that could affect a later batch or the program."""
        self._reshard()
        self._program.read_frames()
        self._tracked.compare_large_arrays()
        found = Snapshot.exact_changes(self._snapshots)
        return [change for change in without_hook_flags(self._tracked, found) if self._matters(change)]

    def _matters(self, change: Change) -> bool:
        program = self._program
        belongs_to_process = any(prefix in program.ignored for prefix in prefixes(change.name))
        is_equal = can_undo(change) and change.is_equal  # without a copy, only a sample of the elements is compared
        return not (belongs_to_process or is_equal or program.is_cache(change) or _is_shared_with_workers(change))

    def has_stand_in(self, changes: Sequence[Change]) -> bool:
        """Return whether some changes have stored a stand-in, where the plain program would store the object itself."""
        values = dict(enumerate(change.value for change in changes))
        reached = Snapshot(values, self._program.scope, Limits(hashed_bytes=None), skipped=self._tracked.entries)
        return any(issubclass(type(entry.value), Unavailable) for entry in reached.entries.values())

    def undo(self, changes: Sequence[Change]) -> None:
        """Undo some changes, for all of which `can_undo` is true."""
        for change in changes:
            change.undo()
        self._program.frames.write()

    # Lists that collect results ----------------------------------------------------------------------

    @cached_property
    def lists(self) -> dict[str, Entry]:
        """The program's lists and deques, by name."""
        sequences = (entry for entry in self._entries if entry.kind is Kind.SEQUENCE and entry.parent)
        return {e.name: e for e in sequences if type(e.value).__module__ in ("builtins", "collections")}

    @contextmanager
    def hiding(self, names: Collection[str]) -> Iterator[dict[str, list[Any]]]:
        """Context manager in which some lists can't be read. It yields the items that each would have got."""
        appended = dict[str, list[Any]]()
        with ExitStack() as stack:
            for name in sorted(name for name in names if name in self.lists):
                original = self.lists[name].value
                stand_in = AppendOnly(original, name)
                appended[name] = stack.enter_context(stand_in.collecting())
                stack.callback(self._redirect, name, stand_in, original)
                self._redirect(name, original, stand_in)
            yield appended

    def extend(self, name: str, items: Sequence[Any]) -> None:
        """Append to the list that has a name now, which a callback may have replaced since the snapshot."""
        entry = self.lists[name]
        assert entry.parent
        self._program.read_frames()
        self._present(entry.parent, entry.key).extend(items)

    def _redirect(self, name: str, old: Any, new: Any) -> None:
        """Assign `new` to each variable, attribute and item that has held the named list, and now holds `old`."""
        if name not in self._references:
            self._references[name] = [*self._find_references(self.lists[name].value)]
        self._program.read_frames()
        for owner, key in self._references[name]:
            if self._present(owner, key) is old:
                assign(owner.value, key, new)
        self._program.frames.write()

    def _find_references(self, value: Any) -> Iterator[tuple[Entry, Any]]:
        for entry in self._entries:
            if entry.contents is not None and entry.kind in (*KEYED, Kind.SEQUENCE):
                members = entry.contents.items() if entry.kind in KEYED else enumerate(entry.contents)
                yield from ((entry, key) for key, held in members if held is value)

    def _present(self, owner: Entry, key: Any) -> Any:
        return member(self._tracked.view(owner.value, kind=owner.kind), key)


def can_undo(change: Change) -> bool:
    """Return whether a snapshot has a copy of what has changed. It has none of an iterator or of a large tensor."""
    return change.entry.contents is not None


def _is_shared_with_workers(change: Change) -> bool:
    """Return whether a change is in a dataset's shared memory, which a loader's workers may write at any time."""
    value = change.entry.value
    is_shared = value.is_cpu and value.is_shared() if issubclass(type(value), Tensor) else c_memory(value) is not None
    return is_shared and bool(change.dataset)


def _tensor_dicts(models: Sequence[nn.Module]) -> dict[str, Any]:
    """Return the dictionaries that hold the parameters and the buffers of each layer, by name."""
    layers = (item for i, model in enumerate(models) for item in model.named_modules(prefix=f"model{i or ''}"))
    found = (
        (f"{name}.{kind}", vars(layer).get(kind)) for name, layer in layers for kind in ("_buffers", "_parameters")
    )
    return {name: tensors for name, tensors in found if tensors}
