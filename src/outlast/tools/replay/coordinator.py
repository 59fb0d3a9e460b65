"""The coordinator of a replay: it computes every microbatch, never leads, and ends the process after a given step.

It takes the place of the run's own coordinator, so no front end needs to know about replays. It accepts another
platform or a changed source file, because equal results prove that the difference doesn't matter.
"""

import json
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import NoReturn

import torch

from outlast.config import Settings
from outlast.core.checkpoint.writer import write_checkpoint_files
from outlast.core.engine.engine import Engine
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.rescaling import accumulate_locally
from outlast.core.engine.step_plan import StepPlan
from outlast.core.engine.tasks import Task
from outlast.core.gradients.interface import mean_gradient_hash
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_identity import CODE, CODEC
from outlast.errors import EXIT_OK, UserError
from outlast.programs.api.checks.parity import PARITY
from outlast.programs.loops.step_record import DATA
from outlast.programs.state.tracking.ownership import summarize
from outlast.tools.replay.inspection import StepInspector
from outlast.tools.replay.request import DONE, READY, ReplayRequest

INCARNATION = "replay"


def on_this_host[S: Settings](config: S, request: ReplayRequest) -> S:
    """Return settings that train in the scratch directory, without peers."""
    return replace(
        config,
        job=replace(config.job, run_dir=str(request.scratch_run_dir)),
        training=replace(config.training, threads=request.threads or config.training.threads),
        checkpoint=replace(config.checkpoint, enable=True),
        fault_tolerance=type(config.fault_tolerance)(codec=request.trajectory.get(CODEC, "")),
    )


def recorded_fault_tolerance(config: Settings, request: ReplayRequest) -> Settings:
    """Return a config with the run's number of groups, which decides whether microbatches may write buffers."""
    settings = replace(config.fault_tolerance, enable=request.groups > 0, group_size=request.groups or 1)
    return replace(config, fault_tolerance=settings)


class ReplayCoordinator(LocalCoordinator):
    """A `Coordinator` that recomputes recorded steps, for any front end.

    Args:
        engine: The engine, which is not attached yet.
        request: What to compute.
        inspector: Creates the inspector of the last step, given the engine and the path of a tokenizer.
        config_text: The `config.toml` of the checkpoint, if one is written.
    """

    is_leader = False

    def __init__(
        self,
        engine: Engine,
        request: ReplayRequest,
        inspector: Callable[[Engine, str], StepInspector],
        config_text: str,
    ) -> None:
        super().__init__(engine)
        self._request = request
        self._inspector = inspector
        self._config_text = config_text
        if request.threads:  # a script may have chosen a number that `outlast.run` then replaced
            torch.set_num_threads(request.threads)
        # A script's own store and load_step must not take effect. Changed code and data show in the results.
        checkpoint = type(engine.config.checkpoint)(allow_change=(*request.allow_change, CODE, DATA, PARITY))
        engine.override_settings(replace(recorded_fault_tolerance(engine.config, request), checkpoint=checkpoint))

    def __enter__(self) -> "ReplayCoordinator":
        engine = self.engine
        engine.events.emit(READY, trajectory=engine.fingerprint())
        engine.begin_replay(self._request.trajectory)
        training = replace(engine.config.training, max_skipped_steps=sys.maxsize)  # the run may have ended by it
        engine.override_settings(replace(engine.config, training=training))
        return self

    def __iter__(self) -> Iterator[StepPlan]:
        engine = self.engine
        request = self._request
        if request.checks_start:
            engine.events.emit("digest", step=engine.step, sha256=engine.digest())
        if request.output and engine.step < request.end:
            self._reject_main_values()
        while engine.step < request.end:
            if not engine.has_next_step():
                raise UserError(f"the program ends at step {engine.step}, but the run continued")
            is_inspected = request.inspects and engine.step + 1 == request.end
            yield StepPlan(partial(self._tasks, is_inspected), engine.step + 1)
        if request.output:
            self._write_checkpoint()
        self._exit()

    def result_of_leader(self, name: str, own: bytes) -> bytes | None:
        return None

    def _reject_main_values(self) -> None:
        """Raise a `UserError` if the checkpoint would have outdated values of the main process."""
        if names := self.engine.workload.main_process.value_names():
            raise UserError(
                f"only the main process changes {summarize(names)}, and a replay has none, so step {self._request.end} "
                f"would get the values of step {self.engine.step}: choose a step that has a checkpoint"
            )

    def _tasks(self, is_inspected: bool, plan: StepPlan) -> Iterator[Task]:
        engine = self.engine
        engine.workload.accumulator.always_hashes = True
        if is_inspected:
            inspector = self._inspector(engine, self._request.tokenizer)
            yield from accumulate_locally(engine, plan, inspector.tasks, engine.reduce_gradients)
            assert plan.totals is not None
            found = inspector.findings(plan.totals)
            if engine.ranks.rank == 0:
                self._request.inspection_file.write_text(json.dumps(found))
        else:
            yield from next(engine.sync.local_steps()).tasks(plan)
        assert plan.totals is not None
        plan.commit_fields = {"gradient": mean_gradient_hash(engine.ranks.all(plan.totals.hash))}

    def _write_checkpoint(self) -> None:
        engine = self.engine
        request = self._request
        tensors, metadata = engine.checkpoint_state()
        state = json.dumps({**metadata, **request.metadata}, indent=1, sort_keys=True) + "\n"
        texts = {"state.json": state, "config.toml": self._config_text}
        checkpoint_files.checkpoints_dir(request.output).mkdir(parents=True, exist_ok=True)
        write_checkpoint_files(request.output, engine.step, tensors, texts, engine.ranks.apart())

    def _exit(self) -> NoReturn:
        """End the process at once, because the rest of the program and its `finally` blocks may save the model."""
        self.engine.ranks.any(False)  # a barrier
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        self.engine.events.emit(DONE)
        os._exit(EXIT_OK)
