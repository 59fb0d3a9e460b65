"""Asks a framework's trainer what it trains and for how long, if the training's outermost loop is that trainer's.

The loops' lengths don't tell the latter. Lightning has `while` loops, and transformers leaves its last epoch early.
"""

import math
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple


class TrainerPlan(NamedTuple):
    """A trainer's current epoch, counted from 1, and its epochs and remaining steps, or None for an unknown number."""

    epoch: int
    epochs: int | None
    steps_left: int | None


def find_planner(module: str) -> Callable[[], TrainerPlan | None]:
    """Return a function that reads the present plan, given the module of a loop that this thread is entering."""
    owner = _find_owner(module)
    if owner is None:
        return lambda: None
    read = _READERS[module].plan

    def read_plan() -> TrainerPlan | None:
        with suppress(Exception):  # another version may lack an attribute, which must not end the training
            return read(owner)
        return None

    return read_plan


def find_trainer_model(module: str) -> object:
    """Return the model that the user has given the trainer, given the same module, or None if that has no trainer."""
    owner = _find_owner(module)
    return None if owner is None else _READERS[module].model(owner)


def _find_owner(module: str) -> Any:
    """Return the object whose method of a trainer's module is running in this thread, or None."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    frame = next((each for each in frames if each.f_globals.get("__name__") == module), None)
    return frame.f_locals.get("self") if frame and module in _READERS else None


def _read_transformers(trainer: Any) -> TrainerPlan:
    state = trainer.state
    return TrainerPlan(math.ceil(state.epoch), int(state.num_train_epochs), state.max_steps - state.global_step)


def _read_lightning(fit_loop: Any) -> TrainerPlan:
    trainer = fit_loop.trainer
    num_steps = fit_loop.epoch_loop._batches_that_stepped
    limits = list[int]()
    if 0 <= trainer.estimated_stepping_batches < math.inf:
        limits.append(trainer.estimated_stepping_batches - num_steps)
    if trainer.max_steps >= 0:  # which counts the update of each optimizer
        limits.append(math.ceil((trainer.max_steps - trainer.global_step) * num_steps / trainer.global_step))
    epochs = trainer.max_epochs if trainer.max_epochs > 0 else None
    return TrainerPlan(trainer.current_epoch + 1, epochs, min(limits, default=None))


class _Readers(NamedTuple):
    """The functions that read the plan and the model from the object that has the outermost loop."""

    plan: Callable[[Any], TrainerPlan]
    model: Callable[[Any], object]


_LIGHTNING = _Readers(_read_lightning, attrgetter("trainer.lightning_module"))
_READERS = {
    "transformers.trainer": _Readers(_read_transformers, attrgetter("model")),
    "lightning.pytorch.loops.fit_loop": _LIGHTNING,
    "pytorch_lightning.loops.fit_loop": _LIGHTNING,
}
