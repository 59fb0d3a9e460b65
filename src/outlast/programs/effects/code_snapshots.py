"""Watches the variables of a program's code: its globals, closures and classes, and what those lead to."""

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import Any

from outlast.programs.effects.bulk_snapshot import BulkSnapshot
from outlast.programs.state.tracking.objects import Kind, Scope
from outlast.programs.state.tracking.snapshot import Entry, Limits, Snapshot

MAX_INITIAL_ITEMS = 1000
"""A collection that had more items when training began is taken for data, and isn't compared for each batch."""
MAX_OBJECTS = 2000
_LIMITS = Limits(objects=MAX_OBJECTS, items=16, length=1_000_000, hashed_bytes=0)


class CodeSnapshots:
    """Keeps one snapshot of those variables for as long as none of them changes, which is usually the whole run.

    Args:
        scope: Decides what is inspected. Code is followed in any case.
        initial: Returns the snapshot of the program from the beginning of training.

    Attributes:
        roots: The user's classes and functions from which the newest snapshot starts, by name.
    """

    def __init__(self, scope: Scope, initial: Callable[[], Snapshot]) -> None:
        self._scope = replace(scope, follows_code=True)
        self._initial = initial
        self._latest: BulkSnapshot | None = None
        self.roots: dict[str, Any] = {}

    def current(self, objects: Snapshot) -> BulkSnapshot:
        """Return a snapshot of the variables that the code of some objects can reach, except for those objects."""
        if self._latest is None or not self._latest.is_current():
            self.roots = self._find_code(objects)
            known = {key for key, entry in objects.entries.items() if entry.kind is not Kind.OPAQUE}
            self._latest = BulkSnapshot(
                self.roots, self._scope, _LIMITS, previous=self._latest, skipped=known | self._data
            )
        return self._latest

    @cached_property
    def _data(self) -> set[int]:
        return {key for key, entry in self._initial().entries.items() if _is_long_collection(entry)}

    def _find_code(self, objects: Snapshot) -> dict[str, Any]:
        entries = objects.entries.values()
        classes = dict.fromkeys(type(entry.value) for entry in entries)
        found = {f"{cls.__module__}.{cls.__qualname__}".removeprefix("__main__."): cls for cls in classes}
        found |= {entry.name: entry.value for entry in entries if entry.kind is Kind.OPAQUE}
        return {name: code for name, code in found.items() if self._scope.kind_of(code) is Kind.OBJECT}


def _is_long_collection(entry: Entry) -> bool:
    if entry.kind not in (Kind.SEQUENCE, Kind.DICT, Kind.SET):
        return False
    return entry.contents is None or len(entry.contents) > MAX_INITIAL_ITEMS
