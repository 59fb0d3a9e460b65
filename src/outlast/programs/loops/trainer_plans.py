"""Asks a framework's trainer how long it will train, if the training's outermost loop is that trainer's.

The loops' lengths don't tell that. Lightning has `while` loops, and transformers leaves its last epoch at `max_steps`.
"""

import math
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple


class TrainerPlan(NamedTuple):
    """A trainer's current epoch, counted from 1, and its epochs and remaining steps, or None for an unknown number."""

    epoch: int
    epochs: int | None
    steps_left: int | None


def find_planner(module: str) -> Callable[[], TrainerPlan | None]:
    """Return a function that reads the present plan, given the module of a loop that this thread is entering."""
    read = _READERS.get(module)
    frame = sys._getframe()
    while frame and frame.f_globals.get("__name__") != module:
        frame = frame.f_back
    if not (read and frame):
        return lambda: None
    owner = frame.f_locals.get("self")

    def read_plan() -> TrainerPlan | None:
        with suppress(Exception):  # another version may lack an attribute, which must not end the training
            return read(owner)
        return None

    return read_plan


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


_READERS: dict[str, Callable[[Any], TrainerPlan]] = {
    "transformers.trainer": _read_transformers,
    "lightning.pytorch.loops.fit_loop": _read_lightning,
    "pytorch_lightning.loops.fit_loop": _read_lightning,
}
