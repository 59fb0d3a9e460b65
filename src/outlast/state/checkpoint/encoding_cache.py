"""Reuse of the encoding of long lists and dictionaries from one capture of the state to the next.

Nothing is assumed about how a collection changes. Each block of it is compared with the last capture's through
`marshal`, which is many times faster than encoding and, unlike `==`, tells 1 from 1.0 and True, and 0.0 from -0.0.
The tensors in dictionaries, such as an optimizer's state, are compared by the memory that they show.
"""

import marshal
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any

from torch import Tensor

from outlast.utils.stored_types import SCALARS

BLOCK = 256
"""The number of elements that are compared and encoded together. Shorter collections aren't cached."""
_MARSHAL_VERSION = 2  # later versions depend on reference counts


@dataclass(frozen=True)
class _Block:
    """Consecutive elements of a collection: their exact bytes, or None if they can't be reused, and their encoding."""

    signature: bytes | None
    nodes: list[Any]

    @cached_property
    def text(self) -> str:
        return repr(self.nodes)[1:-1]


_Entry = tuple[_Block, dict[str, Tensor]]
"""A block, and the tensors that it names. They aren't part of it, because an encoded state is copied and kept."""


class _EncodedList(list[Any]):
    """An encoded collection whose `repr`, which digests hash, is joined from the cached texts of its blocks."""

    blocks: Sequence[_Block]

    def __repr__(self) -> str:
        return f"[{', '.join(block.text for block in self.blocks)}]"


class EncodingCache:
    """The encoded blocks of the long collections in a state, by their path."""

    def __init__(self) -> None:
        self._previous, self._current = dict[str, list[_Entry]](), dict[str, list[_Entry]]()

    def end_capture(self) -> None:
        """Forget the collections that the capture didn't contain."""
        self._previous, self._current = self._current, {}

    def encode(
        self,
        path: str,
        values: Any,
        encode: Callable[[Any, int], list[Any]],
        special_keys: Container[int],
        tensors: dict[str, Tensor],
    ) -> list[Any]:
        """Return the encoded elements, calling `encode` only for blocks that have changed or aren't plain data.

        Args:
            path: The collection's place in the state.
            values: A sequence or a mapping.
            encode: Encodes a block (a list or a dictionary), given the position of its first element.
            special_keys: Dictionary keys, and ids of tensors, whose encoding depends on more than their value.
            tensors: The dictionary to which `encode` adds tensors.
        """
        known, entries, result = iter(self._previous.get(path, ())), list[_Entry](), _EncodedList()
        for part in _split(values):
            block, named = next(known, (_Block(None, []), {}))
            found = list[Tensor]()
            plain = part
            signature = _signature(plain)
            if not signature:
                plain = _without_tensors(part, found, special_keys)
                signature = _signature(plain)
            if signature and block.signature == signature and _shows(named, found) and tensors.keys().isdisjoint(named):
                tensors |= named
            else:
                count, nodes = len(tensors), encode(part, len(result))
                named = dict(islice(tensors.items(), count, None))
                is_renamed = any(name.endswith("'") for name in named)
                is_reusable = signature and _is_plain(plain, special_keys) and _shows(named, found) and not is_renamed
                block = _Block(signature if is_reusable else None, nodes)
            entries.append((block, named))
            result += block.nodes
        self._current[path], result.blocks = entries, [block for block, _ in entries]
        return result


def _without_tensors(value: Any, found: list[Tensor], special: Container[int]) -> Any:
    """Return nested dictionaries with `...` in place of their plain tensors, which are appended to `found`."""
    if type(value) is dict:
        return {key: _without_tensors(item, found, special) for key, item in value.items()}
    if type(value) is not Tensor or id(value) in special:
        return value
    found.append(value)
    return ...


def _shows(named: Mapping[str, Tensor], found: Sequence[Tensor]) -> bool:
    """Return whether the `named` tensors are the same views of the same memory as the `found` ones."""
    try:
        return all(a.dtype is b.dtype and a.is_set_to(b) for a, b in zip(named.values(), found, strict=True))
    except (ValueError, RuntimeError):  # another number of tensors, or a layout or device without that operator
        return False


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
    return value is ...
