"""Tells the run when Lightning validates, and with what results. Uses private names of Lightning.

It wraps the validation loop, because a callback sees the results only mixed with the training metrics.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from outlast.core.events.phase_clock import timed_as
from outlast.frameworks.interface import IntegrationRun
from outlast.frameworks.monitors import monitor_of_lightning
from outlast.lightning.attributes import UserAttributes
from outlast.lightning.logs.leader import LeaderRole
from outlast.lightning.step_cursor import StepCursor
from outlast.lightning.validation import DividedValidation
from outlast.utils.patching import replaced


class ValidationReporter:
    """Announces the validations of a `fit` to the run, has the groups divide each one, and reports its metrics.

    Args:
        trainer: Lightning's trainer.
        run: Its run.
        cursor: Holds the open step.
        attributes: Has the watcher of what a batch may change.
        leader_role: Shares the metrics that only the main process logs.
        accumulation: The number of batches in a full step.
    """

    def __init__(
        self,
        trainer: Any,
        run: IntegrationRun,
        cursor: StepCursor,
        attributes: UserAttributes,
        leader_role: LeaderRole,
        accumulation: int,
    ) -> None:
        self._trainer = trainer
        self._run = run
        self._cursor = cursor
        self._attributes = attributes
        self._leader_role = leader_role
        self._accumulation = accumulation

    def install(self, cleanup: ExitStack) -> None:
        """Wrap Lightning's validation loop until `cleanup` is closed."""
        self._run.expect_evaluations(self._next_validation)
        loop = self._trainer.fit_loop.epoch_loop.val_loop
        cleanup.enter_context(replaced(loop, "run", partial(self._validate, loop.run)))

    def _next_validation(self, step: int) -> int:
        """Return the step after which Lightning validates next, given the one that has just been made, or 0."""
        trainer = self._trainer
        progress = trainer.fit_loop.epoch_loop.batch_progress
        interval = trainer.val_check_batch if trainer.enable_validation else None
        if not isinstance(interval, int) or interval < 1:  # a time, or a stream of unknown length
            return 0
        done = progress.total.ready if trainer.check_val_every_n_epoch is None else progress.current.ready
        return step + math.ceil((interval - done % interval) / self._accumulation)

    @timed_as("evaluating")
    def _validate(self, validate: Callable[[], list[dict[str, Any]]]) -> list[dict[str, Any]]:
        """Run Lightning's validation loop, and report the metrics of its loaders to the run."""
        self._run.forbid_abandoning()  # it may come between two batches of a step, and its hooks can't be undone
        with DividedValidation(self._trainer, self._attributes.watcher, self._run).installed():
            with self._leader_role.sharing_metrics(self._run):
                results = validate()
        self._report({name: value for result in results for name, value in result.items()})
        return results

    def _report(self, metrics: dict[str, Any]) -> None:
        trainer = self._trainer
        cursor = self._cursor
        if not metrics or cursor.step is None or trainer.sanity_checking:
            return
        step = cursor.step if cursor.is_manual else cursor.num_counted  # the open step may still be accumulating
        self._run.report_evaluation(step, metrics, *monitor_of_lightning(trainer, metrics))
