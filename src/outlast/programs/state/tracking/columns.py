"""Stores the items of a long collection by column, so that native code does the work for each item.

A history of dictionaries becomes one array for each key, and a replay buffer one for each field of its transitions.
A column is a list that begins with one of these tags, which are a stored format:

- `each`: items that are encoded one by one.
- `numbers`, `numpy numbers`, `arrays`, `tensors`: the elements of all items in one array.
- `indexed`: a column of distinct items, and the index of each item in it.
- `mixed`: the number of each item's group, and a column for each group.
- `sequences`, `dicts`, `objects`: a column for each position, key or attribute.

Mutable items get consecutive numbers, by which other values refer to them as to any other new object.
"""

import math
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from outlast.programs.state.tracking.objects import can_create, create
from outlast.utils.messages import credentials
from outlast.utils.stored_types import class_path, find_class

MIN_LENGTH = 1024
"""The length from which a collection is stored by column."""
_MIN_GROUP = 16
_MAX_FIELDS = 64
_MAX_LAYOUTS = 64
"""How many different sets of keys a column's dictionaries may have."""
_DTYPES = {bool: np.bool_, int: np.int64, float: np.float64}

Column = list[Any]


class ColumnWriter(Protocol):
    """What `ColumnEncoder` uses of a `RecordWriter`, which documents it."""

    def encode(self, value: Any) -> Any: ...

    def encode_elements(self, value: Any) -> Any: ...

    def known_ids(self, ids: Mapping[int, Any]) -> set[int]: ...

    def next_number(self) -> int: ...

    def add_numbers(self, numbers: dict[int, int], items: Sequence[Any]) -> None: ...

    def has_saved_id(self, numbers: Sequence[int]) -> bool: ...

    def has_own_memory(self, array: Any) -> bool: ...

    def is_plain_record(self, value: Any) -> bool: ...


class ColumnReader(Protocol):
    """What `decode_column` uses of a `RecordReader`, which documents it."""

    def decode(self, plain: Any) -> Any: ...

    def on_created(self, first_number: int, items: Sequence[Any]) -> None: ...


