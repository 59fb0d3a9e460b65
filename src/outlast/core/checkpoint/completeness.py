"""What a run does when it writes an incomplete checkpoint: it warns, or it ends if it has no complete one."""

import time
from collections.abc import Callable, Mapping
from typing import Any

from outlast.core.run_dir.incomplete import LOST, MAX_REPEATED_S, STEP_S, describe_remedy
from outlast.utils.messages.formatting import format_age


class CompletenessCheck:
    """Follows the checkpoints that one group writes. All ranks call it together.

    Args:
        find_complete: Returns the step of the run's newest complete checkpoint, or 0.
        flag: The option with which lost values start afresh, as this program takes it.
        log: Prints a console line.

    Attributes:
        problem: Describes the latest checkpoint if it is incomplete, and is otherwise "".
        is_fatal: Whether training must end, because no checkpoint of the run is complete.
    """

    def __init__(self, find_complete: Callable[[], int], flag: str, log: Callable[[str], None]) -> None:
        self._find_complete = find_complete
        self._remedy = describe_remedy(flag)
        self._log = log
        self._reported = ""
        self.problem = ""
        self.is_fatal = False
        self.begin(0)

    def begin(self, step: int) -> None:
        """Begin to time the steps, because this group writes the checkpoints from now on."""
        self._began_at = time.monotonic()
        self._began_at_step = step

    def on_capture(self, step: int, metadata: Mapping[str, Any], is_finished: bool) -> dict[str, Any]:
        """Note a checkpoint that is about to be written, and return the entries to add to its metadata."""
        self.problem = ""
        self.is_fatal = False
        lost = metadata.get(LOST)
        if not lost or is_finished:  # after the last step, no training is at risk
            return {}
        complete = self._find_complete()
        if complete:
            self.problem = (
                f"the checkpoint of step {step} is incomplete: {lost}. A restart returns to step {complete}, and is "
                f"rejected once that would repeat more than {format_age(MAX_REPEATED_S)}. {self._remedy}"
            )
        else:
            self.problem = f"the run can't be resumed, because no checkpoint is complete: {lost}. {self._remedy}"
            self.is_fatal = True
        if complete and lost != self._reported:
            self._reported = lost
            self._log(f"warning: {self.problem}")
        return {STEP_S: (time.monotonic() - self._began_at) / max(1, step - self._began_at_step)}
