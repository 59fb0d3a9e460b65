"""Mixins that connect Lightning's inner loops to a `Session`. Uses private names of Lightning; tested with 2.6."""

import functools
from collections.abc import Mapping
from contextlib import AbstractContextManager
from importlib import import_module
from pathlib import Path
from typing import Any, cast

from outlast.errors import ConfigError
from outlast.integrations.mixins import with_mixin
from outlast.lightning.multiplied_batches import global_indices
from outlast.lightning.session import Session
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.patching import replaced

PRIVATE_NAMES: Mapping[str, tuple[str, ...]] = {
    "loops.fit_loop._FitLoop": ("_data_fetcher", "_can_stop_early", "on_advance_start", "on_run_end", "on_run_start"),
    "loops.training_epoch_loop._TrainingEpochLoop": (
        *("_build_kwargs", "_num_ready_batches_reached", "_start_profiler", "_should_check_val_fx"),
        "_update_learning_rates",
    ),
    "loops.optimization.automatic._AutomaticOptimization": (
        *("_make_backward_fn", "_make_closure", "_training_step", "_step_fn", "_backward_fn", "_zero_grad_fn"),
    ),
    "trainer.connectors.logger_connector.result._ResultCollection": ("_Metadata", "_ResultMetric", "_Sync", "log"),
    "trainer.connectors.logger_connector.logger_connector._LoggerConnector": (
        *("_callback_metrics", "_current_fx", "_first_loop_iter", "on_batch_start", "should_reset_tensors"),
    ),
    "callbacks.model_checkpoint": (
        *("_last_checkpoint_saved", "_last_global_step_saved", "file_exists", "_last_time_checked"),
    ),
    "trainer.connectors.checkpoint_connector": ("_select_ckpt_path",),
    "callbacks.timer": ("_duration", "_offset", "_start_time"),
    "plugins.precision.precision": ("_after_closure",),
    "loggers.utilities": ("_log_hyperparams",),
    "utilities.data": ("extract_batch_size",),
}
"""Module and class -> the private names that the integration overrides or reads there."""


def check_private_api(root: str) -> None:
    """Check that the installed Lightning has the private names that the integration uses.

    Args:
        root: The name of Lightning's package, `lightning.pytorch` or `pytorch_lightning`.

    Raises:
        ConfigError: A name is missing.
    """
    for path, names in PRIVATE_NAMES.items():
        module, _, kind = path.rpartition(".") if path.rpartition(".")[2].startswith("_") else (path, "", "")
        try:
            source = Path(str(import_module(f"{root}.{module}").__file__)).read_text(encoding="utf-8")
        except ImportError:
            source = ""
        if missing := [name for name in (*names, kind) if name not in source]:
            version = import_module(root.partition(".")[0]).__version__
            raise ConfigError(
                f"Lightning {version} has no {root}.{path}.{missing[0]}: expected a version that outlast.lightning "
                "was tested with; run `pip install lightning==2.6.6`"
            )


class Fetcher:
    """Replaces Lightning's data fetcher, so that the epoch loop gets its batches by index from outlast."""

    fetched = 0

    def __init__(self, epoch_loop: Any, session: Session) -> None:
        self._loop, self._session = epoch_loop, session
        self.done = False
        """Whether the last batch that was fetched ends the epoch."""

    def __iter__(self) -> "Fetcher":
        return self

    def __next__(self) -> tuple[Any, int, int]:
        index, reader = self._loop.batch_progress.current.ready, self._session.reader
        if not reader.reach(index):
            raise StopIteration
        self._loop._on_before_fetch()
        try:
            batch = self._session.fetch(index)
        finally:
            self._loop._on_after_fetch()
        self.done = reader.is_last(index)
        return batch, index, 0

    def teardown(self) -> None:
        """Do nothing: the session closes the loader's workers."""


class EpochLoop:
    """A mixin for Lightning's training epoch loop, which can resume in mid-epoch, and counts global batches."""

    _global_indices: tuple[int, int] | None = None

    @property
    def batch_idx(self) -> int:
        """The index of the current batch in its epoch."""
        return self._global_indices[0] if self._global_indices else cast(Any, super()).batch_idx

    @property
    def total_batch_idx(self) -> int:
        """The index of the current batch across epochs."""
        return self._global_indices[1] if self._global_indices else cast(Any, super()).total_batch_idx

    def _counting_global_batches(self) -> AbstractContextManager[None]:
        return replaced(self, "_global_indices", global_indices(self) if batch_multiplier() > 1 else None)

    def _should_check_val_fx(self, *args: Any) -> bool:
        loop = cast(Any, self)
        is_complete = loop.batch_progress.current.ready % batch_multiplier() == 0 or loop._num_ready_batches_reached()
        is_stopping = loop.trainer.should_stop and loop.trainer.fit_loop._can_stop_early
        with self._counting_global_batches():
            return (is_complete or is_stopping) and cast(Any, super())._should_check_val_fx(*args)

    def _update_learning_rates(self, *args: Any, **kwargs: Any) -> None:
        with self._counting_global_batches():  # for a scheduler's `frequency`
            cast(Any, super())._update_learning_rates(*args, **kwargs)

    def on_advance_end(self, *args: Any) -> None:
        """Validate if that is due, and note which actions with a time interval have followed the batch."""
        cast(Any, super()).on_advance_end(*args)
        if session := cast(Any, self).trainer.fit_loop.session:
            session.clock.after_batch()

    def reset(self) -> None:
        """Reset the epoch's batch counters, unless training is resuming in mid-epoch."""
        fit_loop = cast(Any, self).trainer.fit_loop
        if not fit_loop.continues_epoch:
            cast(Any, super()).reset()
        fit_loop.continues_epoch = False


class LoggerConnector:
    """A mixin for Lightning's logger connector, used to see each batch just before `on_train_batch_start`."""

    def on_batch_start(self, batch: Any, *args: Any, **kwargs: Any) -> None:
        """Record the state of a training batch, to detect whether `on_train_batch_start` modifies it."""
        trainer = cast(Any, self).trainer
        if trainer.fit_loop.session and trainer.training:
            trainer.fit_loop.session.note_batch(batch)
        cast(Any, super()).on_batch_start(batch, *args, **kwargs)


class Optimization:
    """A mixin for Lightning's automatic optimization loop, which routes each batch's closure through outlast."""

    def _training_step(self, kwargs: Any) -> Any:
        result, loop = cast(Any, super())._training_step(kwargs), cast(Any, self).trainer.fit_loop
        if loop.session and result.closure_loss is not None and (factor := loop.session.loss_factor()) != 1:
            result.closure_loss = result.closure_loss * factor
        return result

    def _make_closure(self, kwargs: Any, optimizer: Any, batch_idx: int) -> Any:
        closure = cast(Any, super())._make_closure(kwargs, optimizer, batch_idx)
        if session := cast(Any, self).trainer.fit_loop.session:
            closure = with_mixin(type(closure), _Closure)(closure._step_fn, closure._backward_fn, closure._zero_grad_fn)
            closure.pending = session, batch_idx, kwargs["batch"]
        return closure


class _Closure:
    """A mixin for Lightning's optimizer closure, which routes the first call through outlast.

    Further calls, as by L-BFGS, run unchanged as part of the update.
    """

    pending: tuple[Session, int, Any] | None = None

    def closure(self, *args: Any, **kwargs: Any) -> Any:
        run = functools.partial(cast(Any, super()).closure, *args, **kwargs)
        if self.pending is None:
            return run()
        (session, index, batch), self.pending = self.pending, None
        result = session.compute(self, run, index, batch)
        session.logged.merge_sums()
        return result
