"""Hashes everything in a long collection, to find out whether any of its items has changed in place.

`pickle` traverses the built-in containers, because it does so in native code. Its output is only hashed.
"""

import pickle
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import xxhash


def hash_contents(value: Any, describe: Callable[[Any], Any]) -> int:
    """Return a hash of a value and of all that it holds, for comparisons within this process.

    Args:
        value: Any value.
        describe: Returns the state of an object other than a number, a string or a built-in container.
    """
    digest = xxhash.xxh3_64()
    sink: Any = SimpleNamespace(write=digest.update)
    pickler = _Pickler(sink, protocol=5)
    level = [value]
    while level:
        pickler.deferred = []
        pickler.dump(level)
        level = [*map(describe, pickler.deferred)]
    return digest.intdigest()


class _Pickler(pickle.Pickler):
    """Collects the objects that aren't built in, instead of calling their methods. It meets each of them once."""

    deferred: list[Any]

    def reducer_override(self, obj: Any) -> Any:
        if obj is int:
            return NotImplemented
        self.deferred.append(obj)
        return int, ()
