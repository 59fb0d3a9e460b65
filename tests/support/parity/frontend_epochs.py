"""Programs as epoch loops over a `DataLoader`, with plain backward passes. One script runs with and without outlast."""

import math
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

import outlast
from parity.frontend_run import begin_step, end_step, step_scheduler, update, zero_grad
from parity.programs import STEPS, Program
from parity.traces import Checker, Recorder
from parity.workload import Workload


class PlainStep(int):
    """A step's number and its batches."""

    batches: list[Any]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.batches)


class PlainRun:
    """The loops of a script without outlast, in the shape of `outlast.run`. It is also each of its epochs."""

    def __init__(self, *objects: Any, data: DataLoader, microbatches: int, steps: int | None, **unused: Any) -> None:
        self.loader, self.microbatches, self.limit, self.step = data, microbatches, steps, 0

    def epochs(self) -> Iterator["PlainRun"]:
        while self.step != self.limit:
            yield self

    def steps(self, variables: Any) -> Iterator[tuple[int, PlainStep]]:
        iterator = iter(self.loader)
        for i in count():
            if self.step == self.limit or not (batches := [*islice(iterator, self.microbatches)]):
                return
            self.step += 1
            step = PlainStep(self.step)
            step.batches = batches
            yield i, step


def _script(workload: Workload, open_run: Callable[..., Any]) -> None:
    program, factor, step_loss = workload.program, 1.0, 0.0
    carries = program.variables and program.microbatches == 1  # otherwise each microbatch has its own copy
    with open_run(
        *workload.stateful_objects(),
        data=DataLoader(workload.dataset(), program.batch_size),
        epochs=STEPS + 1,
        steps=None if program.breaks == "run" else STEPS,
        microbatches=program.microbatches,
        variables=lambda: (factor, step_loss),
    ) as run:
        for epoch in run.epochs():
            hidden, is_over = torch.zeros(()), False
            for i, step in epoch.steps(variables=lambda: hidden):  # noqa: B023
                begin_step(workload, int(step))
                for phase in range(program.phases):
                    if phase:
                        zero_grad(workload)
                    key, losses = int(step) + phase / 2, []
                    for batch in step:
                        total, targets = workload.loss(key, **batch)
                        loss = total / targets * (factor - hidden) / program.microbatches
                        workload.scaler.scale(loss).backward()
                        losses.append(loss.item())
                        if carries:
                            hidden = loss.detach().float().cos() / 4
                    step_loss = update(workload, key, math.fsum(losses) if isinstance(step, PlainStep) else step.loss)
                end_step(workload, int(step), step_loss)
                if program.variables:
                    factor *= 0.9
                is_over = program.breaks == "run" and step == STEPS
                if is_over or (program.breaks == "epoch" and i == 1):
                    break
            if program.schedules_epochs:
                step_scheduler(workload, step_loss)
            if is_over:
                break
    workload.observer.finish()


def train(program: Program, recorder: Recorder, folder: Path) -> None:
    """Train under `outlast.run`."""
    _script(Workload(program, recorder), partial(outlast.run, str(folder), **program.run_options))


def train_plain(program: Program, checker: Checker, folder: Path) -> None:
    """Train in plain PyTorch."""
    _script(Workload(program, checker), lambda *objects, **options: nullcontext(PlainRun(*objects, **options)))