class ColumnEncoder:
    """Converts lists of items to columns.

    Args:
        writer: Encodes what doesn't fit into a column, and knows which objects have been mentioned.
    """

    def __init__(self, writer: ColumnWriter) -> None:
        self._writer = writer

    def encode(self, items: Sequence[Any]) -> Column:
        """Return some items as a column."""
        if len(items) < _MIN_GROUP:
            return self._each(items)
        classes = set(map(type, items))
        if len(classes) > 1:
            return self._grouped(items, map(type, items), self.encode)
        cls = classes.pop()
        if cls in _DTYPES:
            return self._numbers(items, cls)
        if cls is str or items[0] is None:
            return self._indexed(items, items, self._each)
        if issubclass(cls, np.generic) and items[0].dtype.kind in "biuf":
            return ["numpy numbers", self._writer.encode_elements(np.array(items, cls))]
        if cls is tuple or (_is_named_tuple(cls) and not cls.__dictoffset__):
            return self._sequences(items, None)
        if cls in (np.ndarray, Tensor):
            return self._grouped(items, map(self._array_type, items), self._arrays)
        if cls is list:
            return self._mutable(items, self._sequences)
        if cls is dict or self._writer.is_plain_record(items[0]):
            return self._records(items)
        return self._each(items)

    def _each(self, items: Iterable[Any]) -> Column:
        return ["each", [*map(self._writer.encode, items)]]

    def _numbers(self, items: Sequence[Any], cls: type) -> Column:
        if cls is int and self._writer.has_saved_id(items):
            return self._each(items)
        try:
            array = np.fromiter(items, _DTYPES[cls], len(items))
        except OverflowError:
            return self._each(items)
        return ["numbers", self._writer.encode_elements(array)]

    def _indexed(self, items: Sequence[Any], keys: Sequence[Hashable], encode: Callable[[Any], Column]) -> Column:
        """Return a column that has only one of the items with equal keys."""
        distinct = dict(zip(keys, items, strict=True))
        return ["indexed", self._writer.encode_elements(_indices(keys, distinct)), encode([*distinct.values()])]

    def _grouped(self, items: Sequence[Any], keys: Iterable[Hashable], encode: Callable[[Any], Column]) -> Column:
        """Return a column in which the items with equal keys are encoded together."""
        keys = [*keys]
        distinct = dict.fromkeys(keys)
        if len(distinct) == 1:
            return encode(items)
        groups = _indices(keys, distinct)
        encoded_groups = self._writer.encode_elements(groups)
        ordered = map(items.__getitem__, groups.argsort(kind="stable").tolist())
        return ["mixed", encoded_groups, [encode([*islice(ordered, size)]) for size in np.bincount(groups).tolist()]]

    def _mutable(self, items: Sequence[Any], encode: Callable[[Any, int], Column]) -> Column:
        """Return a column of objects whose identity matters. `encode` gets the new ones and the first one's number."""
        first = self._writer.next_number()
        numbers = dict(zip(map(id, items), range(first, first + len(items)), strict=True))
        if len(numbers) < len(items):
            return self._indexed(items, [*map(id, items)], lambda distinct: self._mutable(distinct, encode))
        known = self._writer.known_ids(numbers)
        if len(known) == len(items):
            return self._each(items)
        if known:
            are_known = map(known.__contains__, numbers)
            return self._grouped(items, are_known, lambda group: self._mutable(group, encode))
        self._writer.add_numbers(numbers, items)
        return encode(items, first)

    def _sequences(self, items: Sequence[Any], first_number: int | None) -> Column:
        lengths = np.fromiter(map(len, items), np.int64, len(items))
        has_fields = lengths.min() == lengths.max() <= _MAX_FIELDS
        width = int(lengths[0]) if has_fields else 1
        parts = [*chain.from_iterable(items)]
        encoded_lengths = self._writer.encode_elements(_narrowed(lengths))
        columns = [self.encode(parts[i::width]) for i in range(width)]
        return ["sequences", class_path(items[0]), first_number, encoded_lengths, columns]

    def _records(self, items: Sequence[Any]) -> Column:
        """Return a column of dictionaries, or of objects of one class."""
        rows = _rows(items)
        keys = [*rows[0]]
        has_names = 0 < len(keys) <= _MAX_FIELDS and set(map(type, keys)) == {str}
        if has_names and [*chain.from_iterable(rows)] == keys * len(rows):
            return self._alike_records(items)
        if not set(map(type, chain.from_iterable(rows))) <= {str, int}:
            return self._each(items)
        layouts = [*map(tuple, rows)]
        if len(set(layouts)) > _MAX_LAYOUTS:
            return self._each(items)
        return self._grouped(items, layouts, self._alike_records)

    def _alike_records(self, items: Sequence[Any]) -> Column:
        rows = _rows(items)
        keys = [*rows[0]]
        if not 0 < len(keys) <= _MAX_FIELDS or _may_hold_secret(rows):
            return self._each(items)
        return self._mutable(items, self._fields)

    def _fields(self, items: Sequence[Any], first_number: int) -> Column:
        rows = _rows(items)
        keys = [*map(self._writer.encode, rows[0])]
        values = [*chain.from_iterable(map(dict.values, rows))]
        columns = [self.encode(values[i :: len(keys)]) for i in range(len(keys))]
        if rows is items:
            return ["dicts", first_number, len(items), keys, columns]
        return ["objects", class_path(items[0]), first_number, len(items), keys, columns]

    def _array_type(self, array: Any) -> Hashable:
        """Return what arrays must have in common to be joined, or None for one that can't be."""
        if isinstance(array, np.ndarray):
            is_plain = array.dtype.kind in "biuf" and array.dtype.isnative
        else:
            is_plain = array.layout is torch.strided and not (array.is_nested or array.is_quantized or array.is_meta)
            is_plain = is_plain and not (array.requires_grad and array.is_leaf)
        return (array.dtype, array.device) if is_plain and self._writer.has_own_memory(array) else None

    def _arrays(self, items: Sequence[Any]) -> Column:
        return self._each(items) if self._array_type(items[0]) is None else self._mutable(items, self._joined)

    def _joined(self, items: Sequence[Any], first_number: int) -> Column:
        shapes = [tuple(each.shape) for each in items]
        encoded_shapes = self._indexed(shapes, shapes, self.encode)
        if isinstance(items[0], np.ndarray):
            return ["arrays", first_number, encoded_shapes, self._writer.encode_elements(np.concatenate(items, None))]
        with torch.no_grad():
            joined = torch.stack([*items]) if len(set(shapes)) == 1 else torch.cat([t.flatten() for t in items])
        return ["tensors", first_number, encoded_shapes, self._writer.encode_elements(joined.flatten())]


