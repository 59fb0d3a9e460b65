"""The event `on_substep_end`, and the requests to stop that callbacks make between a step's microbatches."""

from collections.abc import Callable
from typing import Any

from outlast.errors import UserError
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.starting_point import StartingPoint
from outlast.hf.step.microbatches import MicrobatchRunner


class SubstepHooks:
    """Calls `on_substep_end` after each real batch, and keeps the trainer's loop from leaving a step's gradient open.

    Args:
        steps: The trainer's data.
        microbatches: Computes the open step.
        starting_point: Records the steps that a callback has abandoned.
        notify: Calls the callbacks' hook of a given name.
    """

    def __init__(
        self,
        steps: StepLoader,
        microbatches: MicrobatchRunner,
        starting_point: StartingPoint,
        notify: Callable[[str], Any],
    ) -> None:
        self._steps = steps
        self._microbatches = microbatches
        self._starting_point = starting_point
        self._notify = notify
        self._holds_epoch_stop = False
        self._holds_training_stop = False

    def end_substep(self, control: Any) -> Any:
        """Handle `on_substep_end`, and return the trainer's control object.

        Raises:
            UserError: A callback has ended the epoch.
        """
        step = self._steps.current
        assert step
        if self._microbatches.is_padding:  # the trainer's loop must not leave the step here
            self._hold_stops(control)
            return control
        control = self._notify("on_substep_end")
        if control.should_training_stop:
            self._microbatches.abandon()
            self._starting_point.mark_abandoned(step)
            self._steps.offset -= 1  # a reopened run reads these batches again
        elif control.should_epoch_stop:
            raise UserError(
                f"a callback set should_epoch_stop between the microbatches of step {step}, whose partial gradient "
                "transformers would carry into the next epoch: set it in on_step_end instead"
            )
        return control

    def _hold_stops(self, control: Any) -> None:
        self._holds_epoch_stop |= bool(control.should_epoch_stop)
        self._holds_training_stop |= bool(control.should_training_stop)
        control.should_epoch_stop = control.should_training_stop = False

    def release_stops(self, control: Any) -> None:
        """Reapply the requests to stop that were held back until the step's last dummy batch."""
        control.should_epoch_stop |= self._holds_epoch_stop
        control.should_training_stop |= self._holds_training_stop
        self._holds_epoch_stop = self._holds_training_stop = False
