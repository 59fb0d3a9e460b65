"""Runs Lightning's validation loop over batches that the groups have divided. Uses private names of Lightning.

The worker that computes a batch runs all of the program's code that receives it: the transfer hooks, the batch hooks
and `validation_step`. Every process then takes Lightning's step without that code, and replays its effects instead.
"""

import copy
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

from lightning_utilities.core.rank_zero import rank_zero_only

from outlast.frameworks.evaluation.divider import ComputedBatch, PendingBatch
from outlast.frameworks.evaluation.workload import EvaluationWork
from outlast.frameworks.interface import IntegrationRun
from outlast.lightning.attributes import tracked_callbacks
from outlast.lightning.hooks import is_passive
from outlast.lightning.internals import import_for
from outlast.lightning.step.batch_effects import BatchEffects
from outlast.programs.effects.batch_watch import BatchWatcher
from outlast.programs.effects.obstacles import Obstacle, Unavailable
from outlast.programs.effects.record import EffectRecord
from outlast.programs.state.tracking.snapshot import Path
from outlast.utils.patching import replaced

_BATCH_HOOKS = ("on_validation_batch_start", "on_validation_batch_end")


class DividedValidation:
    """Divides one run of the validation loop.

    Args:
        trainer: Lightning's trainer.
        watcher: Watches the attributes.
        run: The run, which divides the batches.
    """

    def __init__(self, trainer: Any, watcher: BatchWatcher, run: IntegrationRun) -> None:
        self._trainer = trainer
        self._watcher = watcher
        self._divider = run.evaluations
        self._loop = loop = trainer.fit_loop.epoch_loop.val_loop
        self._leader_metrics = run.leader_metrics
        self._weights = ""
        self._reset = loop.reset
        self._on_run_start = loop.on_run_start
        self._evaluation_step = loop._evaluation_step
        self._effects = BatchEffects(trainer, watcher, loop._results, run.may_round_differently)
        self._cleanup = ExitStack()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager for that run."""
        with replaced(self._loop, "reset", self._begin), replaced(self._loop, "_evaluation_step", self._step):
            with replaced(self._loop, "on_run_start", self._start), self._cleanup:
                yield

    def _begin(self) -> None:
        """Reset the loop, and have its fetcher iterate over the divider's batches in place of each suitable loader."""
        trainer = self._trainer
        combined = self._loop._combined_loader
        has_parameter = import_for(trainer, "utilities.signature_utils").is_param_in_hook_signature
        takes_iterator = has_parameter(trainer.lightning_module.validation_step, "dataloader_iter", explicit=True)
        loaders = [*combined.flattened]
        for number, loader in enumerate(loaders) if self._loop._is_sequential and not takes_iterator else ():
            if isinstance(self._loop.max_batches[number], int) and self._divider.accepts(loader):
                loaders[number] = _LoaderStandIn(loader, self._batches(loader, number))
        with replaced(combined, "_flattened", loaders):
            self._reset()

    def _start(self) -> None:
        """Run the start hooks, and hash the weights that they leave for the batches."""
        self._on_run_start()
        self._weights = self._divider.hash_weights(self._trainer.lightning_module)
        self._leader_metrics.compare_weights(self._weights)

    def _batches(self, loader: Any, number: int) -> Generator[ComputedBatch | PendingBatch]:
        local = [c for c in self._local_callbacks() if not all(is_passive(getattr(c, hook)) for hook in _BATCH_HOOKS)]
        work = EvaluationWork(
            f"loader {number}",
            loader,
            partial(self._compute_ahead, number, self._watcher.watch().metrics),
            self._weights,
            limit=self._loop.max_batches[number],
            roots={"val_dataset": loader.dataset, "val_collate_fn": loader.collate_fn},
            owners={"trainer": self._trainer},
            obstacle=f"{type(local[0]).__name__} needs each batch" if local else "",
        )
        self._cleanup.close()  # stops the previous loader's workers
        _, batches = self._divider.batches(work)
        yield from self._cleanup.enter_context(closing(batches))

    def _local_callbacks(self) -> list[Any]:
        """Return the callbacks whose state belongs to each process, such as the progress bar."""
        tracked = set(map(id, tracked_callbacks(self._trainer).values()))
        return [callback for callback in self._trainer.callbacks if id(callback) not in tracked]

    # On the worker that computes a batch -------------------------------------------------------------

    def _compute_ahead(
        self, number: int, metrics: list[tuple[Path, Any]], index: int, batch: Any, record: EffectRecord
    ) -> None:
        """Take Lightning's step for a batch, without its counters, its logs and the local callbacks."""
        trainer = self._trainer
        loop = self._loop
        connector = self._trainer._logger_connector
        progress = copy.deepcopy(loop.batch_progress)
        progress.is_last_batch = index + 1 == loop.max_batches[number] and not any(loop.max_batches[number + 1 :])
        is_leader = Unavailable(trainer.strategy.is_leader, "a batch depends on trainer.is_global_zero")
        with ExitStack() as stack:

            def begin_recording(transferred: Any, *_: Any) -> None:
                calls = self._effects.recording_calls(record, transferred, metrics, is_first=False, undoes=True)
                stack.enter_context(calls)

            for owner, name, value in (
                (loop, "batch_progress", progress),
                (loop, "_seen_batches_per_dataloader", loop._seen_batches_per_dataloader.copy()),
                (connector, "on_batch_start", begin_recording),
                (connector, "should_reset_tensors", _do_nothing),
                (connector, "on_batch_end", _do_nothing),
                (connector, "update_eval_step_metrics", _do_nothing),
                *((callback, hook, _do_nothing) for callback in self._local_callbacks() for hook in _BATCH_HOOKS),
                # Only the leader can write to the loggers, so any worker has to notice a batch that would.
                (trainer, "_loggers", [Unavailable(each, "a batch uses the logger") for each in trainer.loggers]),
                (trainer.strategy, "is_leader", is_leader),
                (type(trainer.strategy), "global_rank", 0),
                (rank_zero_only, "rank", 0),
            ):
                stack.enter_context(replaced(owner, name, value))
            self._evaluation_step(batch, index, number, None)

    # On every process --------------------------------------------------------------------------------

    def _step(self, batch: Any, *args: Any) -> None:
        if isinstance(batch, ComputedBatch):
            self._replay(batch, *args)
        elif isinstance(batch, PendingBatch):
            with batch.seeded():
                self._evaluation_step(batch.batch, *args)
        else:
            self._evaluation_step(batch, *args)

    def _replay(self, batch: ComputedBatch, *args: Any) -> None:
        """Take Lightning's step with a batch's record, or compute the batch if that turns out to be invalid."""
        try:
            apply_effects = self._effects.begin_replay(batch.effects, checks_results=batch.is_out_of_turn)
        except Obstacle as e:
            self._step(batch.discard(f"a batch depends on {e}"), *args)
            return
        batch.accept()
        with self._replacing_program(apply_effects):
            self._evaluation_step(None, *args)

    @contextmanager
    def _replacing_program(self, apply_effects: Callable[[], None]) -> Iterator[None]:
        """Context manager in which a batch's recorded effects take the place of the program's code."""
        trainer = self._trainer
        module = self._trainer.lightning_module
        with ExitStack() as stack:
            for owner, name, value in (
                (trainer.precision_plugin, "convert_input", _do_nothing),
                (module, "_on_before_batch_transfer", _do_nothing),
                (trainer.strategy, "batch_to_device", _do_nothing),
                (trainer, "callbacks", self._local_callbacks()),
                *((module, hook, _do_nothing) for hook in _BATCH_HOOKS),
                (trainer.strategy, "validation_step", lambda *_: apply_effects()),
            ):
                stack.enter_context(replaced(owner, name, value))
            yield


class _LoaderStandIn:
    """Has a loader's length and samplers, but yields other batches."""

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        self._loader = loader
        self._batches = batches
        self.sampler = loader.sampler
        self.batch_sampler = loader.batch_sampler

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._batches


def _do_nothing(*_: Any, **__: Any) -> None:
    pass
