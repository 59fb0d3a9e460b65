"""What the engine adds around a `Trainer`'s steps and microbatches, so that the trainer needn't know of it.

A step may be an inner step of semi-synchronous training, or one that peers have committed already. A microbatch may
be hashed for a recheck, or be a recheck itself. Each case calls the trainer's methods, so overrides take effect.
"""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from outlast.core.engine.step_plan import MicrobatchResult
from outlast.core.engine.tasks import TaskKind
from outlast.core.events import seconds_since
from outlast.core.parallel.devices import RunAheadLimiter
from outlast.trainer.corpus.sampler import hash_samples
from outlast.trainer.released_api import TrainerEngine, task_of, unit_of
from outlast.trainer.step.trainer_type import AnyTrainer


class TrainerStep:
    """The step that the engine has opened, or the next one if a caller drives the steps itself.

    Attributes:
        number: The step's number, from 1.
    """

    def __init__(self, trainer: AnyTrainer, engine: TrainerEngine) -> None:
        self._trainer = trainer
        self._plan = engine.plan or next(engine.sync.local_steps())
        self.number = self._plan.number

    def timed(self) -> AbstractContextManager[Any]:
        """Return a context manager that times an inner step. A synchronous step is timed by its phases."""
        return self._trainer.timed("steps") if self._plan.is_inner else nullcontext()

    def units(self) -> Iterator[int]:
        """Yield the arguments for `Trainer.run_unit`, until the step's gradient is all-reduced."""
        for task in self._plan:
            yield unit_of(task)

    def update(self) -> None:
        """Apply the step's update, through `Trainer.commit` unless the step is an inner one or is only replayed."""
        trainer = self._trainer
        plan = self._plan
        if plan.totals is None:  # this group has left the step to its peers
            return
        if plan.is_inner:
            plan.skipped = trainer.move(plan.totals, *trainer.judge(plan.totals, plan.number)) or ""
        elif plan.is_replay:
            trainer.catch_up(plan.totals)
        else:
            trainer.commit(plan.totals, **plan.commit_fields)


def accumulate_microbatch(trainer: AnyTrainer, engine: TrainerEngine, unit: int, limiter: RunAheadLimiter) -> None:
    """Compute a training microbatch with `Trainer.gradients_of`, and add its gradient to the step's sum.

    Of a recheck, only the hash is kept. `limiter` keeps the host from running far ahead of the device.
    """
    task = task_of(unit)
    if task.kind is TaskKind.RECHECK:
        trainer.compare(unit)
        return
    started_at = time.perf_counter()
    counts = not task.is_padding
    samples, rank_samples = trainer.samples_of(engine.step + 1, task.index)
    is_hashed = engine.needs_gradient_hash(task)
    is_first_of_run = engine.code_check.is_due and engine.step == 0
    squares = engine.code_check.summarize_gradients() if is_first_of_run else None

    with engine.backward.folding(engine.sync.slot(task.index), is_hashed):
        with engine.buffers.recording(is_discarded=task.is_padding) as side_values:
            batch, loss, num_targets = trainer.gradients_of(rank_samples, counts)
        if engine.plan and is_hashed:
            engine.plan.gradient_hashes[task.index] = trainer.hash_of_gradients()
            engine.plan.summaries[task.index] = trainer.sums.summary(loss.item(), is_shared=True)
    if squares and not engine.ranks.any(not trainer.sums.folder.verify()):
        engine.code_check.record(rank_samples, counts, loss, squares)

    time.sleep(max(0.0, trainer.config.training.min_unit_ms / 1000 - seconds_since(started_at)))
    data_hash = hash_samples(batch.numpy(), rank_samples.start) if counts else 0
    engine.record(task, MicrobatchResult(loss, num_targets, data_hash, samples, started_at, side_values=side_values))
    limiter.wait_for_previous()
