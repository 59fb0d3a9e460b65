"""Decides which epochs get a checkpoint at their last step.

Here, an epoch is one entry into the innermost loop that makes several steps, unless that is the outermost one.

The code after an epoch, such as a validation, runs for the first time only after much training, and may have a typo.
If it takes long, a fault is likely to strike in it, and no checkpoint can be written there. Uses no clock and no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass

LONG_PAUSE_S = 60.0
"""An epoch gets a checkpoint if the next step has come this long after the last step of its predecessor."""


@dataclass
class _Loop:
    """What this process has seen of one inner loop.

    Attributes:
        length: The number of items that its header is expected to give, if that is known.
        previous_passes: How many passes it has made in its previous entry.
        passes_at_step: How many it had made in this entry by its last step.
        is_risky: Whether the code after it has yet to run in this process, or has taken long the last time.
    """

    length: int | None = None
    previous_passes: int | None = None
    passes_at_step: int = 0
    is_risky: bool = True


class EpochEnds:
    """Predicts the last step of each epoch, because the state can't be saved once its loop has run out.

    Args:
        now: The time at which training begins.
    """

    def __init__(self, now: float) -> None:
        self._loops = dict[int, _Loop]()
        self._left = list[_Loop]()
        """The loops that have ended since the last step."""
        self._stepped_at = now

    def on_entry(self, depth: int, length: int | None, num_passes: int) -> None:
        """Note that a loop begins, or is resumed after some passes."""
        loop = self._loops.setdefault(depth, _Loop())
        loop.length = length
        loop.passes_at_step = num_passes

    def on_exit(self, depth: int, num_passes: int) -> None:
        """Note that a loop has ended."""
        if depth in self._loops:
            self._loops[depth].previous_passes = num_passes
            self._left.append(self._loops[depth])

    def on_step(self, passes: Sequence[int], now: float) -> bool:
        """Note that a step has ended after some passes of each open loop, and return whether it gets a checkpoint."""
        for each in self._left:
            each.is_risky = now - self._stepped_at > LONG_PAUSE_S
        self._left.clear()
        self._stepped_at = now
        epoch: _Loop | None = None
        is_last_step = False
        for depth, num_passes in enumerate(passes):
            if not depth or depth not in self._loops:  # the outermost loop's end has the run's last checkpoint
                continue
            loop = self._loops[depth]
            is_first_step = not loop.passes_at_step
            passes_per_step = num_passes - loop.passes_at_step  # more than one with gradient accumulation
            loop.passes_at_step = num_passes
            ends = [end for end in (loop.length, loop.previous_passes) if end]
            is_at_end = any(0 <= end - num_passes < passes_per_step for end in ends)
            if not (is_first_step and is_at_end):  # such a loop is over the microbatches of one step
                epoch = loop
                is_last_step = is_at_end
        return epoch is not None and epoch.is_risky and is_last_step
