"""The epoch loop of a script: `for epoch in run.epochs()` and `for i, step in epoch.steps()`.

An epoch's body has a *head* before its step loop and a *tail* after it. The head is the top of the epoch's first step,
and the tail is the end of its last update. A process that loads a state from the middle of an epoch has to pass through
a head, and perhaps a tail, that the state already includes. Their changes to the training state are undone.
"""

import math
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from typing import Any

from outlast.errors import UserError
from outlast.programs.api.state.batch_feed import BatchFeed
from outlast.programs.api.state.variables import ScriptVariables
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import Step
from outlast.programs.api.steps.seed_sections import EPOCH, TOP
from outlast.programs.api.steps.sized_iterator import SizedIterator
from outlast.programs.api.steps.step_driver import StepDriver
from outlast.programs.api.steps.step_sequence import StepSequence
from outlast.programs.effects.background_work import awaiting_background_work
from outlast.programs.effects.diverted_writes import diverting_writes
from outlast.programs.state.tracking.objects import LoopNumber


class Epoch(LoopNumber):
    """One pass over the data. It is also an `int`: the epoch's number."""

    _loop: "EpochLoop"

    def steps(self, variables: Callable[[], Any] | None = None) -> SizedIterator[tuple[int, Step]]:
        """Yield the epoch's remaining steps, each with its index in the epoch, which counts from 0.

        The `len` of the result is the number of steps in a whole epoch, also after a restart in mid-epoch.

        Args:
            variables: Like `variables` of `outlast.run`, for variables that the script initializes in each epoch:
                `lambda: (hidden, total_loss)`.
        """
        return SizedIterator(self._loop.steps(variables), self._loop.steps_per_epoch)

    def __iter__(self) -> Iterator[Any]:
        raise UserError("an epoch can't be iterated: expected `for i, step in epoch.steps()`")

    @property
    def is_leader(self) -> bool:
        """The same as `run.is_leader`."""
        return self._loop.is_leader()


class EpochLoop:
    """Divides a run's steps into epochs.

    Args:
        loop: The run's workload.
        sequence: The run's steps.
        driver: Drives the steps.
        feed: The run's data.
        variables: Holds the variables of the current epoch.
        is_leader: Returns `run.is_leader`.
    """

    def __init__(
        self,
        loop: CustomLoop,
        sequence: StepSequence,
        driver: StepDriver,
        feed: BatchFeed,
        variables: ScriptVariables,
        is_leader: Callable[[], bool],
    ) -> None:
        self._loop = loop
        self._sequence = sequence
        self._driver = driver
        self._feed = feed
        self._variables = variables
        self.is_leader = is_leader
        self._until_restored = ExitStack()
        self._until_steps = ExitStack()
        self._until_head_ends = ExitStack()
        self._number = -1
        self._has_jumped = False
        self._has_steps = False

    def epochs(self, start: int) -> Iterator[Epoch]:
        """Yield the remaining epochs, numbered from `start`."""
        feed = self._feed
        sequence = self._sequence
        tracker = self._loop.tracker
        tracker.restores_itself = False
        step = sequence.advance()
        while step is not None:
            previous, (self._number, index) = self._number, feed.position(step)
            if sequence.is_past_last_epoch(self._number):
                sequence.leave()
                break
            self.restore()
            if index and not (step.is_extra and self._number == previous):  # extra steps may follow the last tail
                self._save()
                self._protect_files()
            else:
                self._variables.forget()
            tracker.restore(self._number)
            if feed.epoch_steps != 1 and not sequence.is_stopping:
                self._until_steps.enter_context(tracker.opening_code(self._number))
            self._loop.seed(EPOCH, self._number)
            epoch = Epoch(self._number + start)
            epoch._loop = self
            self._has_jumped = False
            self._has_steps = True
            yield epoch
            if self._has_steps:
                raise UserError(
                    f"epoch {epoch} ended without a loop over its steps: expected `for i, step in epoch.steps()` in "
                    "place of the loop over the loader, and in it `for batch in step`"
                )
            step = sequence.current if self._has_jumped else self._end_epoch()
        self.restore()
        tracker.restore()

    def steps_per_epoch(self) -> int:
        """Return the number of steps that `len(loader)` implies. Like that, raise `TypeError` if it is unknown."""
        return self._feed.epoch_steps or math.ceil(len(self._feed.data) / self._feed.microbatches)

    def steps(self, variables: Callable[[], Any] | None) -> Generator[tuple[int, Step]]:
        """Yield the remaining steps of the current epoch, each with its index."""
        feed = self._feed
        sequence = self._sequence
        if not self._has_steps:
            raise UserError("epoch.steps() was called twice in one epoch: expected one loop over its steps")
        step = sequence.current
        tracker = self._loop.tracker
        self._has_steps = False
        self._loop.side_effects.watch_loop()
        tracker.program.skip_variables(variables)
        self._until_steps.close()
        if sequence.is_repeating:
            self.restore()
            if files := self._loop.engine.launcher.files:
                files.arrive_again(self._loop.engine.ranks)
            feed.enter(self._number)
            tracker.restore()
        while step is not None:
            self._variables.bind(variables)
            self._loop.seed(step, TOP)
            yield feed.position(step)[1] // feed.microbatches, step
            sequence.end_update()
            if sequence.is_last_of_epoch():
                return
            step = sequence.advance()
            if step is not None and not feed.continues(self._number, step):
                break
            if step is not None:
                tracker.restore()
        self._has_jumped = True
        self._save()

    def _end_epoch(self) -> Step | None:
        """Move to the first step of the next epoch. If the script left a step before training on it, that is reused."""
        step = self._sequence.end_epoch(self._number)
        if self._feed.is_in_epoch(self._number):  # the run ends here, and a longer one needs the epoch's variables
            self._loop.tracker.program.frames.keep()
        else:
            self._variables.forget()
        return self._sequence.advance() if step is None else step

    def _save(self) -> None:
        if not self._sequence.is_repeating:
            # The epoch's variables are held until the script names them again, even if it hasn't changed them.
            self._until_restored.enter_context(self._loop.state.repeating(loads_all=True))
            self._sequence.is_repeating = True

    def _protect_files(self) -> None:
        """Keep an epoch's head, which has run before, from changing files."""
        engine = self._loop.engine
        if engine.launcher.files:
            self._until_head_ends.enter_context(diverting_writes(engine.run_dir))
            self._until_head_ends.enter_context(awaiting_background_work())

    def close(self) -> None:
        """Let the script write files again, if it has left the run in such a head."""
        self._until_head_ends.close()

    def restore(self) -> None:
        """Undo the changes of a head or tail that the loaded state already included, if the script has run one."""
        self.close()
        if self._sequence.is_repeating:
            self._until_restored.close()
            self._sequence.is_repeating = False
            self._driver.assign_loaded(in_step=self._sequence.current is not None)
