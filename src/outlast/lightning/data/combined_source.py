"""Several training loaders as one `BatchSource`, with the batches of Lightning's `CombinedLoader`."""

import copy
import sys
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from outlast.errors import DataError
from outlast.programs.data.batch_source import BatchSource, ExpectedReads

MODES = ("min_size", "max_size", "max_size_cycle")
PASS_STRIDE = 2**24
"""A loader that cycles reads its pass `p` of epoch `e` as epoch `e + p * PASS_STRIDE`, to get a separate seed."""


class CombinedSource:
    """A `BatchSource` whose batches consist of one batch of each of several sources.

    Args:
        sources: The source of each loader.
        mode: "min_size" ends an epoch with the shortest source, the others with the longest. "max_size" fills in None
            for a source that has ended, and "max_size_cycle" starts it again.
        combine: Arranges one batch of each source as `training_step` expects them.
    """

    def __init__(self, sources: Sequence[BatchSource], mode: str, combine: Callable[[list[Any]], Any]) -> None:
        self._sources = sources
        self._combine = combine
        self._mode = mode
        cycles = mode == "max_size_cycle"
        self._parts = [(_IndexedPart if s.is_indexed else _StreamedPart)(s, cycles) for s in sources]
        self.is_indexed = all(source.is_indexed for source in sources)
        self.may_reuse_buffers = any(source.may_reuse_buffers for source in sources)
        self.has_fixed_shards = any(source.has_fixed_shards for source in sources)

    @property
    def length(self) -> int | None:
        """The number of batches that the loaders declare for an epoch, or None if it is unknown."""
        lengths = [source.length for source in self._sources if source.length is not None]
        if self._mode == "min_size":
            return min(lengths, default=None)
        return max(lengths) if len(lengths) == len(self._sources) else None

    def available(self, epoch: int, start: int, limit: int) -> int:
        """Return how many batches the epoch has from index `start` on, up to `limit`."""
        counts = [part.available(epoch, start, limit) for part in self._parts]
        count = min(counts) if self._mode == "min_size" else max(counts)
        for part in self._parts:
            part.extend(start + count)
        return count

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        """Return a batch of the current step, and put each source's record under its position."""
        records = [dict[str, Any]() for _ in self._parts]
        batches = [part.read(epoch, index, own) for part, own in zip(self._parts, records, strict=True)]
        record.update({str(i): own for i, own in enumerate(records) if own})
        return self._combine(batches)

    def prefetch(self, epoch: int, reads: ExpectedReads) -> None:
        """Have the indexed sources load these batches next, unless they are past their first pass."""
        last = max((*reads.unread, *reads.recurring))
        for source in self._sources:
            if source.is_indexed and source.length is not None and last < source.length:
                source.prefetch(epoch, reads)

    def commit(self, epoch: int, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        """Mark the epoch's batches before `stop` as used."""
        for i, part in self._streams().items():
            part.commit(stop, [record.get(i, {}) for record in records])

    def refresh(self) -> None:
        """Make changes to the datasets and samplers take effect."""
        for source in self._sources:
            source.refresh()
        for part in self._parts:
            if isinstance(part, _IndexedPart):
                part.starts.clear()

    def state_dict(self) -> dict[str, Any]:
        """Return the positions of the streamed sources as of the last `commit`."""
        return {i: part.committed for i, part in self._streams().items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Move to a position that `state_dict` returned."""
        for i, part in self._streams().items():
            part.load(state[i])

    def close(self) -> None:
        """Stop the loaders' worker processes."""
        for source in self._sources:
            source.close()

    def _streams(self) -> dict[str, "_StreamedPart"]:
        return {str(i): part for i, part in enumerate(self._parts) if isinstance(part, _StreamedPart)}


class _IndexedPart:
    """An indexed source, continued past its end by further passes or by None."""

    def __init__(self, source: BatchSource, cycles: bool) -> None:
        self._source = source
        self._cycles = cycles
        self.available = source.available
        self.starts: dict[int, list[int]] = {}
        """The current epoch -> the indices at which its passes start. A sampler's length may be an estimate."""

    def extend(self, stop: int) -> None:
        pass

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        if epoch not in self.starts:
            self.starts = {epoch: [0]}
        starts = self.starts[epoch]
        while starts[-1] <= index and (self._cycles or len(starts) == 1):
            if not (length := self._source.available(epoch + (len(starts) - 1) * PASS_STRIDE, 0, sys.maxsize)):
                raise _empty_pass_error(len(starts), epoch)
            starts.append(starts[-1] + length)
        if index >= starts[-1]:
            return None
        passes = bisect_right(starts, index) - 1
        return self._source.read(epoch + passes * PASS_STRIDE, index - starts[passes], record)


def _empty_pass_error(number: int, epoch: int) -> DataError:
    return DataError(
        f"a training loader has no batch in its pass {number} of epoch {epoch}: expected one that can be iterated "
        'repeatedly; or combine the loaders with mode="min_size"'
    )


@dataclass(frozen=True)
class _Position:
    """A position in a stream that may be read several times per epoch.

    Attributes:
        epoch: The trainer's epoch.
        index: The index among the epoch's combined batches.
        passes: How many passes over the stream have ended in this epoch.
        offset: The index in the current pass.
        length: The number of batches of the first pass, once it has ended.
    """

    epoch: int
    index: int = 0
    passes: int = 0
    offset: int = 0
    length: int | None = None

    @property
    def source_epoch(self) -> int:
        return self.epoch + self.passes * PASS_STRIDE


class _StreamedPart:
    """A streamed source, continued past its end by further passes or by None.

    A stream has one position, so a pass that ends within a step is read to its end and kept in memory.

    Attributes:
        committed: The state as of the last commit that was not followed by such batches.
    """

    def __init__(self, source: BatchSource, cycles: bool) -> None:
        self._source = source
        self._cycles = cycles
        self._position = _Position(0)
        self._kept = dict[int, Any]()
        self.committed = self._state()

    def available(self, epoch: int, start: int, limit: int) -> int:
        """Return how many batches the first pass has from index `start` on, up to `limit`."""
        if epoch != self._position.epoch:
            self._position = _Position(epoch)
            self._kept = {}
        length = self._position.length
        end = self._end(start + limit) if length is None else min(length, start + limit)
        return max(0, end - start)

    def extend(self, stop: int) -> None:
        """Start further passes until the batches before `stop` can be read."""
        while self._is_open() and (end := self._end(stop)) < stop:
            at = self._position
            if self._cycles and not at.offset and end == at.index:
                raise _empty_pass_error(at.passes + 1, at.epoch)
            records = [dict[str, Any]() for _ in range(at.index, end)]
            for i, record in enumerate(records):
                self._kept[at.index + i] = self._source.read(at.source_epoch, at.offset + i, record)
            self._source.commit(at.source_epoch, at.offset + len(records), records)
            self._position = _Position(at.epoch, end, at.passes + 1, 0, end if at.length is None else at.length)

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        at = self._position
        if index < at.index:
            return copy.deepcopy(self._kept[index])
        return self._source.read(at.source_epoch, at.offset + index - at.index, record) if self._is_open() else None

    def commit(self, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        at = self._position
        self._kept = {index: batch for index, batch in self._kept.items() if index >= stop}
        if (count := stop - at.index) > 0 and self._is_open():
            self._source.commit(at.source_epoch, at.offset + count, records[-count:])
            self._position = replace(at, index=stop, offset=at.offset + count)
        if not self._kept:
            self.committed = self._state()

    def load(self, state: Mapping[str, Any]) -> None:
        self._source.load_state_dict(state["source"])
        self._position = _Position(**state["position"])
        self.committed = dict(state)
        self._kept = {}

    def _state(self) -> dict[str, Any]:
        return {"source": self._source.state_dict(), "position": asdict(self._position)}

    def _is_open(self) -> bool:
        return self._cycles or not self._position.passes

    def _end(self, stop: int) -> int:
        """Return the index at which the current pass ends, or `stop` if that is earlier."""
        at = self._position
        return (
            at.index + self._source.available(at.source_epoch, at.offset, stop - at.index) if stop > at.index else stop
        )
