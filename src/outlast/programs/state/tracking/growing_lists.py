"""Encodes a list that keeps growing, such as a history of losses, without encoding its earlier items again."""

import copy
import json
from collections.abc import Callable, Sequence
from typing import Any

from outlast.programs.state.tracking.records import Record
from outlast.programs.state.tracking.snapshot import Change
from outlast.utils.stored_types import SCALARS

_MAX_DEPTH = 8


class GrowingList:
    """The record of the plain items that have been appended to one list.

    Args:
        write: Returns the record of a change.
    """

    def __init__(self, write: Callable[[Change], Record]) -> None:
        self._write = write
        self._items = list[Any]()
        """A copy of the items in the record, which shows whether the program has edited one since."""
        self._encoded = list[Any]()

    def record(self, changes: Sequence[Change]) -> Record | None:
        """Return the record of a name's changes, or None if those do more than append numbers, text and containers."""
        if len(changes) != 1 or (change := changes[0]).action != "append":
            return None
        items = list(change.value)
        num_known = len(self._items)
        if not self._begins(items):
            num_known = 0
        new = items[num_known:]
        if not _is_plain(new, _MAX_DEPTH) or (record := self._write(change._replace(value=new))).problem:
            return None
        fields = json.loads(record.text)
        match fields:
            case [_, "append", ["tuple", [_, ["new", _, ["list", list(encoded)]]]]]:
                self._items[num_known:] = copy.deepcopy(new)
                self._encoded[num_known:] = encoded
                encoded[:] = self._encoded
                return record._replace(text=json.dumps(fields))
        return None

    def _begins(self, items: Sequence[Any]) -> bool:
        try:
            return items[: len(self._items)] == self._items
        except (RuntimeError, ValueError):  # an item has been replaced by an array
            return False


def _is_plain(value: Any, depth: int) -> bool:
    if type(value) in SCALARS:
        return True
    if not depth or type(value) not in (list, tuple, dict):
        return False
    parts = (*value, *value.values()) if type(value) is dict else value
    return all(_is_plain(part, depth - 1) for part in parts)
