"""Programs as custom training loops."""

import math
from pathlib import Path

from torch.optim import Optimizer

import outlast
from parity.programs import STEPS, Program
from parity.traces import Checker, Recorder
from parity.workload import Workload, count_targets


def train(program: Program, recorder: Recorder, folder: Path) -> None:
    """Train under `outlast.run`."""
    workload = Workload(program, recorder)
    options = {"steps": STEPS, "microbatches": program.microbatches, **program.run_options}
    with outlast.run(str(folder), *workload.stateful_objects(), **options) as run:
        for step in run:
            begin_step(workload, int(step))
            for unit in step:
                total, count = workload.loss(int(step), **workload.batch(unit.samples(program.batch_size)))
                loss, weight = total / max(count, 1), count if program.weighted else 1
                if workload.scaler.is_enabled():
                    if weight:
                        workload.scaler.scale(loss).backward()
                    unit.count(loss, weight)
                else:
                    unit.backward(loss, weight)
            end_step(workload, int(step), update(workload, int(step), step.loss))
    recorder.finish()


def train_plain(program: Program, checker: Checker, folder: Path) -> None:
    """Train in plain PyTorch."""
    workload = Workload(program, checker)
    for step in range(1, STEPS + 1):
        begin_step(workload, step)
        batches = workload.batches_of(step)
        weights = [count_targets(batch["labels"]) if program.weighted else 1 for batch in batches]
        losses = []
        for batch, weight in zip(batches, weights, strict=True):
            total, count = workload.loss(step, **batch)
            if weight:
                loss = total / max(count, 1)
                checker.weight = weight / sum(weights)
                workload.scaler.scale(loss).backward()
                losses.append(loss.item() * checker.weight)
        end_step(workload, step, update(workload, step, math.fsum(losses)))
    checker.finish()


def begin_step(workload: Workload, step: int) -> None:
    """Run what precedes a step's microbatches."""
    workload.on_step_begin(step)
    if workload.program.zero_grad == "before":
        zero_grad(workload)


def update(workload: Workload, key: float, loss: float) -> float:
    """Clip and apply the gradient. Return the loss that the record has."""
    program, scaler = workload.program, workload.scaler
    optimizers = [o for o in workload.optimizers if not scaler.is_enabled() or _has_gradients(o)]
    for optimizer in optimizers:
        scaler.unscale_(optimizer)
    workload.clip()
    loss = workload.observer.before_update(key, loss)
    if program.handwritten:
        for param in workload.params.values():
            if param.grad is not None:
                param.data.add_(param.grad, alpha=-workload.lr)
    else:
        for optimizer in optimizers:
            scaler.step(optimizer, *[lambda: loss] * (program.optimizer == "LBFGS"))
    scaler.update()
    return loss


def end_step(workload: Workload, step: int, loss: float) -> None:
    """Run what follows a step's last update."""
    if not workload.program.schedules_epochs:
        step_scheduler(workload, loss)
    workload.on_step_end(step)
    if workload.program.zero_grad != "before":
        zero_grad(workload)


def step_scheduler(workload: Workload, loss: float) -> None:
    if workload.scheduler:
        workload.scheduler.step(*[loss] * (workload.program.scheduler == "ReduceLROnPlateau"))


def zero_grad(workload: Workload) -> None:
    for owner in workload.modules if workload.program.handwritten else workload.optimizers:
        owner.zero_grad(set_to_none=workload.program.zero_grad != "in_place")


def _has_gradients(optimizer: Optimizer) -> bool:
    return any(param.grad is not None for group in optimizer.param_groups for param in group["params"])
