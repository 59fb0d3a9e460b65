"""Runs a script with its own loops in forks of this process, plainly or on `programs/loops/`, without a launcher."""

import json
import logging
import os
import sys
import time
import traceback
import uuid
from collections.abc import Callable, Collection
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NoReturn

import torch._dynamo  # noqa: F401 (the first optimizer imports it, which takes each fork a second)

from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import LoopPlan
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import Settings, with_values
from outlast.config.sources.precedence import Origin
from outlast.config.sources.script_options import ScriptOptions
from outlast.launch.rank.unmodified.plain_loop import reject
from outlast.programs.data.positions.loader_positions import LoaderPositions
from outlast.programs.loops.discovery import LoopFinder, Update
from outlast.programs.loops.instrumentation import instrumenting
from outlast.programs.loops.probes import Probes
from outlast.programs.loops.runtime import LoopRuntime
from outlast.programs.state.tracking.ownership import is_listed
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.log import logger
from outlast.utils.processes.forking import fork
from outlast.utils.user_program import Program

KILLED = 9
_STARTS_AGAIN = 10
PRELUDE = f"""
import copy, hashlib, itertools, os, random, signal, sys
import numpy as np, torch
from torch import nn
from torch.utils.data import DataLoader

torch.manual_seed(1), np.random.seed(2), random.seed(3)

def network(outputs=1):
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, outputs))

class Noisy(torch.utils.data.Dataset):
    def __init__(self, length): self.rows = torch.randn(length, 4)
    def __len__(self): return len(self.rows)
    def __getitem__(self, i): return self.rows[i] + 0.1 * torch.randn(4) * random.random()

def stepped(number=None):
    '''Count an update, and cause a fault after FAULT_AFTER of this process's, or in the run's update FAULT_AT.'''
    os.environ["UPDATES"] = str(int(os.environ.get("UPDATES", 0)) + 1)
    if os.environ["UPDATES"] == os.environ.get("FAULT_AFTER") or str(number) == os.environ.get("FAULT_AT"):
        os.kill(os.getpid(), signal.SIGTERM) if os.environ.get("STOPS") else os._exit({KILLED})

def finish(*values):
    def plain(value):
        if isinstance(value, nn.Module):
            return [getattr(t, "full_tensor", t.cpu)().tolist() for t in value.state_dict().values()]
        return value.tolist() if isinstance(value, torch.Tensor) else value
    text = repr([*map(plain, values), torch.rand(1).item(), random.random(), np.random.rand()])
    if os.environ.get("RANK", "0") == "0":
        with open("result", "w") as file:
            file.write(hashlib.sha256(text.encode()).hexdigest())
"""


@dataclass(frozen=True)
class Outcome:
    """How a process has ended: its exit code, its output, and what it has passed to `finish`, or None."""

    code: int
    output: str
    result: str | None


class Script:
    """A script in a directory of its own, which follows `PRELUDE`.

    Attributes:
        expected: What the plain script passes to `finish`.
        plain_output: What it prints.
        hidden: The variables that the tracker overlooks in later processes, without knowing that it does.
        is_checked: Whether those processes check their resumes.
    """

    def __init__(self, directory: Path, text: str) -> None:
        self.file = directory / "train.py"
        self.cwd = directory / "resumed"
        self.run_dir = directory / "run"
        self.edit(text)
        plain = self._fork(directory / "plain", lambda _: None)
        assert plain.code == 0 and plain.result, plain.output
        self.expected = plain.result
        self.plain_output = plain.output
        self.hidden: list[str] = []
        self.is_checked = True
        found = self._fork(directory / "found", _find_nest)
        assert found.code == 0, found.output
        self._plan_file = directory / "found" / "plan"

    @property
    def plan(self) -> LoopPlan:
        """The script's loops."""
        return LoopPlan.from_dict(json.loads(self._plan_file.read_text()))

    def _start_with(self, plan: LoopPlan) -> NoReturn:
        with own_writes():
            self._plan_file.write_text(json.dumps(asdict(plan)))
        os._exit(_STARTS_AGAIN)

    def edit(self, text: str) -> None:
        """Replace the script."""
        self.file.write_text(PRELUDE + text)

    def run(
        self, interval: int = 1, fault_after: int = 0, stops: bool = False, *, fault_at: int = 0, **settings: Any
    ) -> Outcome:
        """Start or resume the run in a new process, which may be killed or stopped in one of its updates.

        Like a launcher, this starts another process if that asks for one.
        """
        launched_at = time.time()
        values = {"job.run_dir": str(self.run_dir), "checkpoint.interval": interval, **settings}
        values["checkpoint.async_mode"] = "disabled"

        def prepare(stack: ExitStack) -> None:
            os.environ |= {"FAULT_AFTER": str(fault_after), "FAULT_AT": str(fault_at), "STOPS": "1" * stops}
            config = with_values(Settings(), values)
            origins = dict.fromkeys(values, Origin.FLAG)
            options = ScriptOptions(survive=None if self.is_checked else "check=false")
            incarnation = uuid.uuid4().hex[:8]
            launch_context.plan = RankPlan(
                config, incarnation, options=options, origins=origins, launched_at=launched_at
            )
            if self.hidden:
                _hide(self.hidden)
            launch_context.start_again = lambda: os._exit(_STARTS_AGAIN)
            stack.enter_context((loaders := LoaderPositions()).installed())
            runtime = LoopRuntime(self.plan, loaders, Probes((), lambda _: None), self._start_with)
            stack.enter_context(instrumenting(self.plan.nests, runtime, reject))

        outcome = self._fork(self.cwd, prepare)
        while outcome.code == _STARTS_AGAIN:
            following = self._fork(self.cwd, prepare)
            outcome = Outcome(following.code, outcome.output + following.output, following.result)
        return outcome

    def _fork(self, cwd: Path, prepare: Callable[[ExitStack], None]) -> Outcome:
        cwd.mkdir(exist_ok=True)
        result = cwd / "result"
        result.unlink(missing_ok=True)
        log = self.file.with_name("output")
        if not (pid := fork()):
            os._exit(self._run_as_child(cwd, log, prepare))
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return Outcome(code, log.read_text(), result.read_text() if result.exists() else None)

    def _run_as_child(self, cwd: Path, log: Path, prepare: Callable[[ExitStack], None]) -> int:
        try:
            sys.stdout = sys.stderr = log.open("w", buffering=1)
            logger.handlers = [logging.StreamHandler(sys.stdout)]
            os.chdir(cwd)
            vars(launch_context).update(vars(type(launch_context)()))  # an earlier test may have trained
            with ExitStack() as stack:
                prepare(stack)
                stack.enter_context(launch_context.pending_end)
                Program(str(self.file)).run()
        except SystemExit as e:
            return int(e.code or 0)
        except BaseException:
            traceback.print_exc()
            return 1
        return 0


def _hide(variables: Collection[str]) -> None:
    """Make this process's tracker overlook some variables. Unlike `--untracked`, this tells nothing else of them."""
    is_tracked = TrackedProgram.is_tracked
    TrackedProgram.is_tracked = lambda self, name: is_tracked(self, name) and not is_listed(name, variables)


def _find_nest(stack: ExitStack) -> None:
    def on_update(update: Update) -> None:
        Path("plan").write_text(json.dumps(asdict(update.added_to(LoopPlan()))))
        os._exit(0)

    stack.enter_context(LoopFinder(lambda: True, on_update).installed())
