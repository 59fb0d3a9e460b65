"""What a trainer's trial changes before the run begins, such as Lightning's sanity check.

Only a run's first main process makes that trial as the main process. Its changes therefore count as changes of
training, so that the other processes can get the main process's values in place of their own.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn

from outlast.programs.state.tracking.change_probe import WITH_NAMED_MEMBERS, shallow_snapshot
from outlast.programs.state.tracking.objects import MISSING, Scope, assign, fill
from outlast.programs.state.tracking.snapshot import Change, Snapshot, member
from outlast.utils.patching import assigned
from outlast.utils.stored_types import SCALARS

_MAX_OBJECTS = 10_000
_PLAIN = {*SCALARS, list, tuple, dict, set}


class EarlyChanges:
    """The changes that a trial has made to the program's collections and plain values.

    Attributes:
        changes: Those changes.
        was_observed: Whether there has been such a trial.
        has_other_main: Whether another process was to make it as the main process.
    """

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.was_observed = self.has_other_main = False
        self._before = Snapshot({}, Scope())
        self._contents_after: dict[int, Any] = {}
        """The contents of each changed object after the trial, by its id."""

    @contextmanager
    def observing(self, roots: Mapping[str, Any], has_other_main: bool = False) -> Iterator[None]:
        """Context manager for the trial, which may change what can be reached from `roots`."""
        scope = Scope()
        layers = (layer for root in roots.values() if isinstance(root, nn.Module) for layer in root.modules())
        users_layers = {id(layer): layer for layer in layers if scope.is_users(type(layer).__module__)}
        self._before = before = shallow_snapshot({**roots, **users_layers}, scope, _MAX_OBJECTS)
        yield
        changes = [*filter(_is_plain, before.changes(exact=True))]
        after = {id(c.entry.value): before.read(c.entry.value, c.entry.kind).contents for c in changes}
        self.changes = [change for change in changes if after[id(change.entry.value)] is not None]
        self._contents_after = after
        self.was_observed = True
        self.has_other_main = has_other_main

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Context manager in which the program has its values from before the trial."""
        with ExitStack() as stack:
            for change in self.changes:
                target = change.entry.value
                now = self._before.read(target, change.entry.kind)
                if change.entry.kind in WITH_NAMED_MEMBERS:
                    stack.callback(assign, target, change.key, member(now, change.key))
                else:
                    stack.callback(fill, target, now.contents)
                change.undo()
            yield

    def names_in(self, initial: Snapshot) -> set[str]:
        """Return the names that the changes have in a run's initial snapshot."""
        entries = ((change, initial.entries.get(id(change.entry.value))) for change in self.changes)
        return {change._replace(entry=entry).name for change, entry in entries if entry}

    @contextmanager
    def included_in(self, initial: Snapshot) -> Iterator[None]:
        """Context manager in which a snapshot has the values from after the trial, as in earlier releases."""
        with ExitStack() as stack:
            for change in self.changes:
                key = id(change.entry.value)
                entry = initial.entries.get(key)
                contents = self._contents_after[key]
                if entry and entry.kind in WITH_NAMED_MEMBERS:
                    is_tracked = change.key in initial.view(entry.value, kind=entry.kind).contents
                    contents = entry.contents | ({change.key: change.value} if is_tracked else {})
                if entry:
                    stack.enter_context(assigned(entry, "contents", contents))
            yield


def _is_plain(change: Change) -> bool:
    """Return whether a change can be undone for a while, without hiding a part of the model from the run."""
    entry = change.entry
    if entry.contents is None or entry.kind not in WITH_NAMED_MEMBERS:
        return entry.contents is not None
    owner = entry.value
    if isinstance(owner, nn.Module) and change.key in owner._modules | owner._buffers | owner._parameters:
        return False
    return type(change.old) in _PLAIN or (change.old is MISSING and type(change.value) in _PLAIN)
