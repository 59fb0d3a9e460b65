"""What a trainer's trial changes before the run begins, such as Lightning's sanity check.

Only a run's first main process makes that trial as the main process. Its changes therefore count as changes of
training, so that the other processes can get the main process's values in place of their own.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from outlast.state.tracking.change_probe import WITH_NAMED_MEMBERS, shallow_snapshot
from outlast.state.tracking.objects import Scope, assign, fill
from outlast.state.tracking.snapshot import Change, Snapshot, member
from outlast.utils.patching import assigned

_MAX_OBJECTS = 2000
_NUMBERS = (int, float)


class EarlyChanges:
    """The changes that a trial has made to the program's collections and numbers.

    Attributes:
        changes: Those changes.
        was_observed: Whether there has been such a trial.
    """

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.was_observed = False
        self._before = Snapshot({}, Scope())
        self._contents_after: dict[int, Any] = {}

    @contextmanager
    def observing(self, roots: Mapping[str, Any]) -> Iterator[None]:
        """Context manager for the trial, which may change what can be reached from `roots`."""
        self._before = before = shallow_snapshot(roots, Scope(), _MAX_OBJECTS)
        yield
        self.was_observed = True
        self.changes = [
            change
            for change in before.changes(exact=True)
            if change.entry.contents is not None
            if change.entry.kind not in WITH_NAMED_MEMBERS or type(change.old) in _NUMBERS
        ]

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Context manager in which the program has its values from before the trial."""
        with ExitStack() as stack:
            for change in self.changes:
                target = change.entry.value
                now = self._before.read(target, change.entry.kind)
                self._contents_after.setdefault(id(target), now.contents)
                if change.entry.kind in WITH_NAMED_MEMBERS:
                    stack.callback(assign, target, change.key, member(now, change.key))
                elif now.contents is None:  # it has become too long to copy
                    continue
                else:
                    stack.callback(fill, target, now.contents)
                change.undo()
            yield

    @contextmanager
    def included_in(self, initial: Snapshot) -> Iterator[None]:
        """Context manager in which a snapshot has the values from after the trial, as in earlier releases."""
        with ExitStack() as stack:
            for change in self.changes:
                key = id(change.entry.value)
                if (entry := initial.entries.get(key)) and (contents := self._contents_after[key]) is not None:
                    if entry.kind in WITH_NAMED_MEMBERS:
                        contents = entry.contents | {change.key: contents.get(change.key)}
                    stack.enter_context(assigned(entry, "contents", contents))
            yield
