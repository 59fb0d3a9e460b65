"""Emits the events of a script's steps, with the loss that it has passed to `backward`, without waiting for a GPU."""

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from outlast.core.events import EventLog, kinds
from outlast.programs.loops.cursor import LoopPosition
from outlast.programs.loops.progress import ProgressEstimator
from outlast.programs.loops.trainer_adapters import TrainerAdapter


@dataclass(frozen=True)
class _Report:
    """A step whose loss may still be on its way to the host, until `is_copied` has happened."""

    step: int
    loss: Tensor | None
    is_copied: torch.cuda.Event | torch.Event | None
    lr: float | None
    seconds: float
    progress: kinds.LoopFields


class StepReporter:
    """Emits a step's events once its loss is on the host. To their readers, a step consists of one microbatch.

    Args:
        events: This process's event log.
        trainer: Knows how long the training will be, if a trainer has the loops.
    """

    def __init__(self, events: EventLog, trainer: TrainerAdapter) -> None:
        self._events = events
        self._progress = ProgressEstimator(trainer.read_plan)
        self._pending = deque[_Report]()
        self._ended_at = time.perf_counter()

    def restart_clock(self) -> None:
        """Exclude the time so far from the next step's."""
        self._ended_at = time.perf_counter()

    def note_length(self, depth: int, length: int | None) -> None:
        """Note how many items a loop that is about to begin is expected to get."""
        self._progress.lengths[depth] = length

    def add(self, step: int, loss: Tensor | None, lr: float | None, positions: Sequence[LoopPosition]) -> None:
        """Report a step that has just ended in some open loops, now or during a later call."""
        is_copied = None
        if loss is not None and loss.is_cuda:
            stream = torch.cuda.current_stream(loss.device)
            loss = loss.to("cpu", non_blocking=True)
            is_copied = stream.record_event()
        began_at, self._ended_at = self._ended_at, time.perf_counter()
        seconds = round(self._ended_at - began_at, 6)
        progress = self._progress.on_step(step, positions, seconds)
        self._pending.append(_Report(step, loss, is_copied, lr, seconds, progress))
        while self._pending and ((event := self._pending[0].is_copied) is None or event.query()):
            self._emit(self._pending.popleft())

    def flush(self) -> None:
        """Wait for the losses of all steps so far, and report them."""
        while self._pending:
            report = self._pending.popleft()
            if report.is_copied:
                report.is_copied.synchronize()
            self._emit(report)

    def _emit(self, report: _Report) -> None:
        step = report.step
        samples = [step - 1, step]
        no_hash = "0" * 12
        self._events.emit("unit", step=step, unit=0, samples=samples, tokens=1, hash=no_hash, seconds=report.seconds)
        self._events.emit(
            "commit",
            step=step,
            loss=0.0 if report.loss is None else report.loss.item(),
            lr=report.lr,
            grad_norm=None,
            tokens=1,
            data=no_hash,
            samples=samples,
            units=1,
            loss_hashes="0000",
            skipped=None,
            seconds=report.seconds,
            **report.progress,
        )
