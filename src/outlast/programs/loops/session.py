"""Opens and closes the engine of one training of a script: its settings, its event log, its signals and its end."""

import time
from collections.abc import Collection
from contextlib import ExitStack
from functools import partial
from typing import Any, cast

from outlast.config.context.launch_context import launch_context, training_suffix
from outlast.core.engine.engine import Engine
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.synchronous import Synchronous
from outlast.core.engine.workload import TrainState, Workload, WorkSpec
from outlast.core.events import SCRIPT_TRAINER
from outlast.core.gradients.interface import Accumulator, Totals
from outlast.core.lifecycle.outcome import outcome_of
from outlast.core.parallel import Ranks
from outlast.errors import EXIT_OK, EXIT_STOPPED, UserError
from outlast.programs.api.run import open_events
from outlast.programs.api.run_settings import RunSettings
from outlast.programs.engine_setup import describe_launcher
from outlast.programs.job_setup import describe_job
from outlast.programs.loops.datasets import describe_datasets
from outlast.utils.processes.signals import install_graceful_stop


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
    """

    def __init__(self, settings: RunSettings, ranks: Ranks) -> None:
        self._settings = settings
        incarnation = launch_context.incarnation + training_suffix(launch_context.training)
        events = open_events(settings.config, incarnation, ranks)
        self.engine = Engine(settings.config, events, ranks, LocalCoordinator, describe_launcher())
        self.until_closed = ExitStack()
        self.until_closed.callback(install_graceful_stop(self.engine.stop))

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
        engine.resume(describe_job(engine, partial(describe_datasets, packages)))
        engine.check_disk_space(engine.tensors())

    def start(self, num_parameters: int) -> None:
        """Log the start, and get the files that the script had written by its checkpoint."""
        self.engine.emit_start(SCRIPT_TRAINER, 1, num_parameters, self._settings.config.total_steps)

    def reopen(self) -> None:
        """Undo the end of the run, which loading its last checkpoint has set."""
        self.engine.override_settings(self._settings.config)

    def store_last_step(self, uploads: bool = True) -> None:
        """Write a checkpoint of the last step, wait for its upload unless told not to, and mark a finished run."""
        marker: dict[str, Any] = {"time_s": time.time(), "leader": launch_context.group}
        self.engine.finish(uploads=uploads, **marker)

    def close(self, error: BaseException | None) -> None:
        """Log the outcome of a training that an error has ended, or that is finished."""
        engine = self.engine
        outcome = outcome_of(error)
        if isinstance(error, UserError) and outcome.code != EXIT_STOPPED:
            engine.events.emit("refused", reason=outcome.reason)
        launch_context.run_exit_code = outcome.code
        launch_context.has_finished = outcome.code == EXIT_OK
        self.until_closed.close()
        engine.events.emit("exit", code=outcome.code, step=engine.step, reason=outcome.reason)
        engine.events.close()
        if outcome.code == EXIT_OK and launch_context.script_end:
            launch_context.script_end.choose(engine, True)
