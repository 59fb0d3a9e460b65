"""What a run does when it writes an incomplete checkpoint: it warns, or it ends if it has no complete one."""

import time
from collections.abc import Callable, Mapping
from typing import Any

from outlast.core.run_dir.incomplete import LOST, MAX_REPEATED_S, REMEDY, STEP_S
from outlast.utils.messages.formatting import format_age


class CompletenessCheck:
    """Follows the checkpoints that one group writes. All ranks call it together.

    Args:
        find_complete: Returns the step of the run's newest complete checkpoint, or 0.
        log: Prints a console line.

    Attributes:
        problem: Describes the latest checkpoint if it is incomplete, and is otherwise "".
        is_fatal: Whether training must end, because no checkpoint of the run is complete.
        can_resume: Whether a restart would find a checkpoint to continue from.
    """

    def __init__(self, find_complete: Callable[[], int], log: Callable[[str], None]) -> None:
        self._find_complete = find_complete
        self._log = log
        self._reported = "", True
        self.problem = ""
        self.is_fatal = False
        self.can_resume = True
        self.begin(0)

    def begin(self, step: int) -> None:
        """Begin to time the steps, because this group writes the checkpoints from now on."""
        self._began_at = time.monotonic()
        self._began_at_step = step

    def on_capture(self, step: int, metadata: Mapping[str, Any], is_finished: bool) -> dict[str, Any]:
        """Note a checkpoint that is about to be written, and return the entries to add to its metadata."""
        self.problem = ""
        self.is_fatal = False
        self.can_resume = True
        lost = metadata.get(LOST)
        if not lost or is_finished:  # after the last step, no training is at risk
            return {}
        complete = self._find_complete()
        step_s = (time.monotonic() - self._began_at) / max(1, step - self._began_at_step)
        self.is_fatal = not complete
        self.can_resume = bool(complete) and (step - complete) * step_s <= MAX_REPEATED_S
        limit = format_age(MAX_REPEATED_S)
        if not complete:
            consequence = "Training ends here, because no checkpoint could be resumed after a fault"
        elif self.can_resume:
            consequence = f"A restart returns to step {complete}, unless that would repeat more than {limit}"
        else:
            consequence = f"A restart is rejected, because returning to step {complete} would repeat more than {limit}"
        self.problem = f"the checkpoint of step {step} is incomplete, because {lost}. {consequence}. {metadata[REMEDY]}"
        if complete and (lost, self.can_resume) != self._reported:
            self._reported = lost, self.can_resume
            self._log(f"warning: {self.problem}")
        return {STEP_S: step_s}
