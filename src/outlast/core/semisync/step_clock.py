"""Step numbers for a user's loop in semi-synchronous training.

A loop, and its scheduler or framework, expect the steps 1 to N once each, in order. A group's inner steps don't match
those: it takes more while a peer is absent, and fewer on a slow host. The clock keeps the loop at the run's progress
with two further kinds of step:

- An *extra* step trains, but doesn't count. It has the number of the step that is in progress.
- An *idle* step counts, but doesn't train, because other groups have its microbatches.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from outlast.core.engine.step_plan import StepPlan
from outlast.core.engine.tasks import Task

IDLE_REASON = "other groups train on this step's microbatches"


@dataclass
class StepClock:
    """Counts the steps that a group's loop has completed. It is saved and healed with the loop's schedulers.

    Attributes:
        total: The number of steps in the run.
        step: The last step that the loop has completed.
        defers_last: Whether the last step trains as an extra step, and counts as an idle one after the last round.
    """

    total: int
    step: int = 0
    defers_last: bool = False

    def inner_step(self, tasks: Callable[[StepPlan], Iterator[Task]], reached: int) -> StepPlan:
        """Return the plan of an inner step, after which the run will have completed `reached` steps."""
        return StepPlan(tasks, min(self.step + 1, self.total), is_inner=True, is_extra=reached <= self.step)

    def complete(self, plan: StepPlan) -> None:
        """Count a step that the loop has completed, unless it is an extra step."""
        self.step += not plan.is_extra

    def idle_steps(self, reached: int) -> Iterator[StepPlan]:
        """Yield the idle steps that bring the loop up to `reached` completed steps."""
        while self.step < reached:
            plan = StepPlan(lambda _: iter(()), self.step + 1, is_inner=True, is_idle=True, skipped=IDLE_REASON)
            yield plan
            self.complete(plan)
