"""Mixins that connect Lightning's inner loops to a `Session`. Uses private names of Lightning."""

import functools
from contextlib import AbstractContextManager
from typing import Any, cast

from outlast.frameworks.mixins import with_mixin
from outlast.lightning.data.training_data import UnreadBatch
from outlast.lightning.internals import Mixin
from outlast.lightning.ranks.multiplied_batches import device_multiplier, global_indices
from outlast.lightning.session import Session
from outlast.utils.patching import replaced


class Fetcher:
    """Replaces Lightning's data fetcher, so that the epoch loop gets its batches by index from outlast."""

    fetched = 0

    def __init__(self, epoch_loop: Any, session: Session) -> None:
        self._loop = epoch_loop
        self._session = session
        self.done = False
        """Whether the last batch that was fetched ends the epoch."""

    def __iter__(self) -> "Fetcher":
        return self

    def __next__(self) -> tuple[Any, int, int]:
        index = self._loop.batch_progress.current.ready
        reader = self._session.reader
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


class EpochLoop(Mixin):
    """A mixin for Lightning's training epoch loop, which can resume in mid-epoch, and counts global batches."""

    _global_indices: tuple[int, int] | None = None

    @property
    def batch_idx(self) -> int:
        """The index of the current batch in its epoch."""
        return self._global_indices[0] if self._global_indices else super().batch_idx

    @property
    def total_batch_idx(self) -> int:
        """The index of the current batch across epochs."""
        return self._global_indices[1] if self._global_indices else super().total_batch_idx

    def _counting_global_batches(self) -> AbstractContextManager[None]:
        return replaced(self, "_global_indices", global_indices(self) if device_multiplier(self.trainer) > 1 else None)

    def _should_check_val_fx(self, *args: Any) -> bool:
        multiplier = device_multiplier(self.trainer)
        is_complete = self.batch_progress.current.ready % multiplier == 0 or self._num_ready_batches_reached()
        is_stopping = self.trainer.should_stop and self.trainer.fit_loop._can_stop_early
        with self._counting_global_batches():
            return (is_complete or is_stopping) and super()._should_check_val_fx(*args)

    def _update_learning_rates(self, *args: Any, **kwargs: Any) -> None:
        with self._counting_global_batches():  # for a scheduler's `frequency`
            super()._update_learning_rates(*args, **kwargs)

    def _broadcast_sigterm_tensor(self) -> None:
        """Skip the collective that newer releases of Lightning have, because outlast decides when the ranks stop."""

    def on_advance_end(self, *args: Any) -> None:
        """Validate if that is due, and note which actions with a time interval have followed the batch."""
        super().on_advance_end(*args)
        if session := self.trainer.fit_loop.session:
            session.clock.after_batch()

    def reset(self) -> None:
        """Reset the epoch's batch counters, unless training is resuming in mid-epoch."""
        fit_loop = self.trainer.fit_loop
        if not fit_loop.continues_epoch:
            super().reset()
        fit_loop.continues_epoch = False


class LoggerConnector(Mixin):
    """A mixin for Lightning's logger connector, used to see each batch before its hooks, and again after them."""

    def on_batch_start(self, batch: Any, *args: Any, **kwargs: Any) -> None:
        """Record the state of a training batch, to detect whether `on_train_batch_start` modifies it."""
        if (session := self.trainer.fit_loop.session) and self.trainer.training:
            session.batches.note_batch(batch)
        super().on_batch_start(batch, *args, **kwargs)

    def on_batch_end(self) -> None:
        """Note that `on_train_batch_end` has run. The batch's logging and validation follow."""
        super().on_batch_end()
        session = self.trainer.fit_loop.session
        if session and self.trainer.training:
            session.end_batch()


class Optimization(Mixin):
    """A mixin for Lightning's automatic optimization loop, which routes each batch's closure through outlast."""

    def _training_step(self, kwargs: Any) -> Any:
        if isinstance(unread := kwargs["batch"], UnreadBatch):
            if unread.read() is None:
                return self.output_result_cls(None)
            kwargs["batch"] = unread.read()
        result = super()._training_step(kwargs)
        loop = self.trainer.fit_loop
        if loop.session and result.closure_loss is not None and (factor := loop.session.batches.loss_factor()) != 1:
            result.closure_loss = result.closure_loss * factor
        return result

    def _make_closure(self, kwargs: Any, optimizer: Any, batch_idx: int) -> Any:
        closure = super()._make_closure(kwargs, optimizer, batch_idx)
        if session := self.trainer.fit_loop.session:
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
        result = session.batches.compute(self, run, index, batch)
        session.state.logged.merge_sums()
        return result
