"""Asks a framework's trainer what it trains and for how long, if the training's outermost loop is that trainer's.

The loops don't tell that. Lightning has `while` loops, and transformers leaves its last epoch when a flag is set.
"""

import math
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from operator import length_hint
from typing import Any, NamedTuple


class TrainerPlan(NamedTuple):
    """A trainer's current epoch, counted from 1, and its epochs and remaining steps, or None for an unknown number."""

    epoch: int
    epochs: int | None
    steps_left: int | None


class TrainerAdapter:
    """Stands for the trainer of a script that has none. The subclasses are given the object that has the loop."""

    @property
    def model(self) -> object:
        """The model that the user has given the trainer."""
        return None

    def read_plan(self) -> TrainerPlan | None:
        """Return the present plan."""
        with suppress(Exception):  # another version may lack an attribute, which must not end the training
            return self._plan()
        return None

    def has_unfinished_epoch(self) -> bool:
        """Return whether the `while` loop over the batches, whose test has just failed, has left some unread."""
        return False

    def has_flagged_limit(self) -> bool:
        """Return whether the trainer has reached its last step, and notes that in the flag that stops it."""
        return False

    def withdraw_stop(self) -> None:
        """Clear the flag in which the trainer keeps its decision to stop, so that it decides again."""

    def evaluation_loaders(self) -> list[str]:
        """Return the names of the loaders with persistent workers that the trainer has made for its evaluations."""
        return []

    def make_evaluation_loaders(self, names: Sequence[str]) -> None:
        """Make those that this process lacks. Otherwise, a later evaluation would draw a seed for new workers."""

    def _plan(self) -> TrainerPlan | None:
        return None


class _Transformers(TrainerAdapter):
    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    @property
    def model(self) -> object:
        return self._trainer.model

    def has_flagged_limit(self) -> bool:
        return self._trainer.state.global_step >= self._trainer.state.max_steps

    def withdraw_stop(self) -> None:
        self._trainer.control.should_training_stop = self.has_flagged_limit()

    def evaluation_loaders(self) -> list[str]:
        given = self._trainer.eval_dataset
        datasets = given if isinstance(given, dict) else {"eval": given}
        # A loader over a dataset that the script has passed to `evaluate` can't be made again.
        return [
            name
            for name, loader in getattr(self._trainer, "_eval_dataloaders", {}).items()
            if datasets.get(name) is not None and length_hint(datasets[name]) == length_hint(loader.dataset)
        ]

    def make_evaluation_loaders(self, names: Sequence[str]) -> None:
        has_several = isinstance(self._trainer.eval_dataset, dict)
        for name in names:
            self._trainer.get_eval_dataloader(name if has_several else None)

    def _plan(self) -> TrainerPlan:
        state = self._trainer.state
        return TrainerPlan(math.ceil(state.epoch), int(state.num_train_epochs), state.max_steps - state.global_step)


class _Lightning(TrainerAdapter):
    def __init__(self, fit_loop: Any) -> None:
        self._trainer = fit_loop.trainer
        self._epoch_loop = fit_loop.epoch_loop

    @property
    def model(self) -> object:
        return self._trainer.lightning_module

    def has_unfinished_epoch(self) -> bool:
        return not self._epoch_loop._num_ready_batches_reached()

    def withdraw_stop(self) -> None:
        self._trainer.should_stop = False

    def evaluation_loaders(self) -> list[str]:
        combined = self._epoch_loop.val_loop._combined_loader
        loaders = combined.flattened if combined is not None else ()
        return ["val"] if any(getattr(each, "persistent_workers", False) for each in loaders) else []

    def make_evaluation_loaders(self, names: Sequence[str]) -> None:
        if self._epoch_loop.val_loop._combined_loader is None:
            self._epoch_loop.val_loop.setup_data()

    def _plan(self) -> TrainerPlan:
        trainer = self._trainer
        num_steps = self._epoch_loop._batches_that_stepped
        limits = list[int]()
        if 0 <= trainer.estimated_stepping_batches < math.inf:
            limits.append(trainer.estimated_stepping_batches - num_steps)
        if trainer.max_steps >= 0:  # which counts the update of each optimizer
            limits.append(math.ceil((trainer.max_steps - trainer.global_step) * num_steps / trainer.global_step))
        epochs = trainer.max_epochs if trainer.max_epochs > 0 else None
        return TrainerPlan(trainer.current_epoch + 1, epochs, min(limits, default=None))


_ADAPTERS = {
    "transformers.trainer": _Transformers,
    "lightning.pytorch.loops.fit_loop": _Lightning,
    "pytorch_lightning.loops.fit_loop": _Lightning,
}


def find_trainer(module: str) -> TrainerAdapter:
    """Return the adapter of a training, given the module of the outermost loop, which this thread is entering."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    frame = next((each for each in frames if each.f_globals.get("__name__") == module), None)
    return _ADAPTERS[module](frame.f_locals["self"]) if frame and module in _ADAPTERS else TrainerAdapter()
