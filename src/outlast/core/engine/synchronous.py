"""The synchronous strategy: all groups share each step's microbatches and all-reduce its gradient."""

from collections.abc import Iterator

from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import SyncStrategy
from outlast.core.engine.rescaling import accumulate_locally
from outlast.core.engine.step_plan import StepAbandoned, StepPlan
from outlast.core.engine.tasks import Task
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.interface import Totals


class Synchronous(SyncStrategy):
    """The `SyncStrategy` of synchronous training: groups all-reduce their gradients in every step."""

    is_synchronous = True

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        spec = engine.workload.spec
        self.shares_steps = engine.config.fault_tolerance.groups > 1
        self.step_shape = spec.microbatches, spec.microbatch_samples
        self.last_commit_samples = spec.microbatches * spec.microbatch_samples
        self._skipped = spec.skipped_batches

    def local_steps(self) -> Iterator[StepPlan]:
        yield StepPlan(self._local_tasks, self._engine.step + 1)

    def _local_tasks(self, plan: StepPlan) -> Iterator[Task]:
        engine = self._engine
        indices = engine.microbatch_order()
        engine.workload.prefetch(indices)
        try:
            yield from accumulate_locally(
                engine, plan, lambda: engine.while_in_time(engine.rank_tasks(indices)), engine.reduce_gradients
            )
        except StepAbandoned:
            engine.discard()

    def microbatch_number(self, step: int, index: int) -> int:
        return (step - 1) * self.step_shape[0] + index

    def samples(self, step: int, index: int) -> tuple[range, range]:
        (microbatches, size) = self.step_shape
        ranks = self._engine.ranks
        assert step >= 1 and 0 <= index < microbatches, (step, index, microbatches)
        first = self.microbatch_number(self._skipped.batch_of(step), index) * size
        samples = range(first, first + size)
        per_rank = size // ranks.size
        return samples, samples[ranks.rank * per_rank :][:per_rank]

    def reduce(self, peers: Exchange | None, seal: int) -> Totals:
        return self._engine.reduce_gradients(peers, seal)