def decode_column(reader: ColumnReader, column: Column) -> list[Any]:
    """Return the items of a column."""
    match column:
        case ["each", items]:
            return [*map(reader.decode, items)]
        case ["numbers", array]:
            return reader.decode(array).tolist()
        case ["numpy numbers", array]:
            return [*reader.decode(array)]
        case ["indexed", indices, distinct]:
            indices = reader.decode(indices).tolist()
            return [*map(decode_column(reader, distinct).__getitem__, indices)]
        case ["mixed", groups, columns]:
            positions = reader.decode(groups).argsort(kind="stable").argsort().tolist()
            ordered = [item for each in columns for item in decode_column(reader, each)]
            return [*map(ordered.__getitem__, positions)]
        case ["sequences", name, first_number, lengths, columns]:
            return _decode_sequences(reader, name, first_number, reader.decode(lengths).tolist(), columns)
        case ["dicts", first_number, length, keys, columns]:
            return _fill_records(reader, [{} for _ in range(length)], first_number, keys, columns)
        case ["objects", name, first_number, length, keys, columns]:
            cls = find_class(name, object, can_create)
            return _fill_records(reader, [create(cls) for _ in range(length)], first_number, keys, columns)
        case ["arrays" | "tensors", first_number, shapes, elements]:
            items = [*_split(decode_column(reader, shapes), reader.decode(elements))]
            reader.on_created(first_number, items)
            return items
    raise ValueError(f"unknown column {column[0]}")


def _decode_sequences(
    reader: ColumnReader, name: str, first_number: int | None, lengths: Sequence[int], columns: Sequence[Column]
) -> list[Any]:
    lists = [[] for _ in lengths]
    if first_number is not None:
        reader.on_created(first_number, lists)
    parts = chain.from_iterable(zip(*[decode_column(reader, each) for each in columns], strict=True))
    for each, length in zip(lists, lengths, strict=True):
        each.extend(islice(parts, length))
    if first_number is not None:
        return lists
    cls = find_class(name, tuple, lambda cls: cls is tuple or _is_named_tuple(cls))
    return [tuple.__new__(cls, each) for each in lists]


def _fill_records(
    reader: ColumnReader, items: list[Any], first_number: int, keys: Sequence[Any], columns: Sequence[Column]
) -> list[Any]:
    reader.on_created(first_number, items)
    rows = _rows(items)
    for key, column in zip([*map(reader.decode, keys)], columns, strict=True):
        for row, value in zip(rows, decode_column(reader, column), strict=True):
            row[key] = value
    return items


def _split(shapes: Iterable[Sequence[int]], elements: Any) -> Iterable[Any]:
    """Yield arrays or tensors with their own memory, so that dropping one frees it."""
    start = 0
    for shape in shapes:
        part = elements[start : start + math.prod(shape)].reshape(shape)
        start += math.prod(shape)
        yield part.clone() if isinstance(part, Tensor) else part.copy()


def _rows(items: Sequence[Any]) -> Sequence[dict[Any, Any]]:
    return items if type(items[0]) is dict else [*map(vars, items)]


def _may_hold_secret(rows: Sequence[Mapping[Any, Any]]) -> bool:
    """Return whether some dictionaries with equal keys may hold a credential, which only its key would show."""
    for key, example in rows[0].items():
        if type(key) is str and (type(example) is str or example is None or credentials.has_credential_name(key)):
            texts = {row[key] for row in rows if type(row[key]) is str}
            if any(credentials.may_hold_secret(key, text) for text in texts):
                return True
    return False


def _is_named_tuple(cls: type) -> bool:
    return issubclass(cls, tuple) and hasattr(cls, "_make")


def _indices(keys: Sequence[Hashable], distinct: Iterable[Hashable]) -> np.ndarray:
    positions = {key: i for i, key in enumerate(distinct)}
    return _narrowed(np.fromiter(map(positions.__getitem__, keys), np.int64, len(keys)))


def _narrowed(counts: np.ndarray) -> np.ndarray:
    return counts.astype(np.uint8) if counts.max() < 256 else counts
