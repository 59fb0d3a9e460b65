"""Compact in-memory storage for a long run's records.

The kinds that occur in every step are kept in blocks of compressed JSON, column by column,
at about 20 bytes per microbatch. Only the few blocks in use exist as objects, so readers should iterate over
records rather than collect them.
"""

import json
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import chain, islice, repeat
from operator import attrgetter
from typing import Any, cast

from outlast.audit.range_set import RangeSet, union
from outlast.audit.records import (
    Commit,
    Digest,
    Fragment,
    Plan,
    Quorum,
    Record,
    Round,
    Unit,
    event_fields,
    new_record,
)
from outlast.core.events import to_ranges

BLOCK_RECORDS = 256
_BUCKET_STEPS = 32
_PACKED_KINDS = (Unit, Commit, Round, Quorum, Plan, Fragment, Digest)
"""The kinds of records that are compressed."""


def group_by[V, K](items: Iterable[V], key: Callable[[V], K]) -> dict[K, list[V]]:
    """Return the items with each key, in their given order."""
    groups: dict[K, list[V]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def _encode_set(numbers: frozenset[int] | RangeSet) -> str:
    return str(numbers) if isinstance(numbers, RangeSet) else to_ranges(numbers)


class _Block[R: Record]:
    """Consecutive records of one kind and one process, compressed."""

    __slots__ = ("data", "first_t", "kind", "life", "steps")

    def __init__(self, records: Sequence[R]) -> None:
        self.kind = type(records[0])
        self.life = records[0].life
        self.first_t = records[0].t
        columns = {name: list(map(attrgetter(name), records)) for name in event_fields(self.kind)}
        self.steps = RangeSet(columns.get("step", ()))
        text = json.dumps(columns, separators=(",", ":"), default=_encode_set, check_circular=False)
        self.data = zlib.compress(text.encode(), 3)


class _UnpackedBlock[R: Record]:
    """The records of a block, as objects."""

    def __init__(self, block: _Block[R]) -> None:
        columns: dict[str, Iterable[Any]] = json.loads(zlib.decompress(block.data))
        for name in columns.keys() & {"samples", "members", "active"}:
            columns[name] = map(tuple, columns[name])
        for name in columns.keys() & {"by", "held", "work", "batches"}:
            read, _ = event_fields(block.kind)[name]
            columns[name] = map(read, columns[name])
        names = ("life", *columns)
        rows = zip(repeat(block.life), *columns.values())
        self.records = [new_record(block.kind, zip(names, row, strict=True)) for row in rows]

    @cached_property
    def by_step(self) -> dict[int, list[R]]:
        """The records of each step, in order."""
        return group_by(self.records, attrgetter("step"))


class BlockCache:
    """The most recently used blocks of a run. `unpack` returns a block's records, decompressing them if necessary."""

    def __init__(self) -> None:
        self.resize(0)

    def resize(self, num_groups: int) -> None:
        """Make room for a pass over the steps, which reads a few blocks of each replica group at a time."""
        self.unpack: Callable[[_Block[Any]], _UnpackedBlock[Any]] = lru_cache(16 + 4 * num_groups)(_UnpackedBlock)


class PackedRecords[R: Record](Sequence[R]):
    """One process's records of one kind, compressed. Appended records become visible after `flush`."""

    def __init__(self, cache: BlockCache) -> None:
        self.cache = cache
        self.blocks: list[_Block[R]] = []
        self._offsets = [0]
        self._pending: list[R] = []

    def append(self, record: R) -> None:
        """Add a record at the end."""
        self._pending.append(record)
        if len(self._pending) >= BLOCK_RECORDS:
            self.flush()

    def flush(self) -> None:
        """Compress the records that are not yet in a block."""
        if self._pending:
            self.blocks.append(_Block(self._pending))
            self._offsets.append(self._offsets[-1] + len(self._pending))
            self._pending = []

    def count_until(self, t: float) -> int:
        """Return the number of records that were written at or before time `t`."""
        number = bisect_right(self.blocks, t, key=attrgetter("first_t")) - 1
        if number < 0:
            return 0
        records = self.cache.unpack(self.blocks[number]).records
        return self._offsets[number] + bisect_right(records, t, key=attrgetter("t"))

    def iter_from(self, index: int) -> Iterator[R]:
        """Iterate over the records from an index on, without unpacking the earlier blocks."""
        number = bisect_right(self._offsets, index) - 1
        blocks = (self.cache.unpack(self.blocks[i]).records for i in range(number, len(self.blocks)))
        return islice(chain.from_iterable(blocks), index - self._offsets[number], None)

    def __len__(self) -> int:
        return self._offsets[-1]

    def __getitem__(self, index: Any) -> Any:
        index = range(len(self))[index]
        if isinstance(index, range):
            return [self[i] for i in index]
        number = bisect_right(self._offsets, index) - 1
        return self.cache.unpack(self.blocks[number]).records[index - self._offsets[number]]

    def __iter__(self) -> Iterator[R]:
        return self.iter_from(0)


def iter_from[R: Record](records: Sequence[R], index: int) -> Iterator[R]:
    """Iterate over the records from an index on, without reading the earlier ones."""
    if isinstance(records, PackedRecords):
        return records.iter_from(index)
    return map(records.__getitem__, range(index, len(records)))


def count_until(records: Sequence[Record], t: float) -> int:
    """Return how many of the records, which are in time order, were written at or before time `t`."""
    if isinstance(records, PackedRecords):
        return records.count_until(t)
    return bisect_right(records, t, key=attrgetter("t"))


class RecordLog:
    """All records of one process, in the order in which they were written. Call `flush` before reading.

    Attributes:
        cache: The cache that all logs of the run share.
        first_t: The time of the first record.
        last_t: The time of the last record.
    """

    def __init__(self, cache: BlockCache, records: Iterable[Record] = ()) -> None:
        self.cache = cache
        self.first_t = self.last_t = 0.0
        self._codes: dict[type[Record], int] = {}
        self._by_code: list[list[Record] | PackedRecords[Record]] = []
        self._order = bytearray()
        """The code of each record's kind."""
        self._by_kind: dict[type[Record], Sequence[Record]] = {}
        for record in records:
            self.append(record)
        self.flush()

    def append(self, record: Record) -> None:
        """Add a record at the end."""
        code = self._codes.get(type(record))
        if code is None:
            code = self._codes[type(record)] = len(self._by_code)
            self._by_code.append(PackedRecords(self.cache) if type(record) in _PACKED_KINDS else [])
        if not self._order:
            self.first_t = record.t
        self.last_t = record.t
        self._order.append(code)
        self._by_code[code].append(record)

    def flush(self) -> None:
        """Compress the records that were appended last, which makes them readable."""
        self._by_kind.clear()
        for records in self._by_code:
            if isinstance(records, PackedRecords):
                records.flush()

    def all[R: Record](self, kind: type[R]) -> Sequence[R]:
        """Return the records of type `kind`, including its subclasses, in order."""
        if kind not in self._by_kind:
            found = [self._by_code[code] for stored, code in self._codes.items() if issubclass(stored, kind)]
            if len(found) > 1:
                found = [[*self.select(kind)]]
            self._by_kind[kind] = found[0] if found else ()
        return cast("Sequence[R]", self._by_kind[kind])

    def select(self, *kinds: type[Record]) -> Iterator[Record]:
        """Iterate over the records of several types in order, without unpacking the others."""
        iterators = {code: iter(self._by_code[code]) for kind, code in self._codes.items() if issubclass(kind, kinds)}
        return (next(iterators[code]) for code in self._order if code in iterators)

    def __len__(self) -> int:
        return len(self._order)

    def __iter__(self) -> Iterator[Record]:
        return self.select(Record)


class RecordsByStep[R: Record](Mapping[int, list[R]]):
    """A view of several processes' records of one compressed kind, grouped by ascending step.

    Args:
        logs: The processes' records.
        kind: The kind of records.
        by_time: Whether a step's records are in time order. Otherwise they are in the order of `logs`.

    Attributes:
        steps: The steps that have a record.
    """

    def __init__(self, logs: Iterable[RecordLog], kind: type[R], *, by_time: bool = False) -> None:
        self._by_time = by_time
        self._buckets: dict[int, list[tuple[BlockCache, _Block[R]]]] = {}
        packed = [records for log in logs if isinstance(records := log.all(kind), PackedRecords)]
        entries = [(records.cache, block) for records in packed for block in records.blocks]
        for entry in entries:
            for bucket in {step // _BUCKET_STEPS for step in entry[1].steps}:
                self._buckets.setdefault(bucket, []).append(entry)
        self.steps = union(block.steps for _, block in entries)

    def __getitem__(self, step: int) -> list[R]:
        out: list[R] = []
        for cache, block in self._buckets.get(step // _BUCKET_STEPS, ()):
            if step in block.steps:
                out += cache.unpack(block).by_step[step]
        if not out:
            raise KeyError(step)
        return sorted(out, key=attrgetter("t")) if self._by_time else out

    def __iter__(self) -> Iterator[int]:
        return iter(self.steps)

    def __len__(self) -> int:
        return len(self.steps)
