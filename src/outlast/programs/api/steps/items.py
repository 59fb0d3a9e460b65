"""`step.map`: work without gradients that the groups divide, and whose results all of them receive."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import torch
import xxhash

from outlast.core.gradients import side_values
from outlast.core.gradients.numerics.microbatch_check import check_unchanged, module_hashes
from outlast.core.parallel.shards import reshard
from outlast.errors import UserError
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import Step
from outlast.programs.api.steps.seed_sections import ITEM
from outlast.programs.api.steps.step_sequence import StepSequence
from outlast.programs.data.batch_contents import hash_batch
from outlast.utils.messages.startup_notices import StartupNotice

MAX_ITEMS = 100_000
MAX_RESULT_BYTES = 256 << 20


class ItemMapper:
    """Implements `Step.map`. The ranks of a group claim one item each at a time, or with a mesh one together.

    Args:
        loop: The run's workload.
        sequence: Knows the open step.
        checks: Whether a process verifies that its first item of each call is reproducible, and has no effect on the
            model.
    """

    def __init__(self, loop: CustomLoop, sequence: StepSequence, checks: bool) -> None:
        self._loop = loop
        self._engine = loop.engine
        self._ranks = loop.engine.ranks
        self._sequence = sequence
        self._checks = checks
        self._checked_calls = set[int]()
        self._error: Exception | None = None
        """The last error of an item before a step's microbatches."""

    def __call__(
        self, step: Step, function: Callable[[Any], Any], items: Sequence[Any], reproducible: bool
    ) -> list[Any]:
        engine = self._engine
        ranks = self._ranks
        sequence = self._sequence
        self._check_call(step, items)
        if sequence.is_stopping:
            sequence.abandon()
        if not reproducible:
            self._declare_unreproducible()
        call = step._count_call("map")
        size = 1 if ranks.layout else ranks.size
        blocks = [range(start, min(start + size, len(items))) for start in range(0, len(items), size)]
        is_shared = not (sequence.is_checking_data or step.is_replaced)
        name = f"map {call} {hash_batch([*items])}" if is_shared else ""
        results = dict[int, bytes]()
        with closing(engine.coordinator.divide(name, len(blocks), results)) as claimed, self._resharding():
            for index in claimed:
                if not step.has_begun and ranks.any(engine.stop.must_abandon_step()):
                    sequence.abandon()
                if index is not None:
                    is_checked = self._checks and call not in self._checked_calls
                    compute = self._compute_checked if is_checked else self._compute_block
                    results[index] = compute(step, call, blocks[index], lambda i: function(items[i]))
        self._loop.seed(ITEM, step, call, -1)
        encoded = [result for index in range(len(blocks)) for result in side_values.split(results[index])]
        if is_shared and (plan := engine.plan):
            hashes = [plan.items_hash, name, *map(xxhash.xxh3_128_hexdigest, encoded)]
            plan.items_hash = xxhash.xxh3_64_hexdigest(" ".join(hashes).encode())
        return [side_values.decode(result)["result"] for result in encoded]

    def _check_call(self, step: Step, items: Sequence[Any]) -> None:
        if step is not self._sequence.current or (step.has_begun and not step.settled):
            where = "inside its microbatch loop" if step is self._sequence.current else "after it had ended"
            raise UserError(
                f"step.map was called on step {step} {where}: expected a call before or after that loop, where all "
                "groups reach it"
            )
        if len(items) > MAX_ITEMS:
            raise UserError(f"step.map got {len(items):,} items: expected at most {MAX_ITEMS:,}; use larger items")

    def _declare_unreproducible(self) -> None:
        self._loop.has_unreproducible_items = True
        reason = "it takes results from outside, such as from a server"
        is_known = bool(self._engine.reproducibility.nondeterminism)
        self._engine.reproducibility.note_nondeterminism(reason)
        if not is_known:
            message = (
                f"warning: this program isn't reproducible: {reason}. The groups stay equal, but a restart may change "
                "the result, and rechecks are off; see 'Servers, sandboxes and judges' in `outlast docs scripts`"
            )
            self._engine.log(StartupNotice("not_reproducible", message))

    @contextmanager
    def _resharding(self) -> Iterator[None]:
        try:
            yield
        finally:
            for module in self._loop.objects.modules():
                reshard(module)

    def _compute_checked(self, step: Step, call: int, block: range, function: Callable[[int], Any]) -> bytes:
        """Like `_compute_block`, but verify that the model stays unchanged and that the results are reproducible."""
        engine = self._engine
        modules = self._loop.objects.modules()
        self._checked_calls.add(call)
        before = module_hashes(modules)
        with self._resharding():
            results = self._compute_block(step, call, block, function)
        check_unchanged(modules, before, f"item {block[0]} of step.map")
        reproducibility = engine.reproducibility
        is_equal = bool(reproducibility.nondeterminism) or results == self._compute_block(step, call, block, function)
        if not (is_equal or self._ranks.any(bool(reproducibility.own_nondeterminism()))):
            raise UserError(
                f"an item of step.map in step {step} gave two different results: expected one that depends only on the "
                "item, the weights and the global RNGs. For a server, a sandbox or a clock, pass reproducible=False"
            )
        return results

    def _compute_block(self, step: Step, call: int, block: range, function: Callable[[int], Any]) -> bytes:
        """Compute one item on each rank, and return the joined results. An error is raised on all ranks."""
        ranks = self._ranks
        result = b""
        error = None
        for task in self._loop.accumulator.rank_tasks(block):
            try:
                result = self._compute(step, call, task.index, function)
            except Exception as e:
                e.add_note(f"outlast: raised by item {task.index} of step.map in step {step}")
                error = e
        if text := ranks.error(f"{type(error).__name__}: {error}" if error else ""):
            error = error or UserError(f"an item of step.map in step {step} failed on {text}")
            plan = self._engine.plan
            if plan and not (step.has_begun or plan.is_replay or self._sequence.is_checking_data):
                self._error = error
            raise error
        return side_values.join(ranks.all_bytes(result if ranks.rank < len(block) else b"")[: len(block)])

    def _compute(self, step: Step, call: int, index: int, function: Callable[[int], Any]) -> bytes:
        loop = self._loop
        loop.seed(ITEM, step, call, index, *([loop.rng_stream] if loop.rng_stream else []))
        with torch.no_grad():
            result = side_values.encode({"result": function(index)}, f"the result of item {index} of step.map")
        if len(result) > MAX_RESULT_BYTES:
            raise UserError(
                f"the result of item {index} of step.map has {len(result) >> 20} MiB: expected at most "
                f"{MAX_RESULT_BYTES >> 20} MiB; use more and smaller items"
            )
        return result

    def save_after(self, error: BaseException | None) -> None:
        """Checkpoint the last commit if an item's error has ended the run, and the weights are still the commit's."""
        engine = self._engine
        ranks = self._ranks
        may_save = engine.config.checkpoint.enable and engine.sync.is_synchronous and engine.step
        if error and error is self._error and may_save:
            # The peers take over the item, so they may all fail in turn.
            is_last = ranks.first(ranks.rank == 0 and not engine.coordinator.has_live_peers())
            if engine.is_leader() or is_last:
                with engine.coordinator.busy():
                    engine.finish(mark_done=False, is_leader=True)
