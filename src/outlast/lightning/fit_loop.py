"""Lightning's loop over epochs, made to continue from any committed step. Uses private names of Lightning."""

import warnings
from collections.abc import Mapping
from contextlib import ExitStack, nullcontext, suppress
from typing import Any

from outlast.config.context.training_context import TrainingContext
from outlast.errors import exit_on_user_error
from outlast.frameworks.rejection import reject_undividable
from outlast.lightning.data.loader_sources import snapshot_unseeded_samplers
from outlast.lightning.hooks import Phase, reseed
from outlast.lightning.internals import Mixin, end_restart, import_for
from outlast.lightning.logs.leader import LeaderRole
from outlast.lightning.loop_mixins import Fetcher
from outlast.lightning.ranks.multiplied_batches import set_up_multiplied
from outlast.lightning.ranks.rank_strategy import own_view
from outlast.lightning.sanity_check import SanityCheck
from outlast.lightning.session import Session
from outlast.lightning.step.context import StateReplaced
from outlast.programs.api.step import StepChecked


class FitLoop(Mixin):
    """A mixin for Lightning's loop over epochs, which lets it resume from any committed step."""

    options: Mapping[str, Any]
    """The options passed to `survive`."""
    context: TrainingContext
    leader_role: LeaderRole
    sanity_check: SanityCheck
    session: Session | None = None
    """The session of the current `fit` call. While it is None, the loops behave as Lightning's."""
    continues_epoch: bool = False
    """Whether the loop is about to enter an epoch that has already begun."""
    _has_started: bool
    _started_epochs: set[int]

    @property
    def _data_fetcher(self) -> Any:
        return self.__dict__["_data_fetcher"]

    @_data_fetcher.setter
    def _data_fetcher(self, fetcher: Any) -> None:
        if hasattr(fetcher, "prefetch_batches"):  # the fetcher is replaced, and must not take a stream's first batch
            fetcher.prefetch_batches = 0
            self._unseeded_samplers = snapshot_unseeded_samplers(self._combined_loader.flattened)
        self.__dict__["_data_fetcher"] = fetcher

    def setup_data(self) -> None:
        """Set up the training loader, and the limits that count its batches."""
        set_up_multiplied(self, super().setup_data)
        for snapshot in self.__dict__.pop("_unseeded_samplers", ()):
            snapshot.undo_shuffles()  # Lightning has begun to iterate, which shuffles differently in each process

    def run(self) -> None:
        """Run Lightning's fit loop inside `outlast.run`, reentering it whenever a saved or peer state is loaded."""
        if self.trainer.lightning_module._current_fx_name == "on_fit_start":  # a tuner's trial, which is undone
            super().run()
            _unmark_optimizers(self.trainer)
            return
        self.setup_data()
        if self.skip:
            return
        self._started_epochs = set[int]()
        self._has_started = False
        with ExitStack() as cleanup:
            self.reset()
            session = self._open(cleanup)
            while True:
                try:
                    self._train(session)
                    break
                except StepChecked:
                    self.trainer.lightning_module._current_fx_name = None
                    self._has_started = False
                    session.end_check()
                except StateReplaced:
                    self.trainer.lightning_module._current_fx_name = None
                    if session.step is not None and not session.state.is_loaded:
                        with suppress(StateReplaced):
                            session.commit()
        self._restarting = False
        self.on_run_end()
        if self.trainer.is_global_zero:
            self.leader_role.checkpoint_files.note_lost()

    def _open(self, cleanup: ExitStack) -> Session:
        fetcher, self._data_fetcher = self._data_fetcher, None
        fetcher.teardown()
        with exit_on_user_error(), own_view(self.trainer):  # this reads the first batches
            _check_module(self, fetcher)
            with self.sanity_check.opening_run():
                self.session = session = Session(self, self.context, self.leader_role, self.options, cleanup)
        self._data_fetcher = Fetcher(self.epoch_loop, session)
        cleanup.callback(setattr, self, "session", None)
        return session

    def _train(self, session: Session) -> None:
        """Run epochs until training ends, or until loading a checkpoint's or peer's state raises `StateReplaced`."""
        if session.state.is_loaded:
            self._restore(session)
        self._start()
        is_done = False
        while session.step is not None and (self.continues_epoch or not (is_done := self.done)):
            try:
                self.on_advance_start()
                self.advance()
                self.on_advance_end()
            except StopIteration:
                break
            finally:
                end_restart(self)
        session.end()
        if self.continues_epoch:  # the run ended in mid-epoch, and its state precedes the hooks of the epoch's end
            self.continues_epoch = False
            self.on_advance_end()
        if not is_done:
            _ = self.done  # logs why training has stopped

    def _start(self) -> None:
        if not self._has_started:
            self._has_started = True
            reseed(self.trainer, Phase.TRAIN_START)
            assert self.session
            with self.session.starting():
                self.on_run_start()

    def _restore(self, session: Session) -> None:
        """Set up Lightning's loop to continue from the state loaded from a checkpoint or a peer.

        The start hooks run again, because they create what a checkpoint doesn't hold. Their effects on what it does
        hold are undone.
        """
        trainer = self.trainer
        attributes = session.state.attributes
        progress = self.epoch_progress.current
        session.state.apply(attributes=False)
        if attributes.loaded is None:
            _reopen_epoch(self, session)
        self.continues_epoch = progress.ready > progress.processed
        current = progress.processed
        epochs = {*attributes.epochs_to_replay(), *([current] if self.continues_epoch else [])}
        epochs -= self._started_epochs
        with session.repeating_hooks() if epochs or not self._has_started else nullcontext():
            with self.leader_role.muted():
                self._start()
                for epoch in sorted(epochs):
                    session.state.apply(attributes=False)
                    if attributes.loaded:
                        attributes.write(attributes.loaded, epoch)
                    self._replay_epoch_start(epoch)
        if self.continues_epoch and current in epochs:
            session.data.enter(current)
        session.state.apply()
        session.accept_state()
        session.write_lost_checkpoints()
        has_batches = self.continues_epoch and self.epoch_loop.batch_progress.current.ready
        trainer._logger_connector._first_loop_iter = False if has_batches else None

    def _replay_epoch_start(self, epoch: int) -> None:
        for counters in (self.epoch_progress.current, self.epoch_progress.total):
            counters.ready = counters.started = counters.processed = counters.completed = epoch
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # for example, that a parameter group was added before
            self._start_epoch(epoch)

    def _start_epoch(self, epoch: int) -> None:
        self._started_epochs.add(epoch)
        reseed(self.trainer, epoch, Phase.EPOCH_START)
        super().on_advance_start()
        progress = self.epoch_progress
        for counters in (progress.current, progress.total):  # after `ckpt_path=`, Lightning may not count the start
            counters.ready = counters.started = counters.processed + 1

    def on_advance_start(self) -> None:
        """Run Lightning's start-of-epoch logic, unless training is resuming in mid-epoch."""
        if self.session is None:
            super().on_advance_start()
            return
        if not self.continues_epoch:
            epoch = self.epoch_progress.current.processed
            with self.session.state.attributes.starting_epoch(epoch):
                self._start_epoch(epoch)
            self.session.data.enter(epoch)

    def on_advance_end(self) -> None:
        """End an epoch.

        A run that ends in mid-epoch is closed first, so that it can be extended as if it had never stopped.
        """
        session = self.session
        if session and session.step is not None:
            session.batches.leave_step()
            session.reader.release()
            is_stopping = self.trainer.should_stop and self._can_stop_early
            is_at_limit = 0 <= self.max_steps <= self.trainer.global_step
            if (is_stopping or is_at_limit) and not self.epoch_loop._num_ready_batches_reached():
                session.end()
        super().on_advance_end()


def _unmark_optimizers(trainer: Any) -> None:
    """Clear the mark that a trial's scheduler leaves, which `outlast.run` would take for a scheduler that it lacks."""
    for optimizer in trainer.optimizers:
        if hasattr(optimizer.step, "_wrapped_by_lr_sched"):
            optimizer.step._wrapped_by_lr_sched = False  # PyTorch warns if the attribute is missing


def _reopen_epoch(loop: Any, session: Session) -> None:
    """Mark a partly trained epoch as unfinished, in checkpoints of early releases that closed it at `max_steps`."""
    epochs = loop.epoch_progress
    batches = loop.epoch_loop.batch_progress.current.ready
    if epochs.current.ready == epochs.current.processed and 0 < batches < session.data.length:
        for counters in (epochs.current, epochs.total):
            counters.processed = counters.completed = counters.ready - 1
        session.state.progress.loaded = session.state.progress.read()


def _check_module(loop: Any, fetcher: Any) -> None:
    module = loop.trainer.lightning_module
    if isinstance(fetcher, import_for(loop.trainer, "loops.fetchers")._DataLoaderIterDataFetcher):
        reject_undividable(
            f"{type(module).__name__}.training_step takes dataloader_iter: expected a batch, so that groups can share "
            "the batches"
        )
