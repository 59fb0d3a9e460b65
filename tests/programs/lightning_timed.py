"""A Lightning program that stops, validates and writes checkpoints by a clock that only its batches advance."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import lightning as L
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning_programs import Interrupts, Plain, fit

from outlast.config.context.launch_context import launch_context


class FakeTime:
    """Stands in for the module `time`."""

    __module__ = "time"  # a class of the program would be restored at a resume
    now_s = 0.0
    batch_s = 10.0

    @classmethod
    def monotonic(cls) -> float:
        return cls.now_s


@contextmanager
def fake_time() -> Iterator[None]:
    """Context manager in which Lightning and the shared clock read `FakeTime`."""
    with (
        mock.patch("outlast.lightning.shared_clock.time", FakeTime),
        mock.patch("lightning.pytorch.callbacks.timer.time", FakeTime),
        mock.patch("lightning.pytorch.callbacks.model_checkpoint.time", FakeTime),
        mock.patch("lightning.pytorch.loops.fit_loop.time", FakeTime),
        mock.patch("lightning.pytorch.loops.training_epoch_loop.time", FakeTime),
        mock.patch("lightning.pytorch.loops.evaluation_loop.time", FakeTime),
    ):
        yield


class Timed(Plain):
    """Takes time to train and to validate, and gets a lower loss weight from each validation."""

    def __init__(self) -> None:
        super().__init__()
        self.validated_at = list[int]()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        FakeTime.now_s += FakeTime.batch_s
        return super().training_step(batch, batch_idx)

    def on_validation_start(self) -> None:
        FakeTime.now_s += 4 * FakeTime.batch_s
        self.validated_at.append(self.global_step)
        self.weight *= 0.9


def fit_timed(directory: Path | None, k: int, max_time_s: int, extra: Any = (), **settings: Any) -> L.Trainer:
    """Train for a time, validating every 25 s and writing a checkpoint every 45 s."""
    timed = {"max_time": {"seconds": max_time_s}, "val_check_interval": {"seconds": 25}, "max_epochs": None}
    periodic = ModelCheckpoint(
        Path(directory or ".") / "periodic", "{step}", save_top_k=-1, train_time_interval=timedelta(seconds=45)
    )
    settings |= {"enable_checkpointing": True, "num_sanity_val_steps": 0}
    with fake_time():
        return fit(Timed, directory, k, extra=[periodic, *extra], **timed, **settings)


if __name__ == "__main__":
    assert launch_context.is_launched
    group = launch_context.group
    FakeTime.now_s, FakeTime.batch_s = 1e4 * group, 3.0 + 4.0 * group
    trained = fit_timed(None, 2, 900, [Interrupts()])
    result = {"steps": trained.global_step, "validated at": trained.lightning_module.validated_at}
    Path(f"result{group}.json").write_text(json.dumps(result))
