"""Finds out what some code changes in a program's objects, and undoes it."""

import sys
import types
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Protocol

from outlast.programs.state.tracking.objects import MISSING, Kind, Scope, assign
from outlast.programs.state.tracking.snapshot import KEYED, Change, Entry, Limits, Snapshot, member

Reference = tuple[Entry, Any]
"""An object, and the name, key or index under which it holds another."""
ONCE = Limits(hashed_bytes=64 << 20)
"""The limits for code that is repeated only once, for which larger tensors can be copied."""


class Mirror(Protocol):
    """Keeps values that a snapshot can't reach, such as `requires_grad`, in a dictionary that it can."""

    def read(self) -> None:
        """Copy the values into the dictionary."""

    def write(self) -> None:
        """Assign the dictionary's values to what they stand for."""


class Watch:
    """Compares some objects with the state that they had when it was created.

    It keeps shallow copies, within the limits of its snapshots. A large tensor or an iterator is only observed, so a
    change to it can be found, but not undone.

    Args:
        snapshots: The objects' states.
        mirrors: Those whose dictionaries are among the objects.
    """

    def __init__(self, *snapshots: Snapshot, mirrors: Sequence[Mirror] = ()) -> None:
        self.snapshots = snapshots
        self.mirrors = mirrors

    @cached_property
    def entries(self) -> list[Entry]:
        """The watched objects, each with its name and its earlier contents."""
        return [entry for snapshot in self.snapshots for entry in snapshot.entries.values()]

    def changes(self) -> Sequence[Change]:
        """Return what has changed, with one wait for each GPU."""
        return self._compare(exact=True)

    def collection_changes(self) -> Sequence[Change]:
        """Like `changes`, but a change in any item of a long, sampled collection counts as one of that collection."""
        return self._compare(exact=False)

    def _compare(self, exact: bool) -> Sequence[Change]:
        for mirror in self.mirrors:
            mirror.read()
        return [change for change in Snapshot.changes_of(self.snapshots, exact=exact) if not _is_infrastructure(change)]

    def undo(self, changes: Iterable[Change] | None = None) -> list[Change]:
        """Undo some of the latest `changes`, by default all. Return those for which `can_undo` is false."""
        changes = [*(self.changes() if changes is None else changes)]
        lasting = [change for change in changes if not change.undo()]
        if changes:
            self._write_variables()
            for mirror in self.mirrors:
                mirror.write()
        return lasting

    @contextmanager
    def undoing(self) -> Iterator[None]:
        """Context manager after which all changes are undone, as far as that is possible."""
        yield
        self.undo()

    def references_to(self, values: Collection[Any]) -> dict[int, list[Reference]]:
        """Return where the watched objects have held each of some values, by the value's id."""
        found: dict[int, list[Reference]] = {id(value): [] for value in values}
        for entry in self._possible_owners():
            if entry.contents is not None and entry.kind in (*KEYED, Kind.SEQUENCE):
                members = entry.contents.items() if entry.kind in KEYED else enumerate(entry.contents)
                for key, held in members:
                    if id(held) in found:
                        found[id(held)].append((entry, key))
        return found

    def present(self, reference: Reference) -> Any:
        """Return what a variable, attribute or item holds now, or `MISSING`."""
        owner, key = reference
        self._read_variables()
        return member(self.snapshots[0].view(owner.value, kind=owner.kind), key)

    def redirect(self, references: Iterable[Reference], old: Any, new: Any) -> bool:
        """Assign `new` to those of some references that hold `old`, except in tuples. Return whether all hold it."""
        is_complete = True
        for owner, key in references:
            if isinstance(owner.value, tuple):
                continue
            if self.present((owner, key)) is old:
                assign(owner.value, key, new)
                self._write_variables()
            else:
                is_complete = False
        return is_complete

    def _possible_owners(self) -> Iterable[Entry]:
        return self.entries

    def _read_variables(self) -> None:
        """Update the dictionaries that stand for the local variables of the program's functions, if there are any."""

    def _write_variables(self) -> None:
        """Assign the values in those dictionaries to those variables."""


def combine(*watches: Watch) -> Watch:
    """Return one watch of the objects of several."""
    snapshots = (snapshot for watch in watches for snapshot in watch.snapshots)
    return Watch(*snapshots, mirrors=[mirror for watch in watches for mirror in watch.mirrors])


def watch_objects(
    roots: Mapping[Any, Any],
    scope: Scope,
    limits: Limits = Limits(),  # noqa: B008
    outside: Watch | Snapshot | None = None,
) -> Watch:
    """Watch the objects that are reachable from some roots.

    Args:
        roots: The objects to start from, by name.
        scope: Decides what is inspected.
        limits: Bound the cost.
        outside: Has objects to omit, unless they are roots.
    """
    known = outside.snapshots if isinstance(outside, Watch) else [outside] if outside else []
    skipped = known[0].entries if len(known) == 1 else {key for each in known for key in each.entries}
    return Watch(Snapshot(roots, scope, limits, skipped=skipped))


def watch_members(owners: Mapping[str, Any]) -> Watch:
    """Watch what is assigned to the attributes or items of some objects, but not the inside of those values."""
    scope = Scope(inspected=set(map(id, owners.values())), follows_code=False)
    return watch_objects(owners, scope, Limits(objects=len(owners)))


def watch_copies(roots: Mapping[Any, Any], scope: Scope) -> Watch:
    """Return a watch that is only for `undo`. It copies tensors of any size, and never waits for a GPU to compare them.

    It doesn't look inside the items of a sequence, except for the first.
    """
    watch = watch_objects(roots, scope, Limits(items=1, elements=sys.maxsize, hashed_bytes=None))
    for entry in watch.entries:
        if entry.kind is Kind.ARRAY and entry.contents is not None:
            entry.signature = MISSING  # so that it counts as changed
    return watch


def can_undo(change: Change) -> bool:
    """Return whether a watch has a copy of what has changed. It has none of an iterator or of a large tensor."""
    return change.entry.contents is not None


def _is_infrastructure(change: Change) -> bool:
    """Return whether an import or `torch.compile` has added a variable, which it wouldn't add again after an undo."""
    is_generated = change.entry.kind is Kind.VARIABLES and str(change.key).startswith("__")
    return is_generated or (change.old is MISSING and issubclass(type(change.value), types.ModuleType))
