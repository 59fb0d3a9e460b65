"""Reuse of the encoding of long lists and dictionaries from one capture of the state to the next.

Each time that the training state is captured, `serialization` encodes it as JSON values and named tensors. That is slow
for a long collection, such as a history of losses or the state of an optimizer with many parameters, although most of
its encoding is the same as last time. So a collection is split into blocks, and only changed blocks are encoded again.

Nothing is assumed about how a collection changes. A block counts as unchanged if both of these hold:

- `marshal` gives the same bytes for its plain data. That is many times faster than encoding and, unlike `==`, tells 1
  from 1.0 and True, and 0.0 from -0.0.
- Its tensors are the same views of the same memory. Their values don't matter, because an encoding only names them.
"""

import marshal
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from torch import Tensor

from outlast.utils.stored_types import SCALARS

BLOCK = 256
"""The number of elements that are compared and encoded together. Shorter collections aren't cached."""
_MARSHAL_VERSION = 2  # later versions depend on reference counts


class _Contents(NamedTuple):
    """The elements of a block, in the form in which they are compared.

    Attributes:
        data: The elements, with `...` in place of the tensors in dictionaries.
        tensors: Those tensors, in order.
        signature: The bytes of `data`, or None if it has something that `marshal` doesn't support.
    """

    data: Any
    tensors: Sequence[Tensor]
    signature: bytes | None


@dataclass(frozen=True)
class _EncodedBlock:
    """The JSON values of a block's elements. It holds no tensor, because an encoded state is copied and kept."""

    nodes: list[Any]

    @cached_property
    def text(self) -> str:
        """The `repr` of the values, without the brackets."""
        return repr(self.nodes)[1:-1]


class _Entry(NamedTuple):
    """What the cache keeps of a block.

    Attributes:
        encoded: Its encoding.
        tensors: The tensors to which the encoding refers, by name.
        signature: The signature of the contents that were encoded, or None if the encoding must not be reused.
    """

    encoded: _EncodedBlock
    tensors: dict[str, Tensor]
    signature: bytes | None

    def matches(self, contents: _Contents) -> bool:
        """Return whether a block with these contents has this encoding."""
        has_same_data = self.signature is not None and self.signature == contents.signature
        return has_same_data and _are_same_views(self.tensors, contents.tensors)


class _EncodedList(list[Any]):
    """An encoded collection whose `repr`, which digests hash, is joined from the cached texts of its blocks."""

    blocks: Sequence[_EncodedBlock]

    def __repr__(self) -> str:
        return f"[{', '.join(block.text for block in self.blocks)}]"


class EncodingCache:
    """The encoded blocks of the long collections in a state, by their path."""

    def __init__(self) -> None:
        self._previous = dict[str, list[_Entry]]()
        self._current = dict[str, list[_Entry]]()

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
        cached_entries = iter(self._previous.get(path, ()))
        entries = list[_Entry]()
        result = _EncodedList()
        for block in _split(values):
            entry = next(cached_entries, None)
            contents = _read_contents(block, special_keys)
            if entry and entry.matches(contents) and tensors.keys().isdisjoint(entry.tensors):
                tensors |= entry.tensors
            else:
                num_earlier = len(tensors)
                encoded = _EncodedBlock(encode(block, len(result)))
                added = dict(islice(tensors.items(), num_earlier, None))
                signature = contents.signature if _is_reusable(contents, added, special_keys) else None
                entry = _Entry(encoded, added, signature)
            entries.append(entry)
            result += entry.encoded.nodes
        self._current[path] = entries
        result.blocks = [entry.encoded for entry in entries]
        return result


def _read_contents(block: Any, special_keys: Container[int]) -> _Contents:
    """Return a block's contents. Looking for tensors is slow, so that is done only if `marshal` rejects the block."""
    if signature := _signature(block):
        return _Contents(block, (), signature)
    tensors = list[Tensor]()
    data = _without_tensors(block, tensors, special_keys)
    return _Contents(data, tensors, _signature(data))


def _is_reusable(contents: _Contents, named: Mapping[str, Tensor], special_keys: Container[int]) -> bool:
    """Return whether equal contents will have the same encoding again, given the tensors that the encoder has named."""
    if contents.signature is None or not _is_plain(contents.data, special_keys):
        return False
    if any(name.endswith("'") for name in named):  # the name was taken, which depends on the rest of the state
        return False
    return _are_same_views(named, contents.tensors)  # a copy that the encoder has made would become stale


def _without_tensors(value: Any, found: list[Tensor], special: Container[int]) -> Any:
    """Return nested dictionaries with `...` in place of their plain tensors, which are appended to `found`."""
    if type(value) is dict:
        return {key: _without_tensors(item, found, special) for key, item in value.items()}
    if type(value) is not Tensor or id(value) in special:
        return value
    found.append(value)
    return ...


def _are_same_views(named: Mapping[str, Tensor], found: Sequence[Tensor]) -> bool:
    """Return whether the `named` tensors are the same views of the same memory as the `found` ones."""
    try:
        return all(a.dtype is b.dtype and a.is_set_to(b) for a, b in zip(named.values(), found, strict=True))
    except (ValueError, RuntimeError):  # another number of tensors, or a layout or device without that operator
        return False


def _split(values: Any) -> Iterator[Any]:
    """Return the blocks of a collection: dictionaries for a mapping, and lists otherwise."""
    starts = range(0, len(values), BLOCK)
    if type(values) is list:
        return (values[start : start + BLOCK] for start in starts)
    kind, elements = (dict, iter(values.items())) if isinstance(values, Mapping) else (list, iter(values))
    return (kind(islice(elements, BLOCK)) for _ in starts)


def _signature(data: Any) -> bytes | None:
    try:
        return marshal.dumps(data, _MARSHAL_VERSION)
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
