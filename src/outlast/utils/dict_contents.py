"""A quick test of whether any of many dictionaries has changed."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from operator import is_, methodcaller
from typing import Any


class DictContents:
    """The keys and values of some dictionaries at one moment. They are compared by identity, without a Python loop."""

    def __init__(self, dicts: Sequence[Mapping[Any, Any]]) -> None:
        self._lengths = [*map(len, dicts)]
        self._members = [*_members(dicts)]

    def matches(self, dicts: Sequence[Mapping[Any, Any]]) -> bool:
        """Return whether some dictionaries hold these very objects, in the same order."""
        return self._lengths == [*map(len, dicts)] and all(map(is_, self._members, _members(dicts)))


def _members(dicts: Sequence[Mapping[Any, Any]]) -> Iterator[Any]:
    filled = [*filter(len, dicts)]
    return chain.from_iterable(chain(map(methodcaller("keys"), filled), map(methodcaller("values"), filled)))
