"""The training state of one `Trainer.fit` call, apart from the module."""

from typing import Any

from outlast.lightning.attributes import UserAttributes
from outlast.lightning.data.batch_reader import BatchReader
from outlast.lightning.data.training_data import TrainingData
from outlast.lightning.hooks import has_hook
from outlast.lightning.limits import other_limits
from outlast.lightning.logs.leader import LeaderRole
from outlast.lightning.logs.logged_metrics import LoggedMetrics
from outlast.lightning.run_selection import fingerprint_entries
from outlast.lightning.shared_clock import SharedClock
from outlast.lightning.state import CallbackStates, DeferredState, KeptGradients, LoopProgress, callback_models
from outlast.lightning.step.batch_sharing import BatchSharingPolicy
from outlast.lightning.step.manual_optimization import ManualSteps


class FitState:
    """Lists the stateful objects of a `fit`, and commits and applies all of its `DeferredState`s together.

    Args:
        loop: Lightning's fit loop, before `on_train_start`.
        data: The training data.
        reader: Reads its batches, and has the position of a stream.
        clock: The training time.
        leader_role: Has the loggers' versions and the files of the checkpoint callbacks.
        sequential: That option of `survive`.
        is_semi_sync: Whether training is semi-synchronous.

    Attributes:
        objects: The objects that are checkpointed besides the module. Their order is part of the checkpoint format.
    """

    def __init__(
        self,
        loop: Any,
        data: TrainingData,
        reader: BatchReader,
        clock: SharedClock,
        leader_role: LeaderRole,
        sequential: bool | None,
        is_semi_sync: bool,
    ) -> None:
        trainer = loop.trainer
        module = trainer.lightning_module
        self.manual = None if module.automatic_optimization else ManualSteps(trainer)
        trained = _trained_objects(trainer)
        self.progress = LoopProgress(loop)
        self.logged = LoggedMetrics(trainer)
        leader_role.checkpoint_files.note_locations()
        limits = other_limits(loop, reader.length, clock.timers)
        self.callbacks = CallbackStates(trainer, clock, limits, leader_role.checkpoint_files)
        self.attributes = UserAttributes(trainer, data.loader)
        self.sharing = BatchSharingPolicy(trainer, sequential)
        keeps_gradients = self.manual or (has_hook(trainer, "optimizer_zero_grad") and not is_semi_sync)
        self._kept_gradients = KeptGradients(module) if keeps_gradients else None

        optional = filter(None, [self._kept_gradients, self.manual, reader if reader.is_streamed else None])
        first: list[DeferredState] = [self.progress, self.logged, self.callbacks]
        last: list[DeferredState] = [self.attributes, self.sharing, *optional]
        self._deferred = (*first, *last)
        self.objects = (*trained, *first, leader_role, fingerprint_entries(trainer, data), *last)

    @property
    def is_loaded(self) -> bool:
        """Whether state was loaded from a checkpoint or peer, and Lightning's loop has yet to resume from it."""
        return self.progress.loaded is not None

    def commit(self) -> None:
        """Capture the values that Lightning's objects have at the end of a step."""
        for state in self._deferred:
            state.commit()

    def apply(self, attributes: bool = True) -> None:
        """Write the state loaded from a checkpoint or peer into Lightning's loops, metrics and callbacks."""
        for state in self._deferred:
            if attributes or state is not self.attributes:
                state.apply()

    def drop_loaded(self) -> None:
        """Drop the loaded values, once Lightning's objects hold them."""
        for state in self._deferred:
            state.loaded = None

    def restore_gradients(self) -> None:
        """Give the parameters the gradients that the program has kept from the last step, if it may keep any."""
        if kept := self._kept_gradients:
            kept.write(kept.state_dict())


def _trained_objects(trainer: Any) -> list[Any]:
    """Return the optimizers, the schedulers, the callbacks' models, and the `GradScaler` of fp16 training."""
    schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    scalers = [scaler] if scaler is not None and scaler.is_enabled() else []
    return [*trainer.optimizers, *schedulers, *callback_models(trainer), *scalers]
