"""Recognizes the trainings with which a script only tries something out, such as whether a batch fits into memory.

A *probe* is a very short training before the first real one. Without this, it would be the run, and the real training
only its successor. That shows when the next training begins, so the plan then gets the line that has called the probe,
and the launcher starts anew. From then on, the loops under that line run as plain Python at every start.
"""

import linecache
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from types import CodeType

from outlast.config.context.loop_plan import ProbeSite
from outlast.errors import UserError
from outlast.programs.state.fingerprint.hyperparameters import short_hash
from outlast.utils.user_program import is_program_start

MAX_PROBE_STEPS = 2
"""A probe may need a second step, in which the optimizer has its state."""
MAX_PROBE_S = 60.0
"""A longer training is worth its checkpoint, as one step of L-BFGS may be."""


class Probes:
    """The probes of one process.

    Args:
        known: Those in the plan.
        on_found: Starts the run anew, given further ones.
    """

    def __init__(self, known: Sequence[ProbeSite], on_found: Callable[[Sequence[ProbeSite]], None]) -> None:
        self._known = known
        self._on_found = on_found
        self._stacks = list[list[ProbeSite]]()
        """The stack at the beginning of each training, for as long as all of them may have been probes."""
        self._has_real_training = False
        self._began_at = 0.0

    def is_probe(self) -> bool:
        """Return whether the training that the script is about to begin is a known probe.

        Raises:
            UserError: The script has been edited, so that a probe might be taken for the real training.
        """
        if self._stacks or self._has_real_training:
            return False
        calls = _calls()
        if any(_site_of(code, line) in self._known for code, line in calls):
            return True
        for code, _ in calls:
            lines = {_site_of(code, line) for *_, line in code.co_lines() if line}
            if any(probe.function == _function_of(code) and probe not in lines for probe in self._known):
                raise UserError(
                    f"{_function_of(code)} no longer has the line that made a few trial steps before this run's "
                    "training: restore that line, or start a new run in another directory or store"
                )
        return False

    def before_training(self) -> None:
        """Start anew if all earlier trainings were probes, from other lines than the one that begins now."""
        stack = {_site_of(code, line) for code, line in _calls()}
        sites = [next((site for site in earlier if site not in stack), None) for earlier in self._stacks]
        if sites and all(sites):
            self._on_found([*dict.fromkeys(filter(None, sites))])

    def on_begin(self) -> None:
        """Note that a training begins."""
        self._began_at = time.monotonic()
        if not self._has_real_training:
            self._stacks.append([_site_of(code, line) for code, line in _calls()])

    def on_end(self, num_steps: int, is_resumed: bool) -> None:
        """Note that a training has ended in any way. If it had a checkpoint, later ones may have some too."""
        if is_resumed or num_steps > MAX_PROBE_STEPS or time.monotonic() - self._began_at > MAX_PROBE_S:
            self._has_real_training = True
            self._stacks.clear()


def _calls() -> list[tuple[CodeType, int]]:
    """Return the code and the line of each frame of the script, outermost first."""
    calls = list[tuple[CodeType, int]]()
    for frame, line in traceback.walk_stack(sys._getframe()):
        if is_program_start(frame):
            break
        if not str(frame.f_globals.get("__name__")).startswith("outlast."):
            calls.append((frame.f_code, line))
    return calls[::-1]


def _site_of(code: CodeType, line: int) -> ProbeSite:
    return ProbeSite(_function_of(code), short_hash([linecache.getline(code.co_filename, line).strip()]))


def _function_of(code: CodeType) -> str:
    return f"{code.co_filename.rpartition('/')[2]}:{code.co_qualname}"
