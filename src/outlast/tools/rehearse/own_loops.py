"""Rehearses a script that has its own loops, and compares it bit for bit with the plain script; see `programs/loops/`.

Such a script has no peers, and so no coordinator that could inject the faults. A hook on its optimizers does.
"""

import os
import signal
import time
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NoReturn

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from outlast.config import Settings
from outlast.config.context.loop_plan import LoopPlan
from outlast.config.settings import with_values
from outlast.config.sources.precedence import Origin
from outlast.core.checkpoint.state_dict import fast_digest
from outlast.core.events import EventLog
from outlast.core.parallel import Ranks
from outlast.core.parallel.devices import use_script_device
from outlast.errors import EXIT_STOPPED
from outlast.launch.rank.main import read_plan
from outlast.programs.loops.training import ScriptTraining
from outlast.tools.rehearse.request import STATE, VICTIM, RehearsalRequest
from outlast.tools.replay.session import MIN_STALL_S
from outlast.utils.files.own_writes import own_writes
from outlast.utils.processes.rank_env import RankEnv

_kernels = ExitStack()
"""Keeps the selected kernels for the life of the process."""


def rehearse_own_loops(request: RehearsalRequest, values: dict[str, Any]) -> dict[str, Any]:
    """Install a rank's hooks. Return its plan with a checkpoint two steps before the kill, which so is verified too."""
    plan = read_plan(values)
    UpdateReporter(request, plan.config)
    if request.plain_updates:
        plan = replace(plan, loops=LoopPlan(hides_rank=request.hides_rank))
    settings = {"checkpoint.interval": request.kill_after or request.last_step, "checkpoint.async_mode": "disabled"}
    origins = {**plan.origins, **dict.fromkeys(settings, Origin.FLAG)}
    return replace(plan, config=with_values(plan.config, settings), origins=origins).to_dict()


class UpdateReporter:
    """Emits a hash of rank 0's weights after each update, causes the faults, and ends the process after the last step.

    Args:
        request: The rehearsal's request.
        config: The run's settings.
    """

    def __init__(self, request: RehearsalRequest, config: Settings) -> None:
        self._request = request
        self._is_first_rank = RankEnv.from_env().rank == 0
        self._events = EventLog(request.run_dir, f"rehearsal.{uuid.uuid4().hex[:8]}", group=VICTIM)
        self._training: ScriptTraining | None = None
        self._num_updates = 0
        self._is_stopping = False
        register_optimizer_step_post_hook(self._after_update)
        if request.plain_updates:
            _select_kernels_when_training(config)
        else:
            self._watch_training()

    def _watch_training(self) -> None:
        start = ScriptTraining.start

        def note_start(training: ScriptTraining) -> None:
            self._training = training
            start(training)

        for name, method in (("start", note_start), ("finish", lambda *_: self._end())):
            setattr(ScriptTraining, name, method)

    def _after_update(self, optimizer: Optimizer, *_: object) -> None:
        request = self._request
        training = self._training
        if training and (training.cursor.is_returning or training.steps_after_stop):
            return
        step = training.step + 1 if training else 0
        if step > request.last_step:
            self._end()
        self._num_updates += 1
        if not self._is_first_rank:
            return
        weights = {f"{i:09}": p for i, p in enumerate(p for group in optimizer.param_groups for p in group["params"])}
        self._events.emit(STATE, step=step, is_last=False, update=fast_digest(weights, Ranks()))
        if self._num_updates == request.plain_updates:
            self._end()
        elif 0 < request.kill_after < step - 2 and not request.kill_marker.exists():
            with own_writes():  # a restart undoes the program's files
                request.kill_marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif 0 < request.stop_after <= step and not self._is_stopping:
            self._is_stopping = True
            signal.raise_signal(signal.SIGTERM)

    def _end(self) -> NoReturn:
        """Wait until the launch is ended, because the code after the loop must not run."""
        if self._is_first_rank:
            self._events.emit(STATE, step=0, is_last=True)
        time.sleep(MIN_STALL_S)
        os._exit(EXIT_STOPPED)


def _select_kernels_when_training(config: Settings) -> None:
    """Give a plain script the kernels of a launched one, from its first forward pass with gradients."""
    training = config.training

    def select(module: torch.nn.Module, _: Sequence[Any]) -> None:
        if torch.is_grad_enabled():
            hook.remove()
            device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
            _kernels.push(use_script_device(device, training.deterministic, training.require_deterministic, [module]))

    hook = register_module_forward_pre_hook(select)
