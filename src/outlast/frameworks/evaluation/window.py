"""Computes this worker's blocks of one window ahead, and leaves the program as it was."""

import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

from outlast.core.engine.interfaces import Workers
from outlast.core.parallel import Ranks
from outlast.core.replication.protocol.evaluation import WINDOW_BYTES, BlockResult, find_excessive_cost
from outlast.errors import StorageError
from outlast.frameworks.evaluation.batches import EvaluationBatches, SequentialData
from outlast.frameworks.evaluation.lists import ResultLists
from outlast.frameworks.evaluation.results import MAX_RECORD_BYTES, decode_block, encode_batch, encode_block
from outlast.frameworks.evaluation.workload import EvaluationWork
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.effects.obstacles import Obstacle, interruptible
from outlast.programs.effects.output_guard import OutputGuard
from outlast.programs.effects.program_watch import StateWatch
from outlast.programs.effects.record import EffectRecord
from outlast.programs.effects.watch import can_undo
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.snapshot import Change

UNDIVIDED_MARKER = "undivided_evaluation"
"""The file in the run directory which says that a batch has made a change that couldn't be undone."""
MAX_BYTES_PER_S = 250e6
"""The rate at which results are assumed to be copied and sent, if the link is faster or unknown."""


class Window:
    """One worker's part in a window of an evaluation; see `outlast.core.replication.protocol.evaluation`.

    Args:
        loop: The run's workload.
        work: The framework's evaluation.
        batches: Its batches.
        workers: Who divides them.
        blocks: The window's blocks.
        hidden_lists: The names of the lists to which batches have been seen to append. New ones are added.

    Attributes:
        lists: The program's lists when the window begins.
    """

    def __init__(
        self,
        loop: CustomLoop,
        work: EvaluationWork,
        batches: EvaluationBatches,
        workers: Workers,
        blocks: Sequence[range],
        hidden_lists: set[str],
    ) -> None:
        self._coordinator = loop.engine.coordinator
        self._work = work
        self._batches = batches
        self._workers = workers
        self._blocks = blocks
        self._hidden_lists = hidden_lists
        self._ranks = Ranks() if workers.are_ranks else loop.engine.ranks
        """The ranks that run each batch together."""
        self._expected = [index for block in blocks[workers.position :: workers.count] for index in block]
        """The batches that this worker computes if all are equally fast."""
        self._watch = StateWatch(loop.tracker.program, work.roots, work.owners)
        self.lists = ResultLists(self._watch)
        self._guard = OutputGuard(self._watch.resources, is_sharded=self._ranks.size > 1)
        self._marker = loop.engine.run_dir / UNDIVIDED_MARKER
        self._first_record: bytes | None = None
        self._num_computed = 0
        self._num_bytes = 0
        self._compute_s = 0.0
        self._check_s = 0.0

    def try_first(self) -> BlockResult:
        """Compute the window's first batch, to find obstacles while it is harmless if they can't be undone.

        If the result has both a record and an obstacle, the batch's changes have been kept, since it is its turn.
        """
        result, changes = self._attempt(self._blocks[0][:1])
        if not result.records:
            self._undo(changes)
        elif self._ranks.any(self._watch.has_stand_in(changes)):
            self._undo(changes)
            return BlockResult((), self._describe(changes))
        elif obstacle := self._describe(changes):
            return BlockResult(result.records, obstacle)
        else:
            (self._first_record,) = result.records
        return result

    def divide(self, name: str) -> list[BlockResult]:
        """Compute blocks until the results of all have arrived, and return those. `name` identifies the evaluation."""
        blocks = self._blocks
        encoded = dict[int, bytes]()
        results = dict[int, BlockResult]()
        name = f"{name} {blocks[0].start}:{blocks[-1].stop}"
        with closing(self._coordinator.divide(name, len(blocks), encoded, self._workers)) as claimed:
            for item in claimed:
                if item is None:
                    continue
                results |= {other: decode_block(encoded[other]) for other in encoded.keys() - results.keys()}
                is_useless = any(other < item and each.ends_window(blocks[other]) for other, each in results.items())
                result = BlockResult() if self._ranks.first(is_useless) else self._compute_block(blocks[item])
                encoded[item] = encode_block(result)
        return [decode_block(encoded[item]) for item in range(len(blocks))]

    def _compute_block(self, block: range) -> BlockResult:
        result, changes = self._attempt(block)
        if obstacle := self._describe(changes):  # it isn't known which batch has made them
            self._undo(changes)
            return BlockResult((), obstacle)
        if not result.obstacle and (cost := self._ranks.first(self._excessive_cost())):
            return replace(result, obstacle=cost, is_lasting=True)
        return result

    def _attempt(self, block: range) -> tuple[BlockResult, list[Change]]:
        """Compute a block, and return its changes too. If those are appends to new lists, hide these and start over."""
        result = self._compute_batches(block)
        started_at = time.thread_time()
        changes = self._watch.changes()
        self._check_s = time.thread_time() - started_at
        appended = {change.name for change in changes if change.action == "append"} - self._hidden_lists
        self._hidden_lists |= appended
        has_other_effects = bool(self._guard.output) or any(change.name not in appended for change in changes)
        if self._ranks.any(has_other_effects or not appended):
            return result, changes
        self._watch.undo(changes)
        return self._attempt(block)

    def _compute_batches(self, block: range) -> BlockResult:
        """Compute a block's batches up to its first obstacle, or until it has used its part of the window's memory."""
        records = list[bytes]()
        free_bytes = WINDOW_BYTES // len(self._blocks)
        for index in block:
            record = b""
            obstacle = ""
            is_lasting = False
            try:
                record = self._compute_batch(index, block)
            except Obstacle as e:
                obstacle = str(e)
                is_lasting = isinstance(e, SequentialData)
            except Exception as e:  # a real error is raised again when it is the batch's turn
                obstacle = f"a batch raises {type(e).__name__} if it is computed out of order"
            if obstacle := max(self._ranks.all(obstacle)):
                return BlockResult(records, obstacle, self._ranks.any(is_lasting))
            records.append(record)
            free_bytes -= len(record)
            if self._ranks.any(free_bytes < 0 or bool(self._guard.output)):
                break
        return BlockResult(records)

    def _compute_batch(self, index: int, block: range) -> bytes:
        """Read and compute a batch, and return its encoded record."""
        if self._first_record and index == self._blocks[0].start:
            return self._first_record
        record = EffectRecord(MAX_RECORD_BYTES)
        started_at = time.perf_counter()
        planned = self._expected if index in self._expected or self._num_computed == 0 else block
        with self._coordinator.busy():  # the limit for hangs applies to each batch
            batch = self._batches.read_ahead(index, (later for later in planned if later > index))
            with (
                self.lists.recording(self._hidden_lists, record),
                self._batches.seeded(index),
                self._guard.watching(),
                interruptible(),
            ):
                self._work.compute(index, batch, record)
        if record.obstacle:
            raise Obstacle(f"{record.obstacle} can't be sent to other groups")
        encoded = encode_batch(record)
        self._num_computed += 1
        self._num_bytes = self._num_bytes + len(encoded)
        self._compute_s += time.perf_counter() - started_at
        return encoded

    def _describe(self, changes: Sequence[Change]) -> str:
        """Return the obstacle that some changes, or a batch's output, are on any rank, or an empty string."""
        names = summarize(dict.fromkeys(change.name for change in changes))
        return max(self._ranks.all(f"a batch changes {names}" if changes else self._guard.output))

    def _undo(self, changes: Sequence[Change]) -> None:
        lasting = summarize(change.name for change in changes if not can_undo(change))
        if lasting := max(self._ranks.all(lasting)):
            self._marker.touch()
            raise StorageError(
                f"a batch of an evaluation has changed {lasting} out of order, which can't be undone: expected "
                "independent batches; after a restart, this group evaluates all batches itself"
            )
        self._watch.undo(changes)

    def _excessive_cost(self) -> str:
        """Return why the remaining batches are better run in order, judging by those that this worker has computed."""
        factor = (len(self._batches) - self._blocks[0].start) / self._num_computed
        send_s = factor * self._num_bytes / min(self._workers.bytes_per_s, MAX_BYTES_PER_S)
        return find_excessive_cost(self._workers.count, factor * self._compute_s, send_s, self._check_s)
