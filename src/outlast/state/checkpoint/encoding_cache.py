"""Reuse of the encoding of long lists and dictionaries from one capture of the state to the next.

Nothing is assumed about how a collection changes. Each block of it is compared with the last capture's through
`marshal`, which is many times faster than encoding and, unlike `==`, tells 1 from 1.0 and True, and 0.0 from -0.0.
"""

import marshal
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any

BLOCK = 256
"""The number of elements that are compared and encoded together. Shorter collections aren't cached."""
SCALARS = frozenset({type(None), bool, int, float, str})
_MARSHAL_VERSION = 2  # later versions depend on reference counts


@dataclass(frozen=True)
class _Block:
    """Consecutive elements of a collection: their exact bytes, or None if they can't be reused, and their encoding."""

    signature: bytes | None
    nodes: list[Any]

    @cached_property
    def text(self) -> str:
        return repr(self.nodes)[1:-1]


class _EncodedList(list[Any]):
    """An encoded collection whose `repr`, which digests hash, is joined from the cached texts of its blocks."""

    blocks: Sequence[_Block]

    def __repr__(self) -> str:
        return f"[{', '.join(block.text for block in self.blocks)}]"


class EncodingCache:
    """The encoded blocks of the long collections in a state, by their path."""

    def __init__(self) -> None:
        self._previous, self._current = dict[str, Sequence[_Block]](), dict[str, Sequence[_Block]]()

    def begin_capture(self) -> None:
        """Forget the collections that the last capture didn't contain."""
        self._previous, self._current = self._current, {}

    def encode(
        self, path: str, values: Any, encode: Callable[[Any, int], list[Any]], special_keys: Container[int]
    ) -> list[Any]:
        """Return the encoded elements, calling `encode` only for blocks that have changed or aren't plain data.

        Args:
            path: The collection's place in the state.
            values: A sequence or a mapping.
            encode: Encodes a block (a list or a dictionary), given the position of its first element.
            special_keys: Dictionary keys whose encoding depends on more than their value.
        """
        known, blocks, result = iter(self._previous.get(path, ())), list[_Block](), _EncodedList()
        for part in _split(values):
            block, signature = next(known, None), _signature(part)
            if signature is None or block is None or block.signature != signature:
                nodes = encode(part, len(result))
                block = _Block(signature if signature and _is_plain(part, special_keys) else None, nodes)
            blocks.append(block)
            result += block.nodes
        self._current[path] = result.blocks = blocks
        return result


def _split(values: Any) -> Iterator[Any]:
    starts = range(0, len(values), BLOCK)
    if type(values) is list:
        return (values[start : start + BLOCK] for start in starts)
    kind, elements = (dict, iter(values.items())) if isinstance(values, Mapping) else (list, iter(values))
    return (kind(islice(elements, BLOCK)) for _ in starts)


def _signature(part: Any) -> bytes | None:
    try:
        return marshal.dumps(part, _MARSHAL_VERSION)
    except ValueError:
        return None


def _is_plain(value: Any, special_keys: Container[int]) -> bool:
    """Return whether a value's signature determines its encoding. `marshal` omits the type of a NumPy value."""
    if type(value) is dict:
        is_plain = all(type(key) in SCALARS and key not in special_keys for key in value)
        return is_plain and _is_plain([*value.values()], special_keys)
    if type(value) in (list, tuple):
        return all(type(element) in SCALARS or _is_plain(element, special_keys) for element in value)
    return False
