"""The limits that end a `Trainer.fit` call, in terms of the run's steps. Uses private names of Lightning."""

from collections.abc import Sequence
from math import ceil, inf
from typing import Any

UNLIMITED_STEPS = 10**8 - 1


def count_steps(loop: Any, length: float) -> int:
    """Return the most steps that the run can have, if an epoch has at most `length` batches."""
    trainer = loop.trainer
    is_manual = not loop.trainer.lightning_module.automatic_optimization
    limits = [trainer.max_steps] if trainer.max_steps >= 0 and not is_manual else []
    if loop.max_epochs >= 0 and length != inf:
        limits.append(loop.max_epochs * ceil(length / trainer.accumulate_grad_batches))
    done = loop.epoch_loop.batch_progress.total.completed if is_manual else trainer.global_step
    return max(1, min(limits) - done) if limits else UNLIMITED_STEPS


def other_limits(loop: Any, length: float, timers: Sequence[Any]) -> dict[str, float]:
    """Return by name the limits that `count_steps` can't convert, and that therefore end the run early."""
    limits = {
        "max_time": min((timer._duration for timer in timers if timer._duration is not None), default=-1),
        "max_steps": -1 if loop.trainer.lightning_module.automatic_optimization else loop.max_steps,
        "max_epochs": loop.max_epochs if length == inf else -1,
    }
    return {name: limit for name, limit in limits.items() if limit >= 0}
