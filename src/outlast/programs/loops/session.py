"""Opens and closes the engine of one training of a script: its settings, its event log, its signals and its end."""

import shutil
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn, cast

from outlast.config.context.launch_context import launch_context, training_suffix
from outlast.core.engine.engine import Engine
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.synchronous import Synchronous
from outlast.core.engine.workload import TrainState, Workload, WorkSpec
from outlast.core.events import SCRIPT_TRAINER
from outlast.core.gradients.interface import Accumulator, Totals
from outlast.core.lifecycle.outcome import Outcome, outcome_of
from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import set_timeout
from outlast.core.run_dir.checkpoint_files import held_dir
from outlast.errors import EXIT_OK, EXIT_STOPPED, UserError, exit_for_error
from outlast.programs.api.run import open_events
from outlast.programs.api.run_settings import RunSettings
from outlast.programs.engine_setup import describe_launcher
from outlast.programs.job_setup import describe_job
from outlast.programs.loops.datasets import describe_datasets
from outlast.utils.processes.signals import install_graceful_stop

EXCEPTION_WAIT_S = 30.0
"""How long a rank that has left its loops with an exception waits for the others to do the same."""
FAILURE_WAIT_S = 600.0
"""How long a rank that has failed waits for its last checkpoint to be written and uploaded."""


class _NoAccumulator:
    """What the engine asks an accumulator if it is never given a microbatch."""

    codec = ""
    divides_microbatches = False
    shares = None


class _ScriptWorkload(Workload):
    """The workload of a script that computes and accumulates its gradients itself."""

    def __init__(self, checkpoint_interval: int) -> None:
        self.spec = WorkSpec(1, 1, is_user_program=True, checkpoint_interval=checkpoint_interval, digest_every=0)
        self._accumulator = cast("Accumulator", _NoAccumulator())

    @property
    def accumulator(self) -> Accumulator:
        return self._accumulator

    def learning_rate(self, step: int) -> None:
        return None

    def on_round(self, metrics: dict[str, float], totals: Totals, seconds: float) -> None:
        raise AssertionError("a script with its own loop is never semi-synchronous")

    def recheck_rate(self) -> float:
        return 0.0


