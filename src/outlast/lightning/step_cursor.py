"""The run's open step, and its relation to Lightning's count of optimizer steps."""

from collections.abc import Iterator
from typing import Any

from outlast.frameworks.interface import is_extra
from outlast.lightning.limits import count_steps
from outlast.programs.api.step import Step


class StepCursor:
    """Holds the run's open step, and decides from Lightning's `global_step` when that step is complete.

    Args:
        loop: Lightning's fit loop, before its first step.
        epoch_length: The most batches that an epoch can have.
        is_semi_sync: Whether training is semi-synchronous.

    Attributes:
        step: The open step, or None before the first one and once the run has ended.
        prior_steps: The optimizer steps that Lightning had counted before the run's first one.
        num_steps: The most steps that the run can have.
        is_manual: Whether the module optimizes manually. A step is then one batch, however many updates that makes.
    """

    def __init__(self, loop: Any, epoch_length: float, is_semi_sync: bool) -> None:
        self._trainer = loop.trainer
        self._is_semi_sync = is_semi_sync
        self.step: Step | None = None
        self.prior_steps: int = loop.trainer.global_step
        self.num_steps = count_steps(loop, epoch_length)
        self.is_manual = not loop.trainer.lightning_module.automatic_optimization
        self._global_step_before_update = self.prior_steps

    def advance(self, steps: Iterator[Step]) -> None:
        """Take the run's next step, which commits the open one."""
        self.expect_update()
        self.step = next(steps, None)

    def expect_update(self) -> None:
        """Record that Lightning's present `global_step` doesn't include the open step's update."""
        self._global_step_before_update = self._trainer.global_step

    @property
    def num_counted(self) -> int:
        """The number of optimizer steps that Lightning has counted in this run."""
        return self._trainer.global_step - self.prior_steps

    @property
    def is_complete(self) -> bool:
        """Whether the open step has had its update or, with manual optimization, its exchange."""
        if self.is_manual:
            return bool(self.step and self.step.settled)
        return self._trainer.global_step != self._global_step_before_update

    @property
    def is_extra(self) -> bool:
        """Whether the open step is a semi-synchronous one that must not advance Lightning's counters."""
        return is_extra(self.step, self.num_counted)

    @property
    def may_have_next(self) -> bool:
        """Whether another step may follow the open one."""
        return self.step is not None and (self.step < self.num_steps or self._is_semi_sync)

    @property
    def is_before_last(self) -> bool:
        """Whether the run would have fewer steps than planned if it ended with the open one."""
        assert self.step is not None
        reached = self.num_counted if self._is_semi_sync else self.step
        return reached < self.num_steps