class Session:
    """The engine of a group without peers, from the start of a training until its end. All ranks call it together.

    Args:
        settings: The training's settings.
        ranks: The script's ranks.

    Attributes:
        until_closed: Holds what lasts for the training.
        exception_name: The class of the exception with which the script has ended its training, or "".
    """

    def __init__(self, settings: RunSettings, ranks: Ranks) -> None:
        self._settings = settings
        incarnation = launch_context.incarnation + training_suffix(launch_context.training)
        events = open_events(settings.config, incarnation, ranks)
        self.engine = Engine(settings.config, events, ranks, LocalCoordinator, describe_launcher())
        self.until_closed = ExitStack()
        self.until_closed.callback(install_graceful_stop(self.engine.stop))
        self.exception_name = ""
        self._pending: Outcome | None = None
        """The outcome if that exception is a failure after all, until that is known."""
        self._leaving_ranks = ranks.apart()  # the other ranks may be in any collective when this one leaves
        if self._leaving_ranks.group is not None:
            set_timeout(self._leaving_ranks.group, timedelta(seconds=EXCEPTION_WAIT_S))

    def resume(self, state: TrainState, packages: Collection[str]) -> None:
        """Give a state the newest checkpoint, if there is one.

        `packages` are the installed packages that count as part of the script.

        Raises:
            UserError: The checkpoint doesn't fit, or there is no space for one.
        """
        engine = self.engine
        engine.attach(state, _ScriptWorkload(self._settings.checkpoint_interval), Synchronous)
        for line in self._settings.warnings:
            engine.log(line)
        self._remove_held_checkpoint()  # which a killed process may have left
        engine.resume(describe_job(engine, partial(describe_datasets, packages)))
        engine.check_disk_space(engine.tensors())

    def start(self, num_parameters: int) -> None:
        """Log the start, and get the files that the script had written by its checkpoint."""
        self.engine.emit_start(SCRIPT_TRAINER, 1, num_parameters, self._settings.config.total_steps)

    def reopen(self) -> None:
        """Undo the end of the run, which loading its last checkpoint has set."""
        self.engine.override_settings(self._settings.config)

    def hold_back_end(self, error: BaseException) -> bool:
        """Make the end depend on how the script goes on, if all ranks have raised an exception without a stop.

        The last checkpoint is written now, while the state and the ranks are there. But it replaces no other, and the
        run isn't finished, until the script has succeeded or begun another training. So a script that fails, or is
        killed before then, resumes inside its loops.
        """
        engine = self.engine
        try:
            endings = self._leaving_ranks.all([engine.step, type(error).__name__, engine.stop.requested])
        except RuntimeError:  # another rank has failed, or trains on
            return False
        if engine.stop.requested or any(each != endings[0] for each in endings):
            return False
        self._pending = outcome_of(error)
        engine.checkpoints.writer.holds_back = True
        return True

    def store_last_step(self, uploads: bool = True) -> None:
        """Write a checkpoint of the last step, wait for its upload unless told not to, and mark a finished run."""
        marker: dict[str, Any] = {"time_s": time.time(), "leader": launch_context.group}
        if self.exception_name:
            marker["exception"] = self.exception_name
        is_final = self._pending is None
        self.engine.finish(uploads=uploads and is_final, mark_done=is_final, **marker)

    def fail_with(self, describe: Callable[[], str]) -> NoReturn:
        """Store the last step without marking the run as finished, and then raise a `UserError` with some message."""
        self.engine.finish(uploads=self._pending is None, mark_done=False)  # one that is held back isn't uploaded
        raise UserError(describe())

    def close(self, error: BaseException | None) -> None:
        """Log the outcome of a training that an error has ended, or that is finished, once that is certain."""
        self.until_closed.close()
        if isinstance(error, Exception) and not isinstance(error, UserError) and hasattr(self.engine, "checkpoints"):
            # The next attempt may fail before its first step, and the host may be released after that.
            self.engine.checkpoints.await_stored(FAILURE_WAIT_S)
        if error or not self._pending:
            self._end_with(error)
            return
        launch_context.has_finished = True
        self.engine.ranks.disband()
        launch_context.pending_end.push(lambda kind, error, trace: self._conclude(error))

    def _conclude(self, later_error: BaseException | None) -> None:
        """Finish the run or give up its last checkpoint, given what has ended the code after the exception."""
        failure, self._pending = self._pending, None
        assert failure
        if later_error and not _confirms_end(later_error):
            self._log_end(failure)
            return
        try:
            if self.engine.ranks.rank == 0:
                self.engine.checkpoints.writer.install_held()
                self.store_last_step()
        except UserError as e:
            self._end_with(e)
            raise exit_for_error(e) from None
        self._log_end(outcome_of(None))

    def _end_with(self, error: BaseException | None) -> None:
        outcome = outcome_of(error)
        if isinstance(error, UserError) and outcome.code != EXIT_STOPPED:
            self.engine.events.emit("refused", reason=outcome.reason)
        self._log_end(outcome)

    def _log_end(self, outcome: Outcome) -> None:
        engine = self.engine
        self._remove_held_checkpoint()
        launch_context.run_exit_code = outcome.code
        launch_context.run_error = outcome.reason if outcome.code else ""
        launch_context.has_finished = outcome.code == EXIT_OK
        engine.events.emit("exit", code=outcome.code, step=engine.step, reason=outcome.reason)
        engine.events.close()
        if outcome.code == EXIT_OK and launch_context.script_end:
            launch_context.script_end.choose(engine, True)

    def _remove_held_checkpoint(self) -> None:
        if self.engine.ranks.rank == 0:
            shutil.rmtree(held_dir(self.engine.run_dir), ignore_errors=True)


def _confirms_end(later_error: BaseException) -> bool:
    """Return whether a script that has caught an exception has exited with 0, or was stopped after handling it."""
    if not isinstance(later_error, SystemExit):
        return False
    return not later_error.code or (later_error.code == EXIT_STOPPED and not later_error.__context__)
