"""What a Lightning run checks and restores when it is started again."""

import os
import re
import signal
from pathlib import Path
from typing import Any

import lightning as L
import pytest
import torch
import torchmetrics
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.lightning import survive


class Chunks(IterableDataset):
    def __init__(self, module: L.LightningModule) -> None:
        self.module = module

    def __iter__(self) -> Any:
        generator = torch.Generator().manual_seed(self.module.global_step)
        for _ in range(6):
            yield torch.randn(4, generator=generator) + 0.1 * self.module.global_step


class Module(L.LightningModule):
    def __init__(self, weights: list[float], stop: int) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(4, 4), nn.Linear(4, 2)
        self.class_weights, self._stop, self.num_batches = torch.tensor(weights), stop, 0

    def on_train_start(self) -> None:
        self.body.register_forward_hook(lambda _, __, output: 2 * output)
        if self.trainer.is_global_zero:
            self.file = Path(self.trainer.default_root_dir, "log").open("a" if self.global_step else "w")  # noqa: SIM115

    def on_train_end(self) -> None:
        with self.file:
            self.file.write("ended\n")

    def on_train_epoch_start(self) -> None:
        self.scale = 1 / (self.current_epoch + 2)

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        return (self.head(self.body(x)).square() * self.class_weights).mean() * self.scale

    def on_train_batch_end(self, *_: Any) -> None:
        self.num_batches += 1
        if self.global_step == self._stop:
            os.kill(os.getpid(), signal.SIGTERM)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.head.parameters(), 0.1)


class Unfreezing(L.pytorch.callbacks.BaseFinetuning):
    def freeze_before_training(self, module: Any) -> None:
        self.freeze(module.body)

    def finetune_function(self, module: Any, epoch: int, optimizer: Any) -> None:
        if epoch == 1:
            self.unfreeze_and_add_param_group(module.body, optimizer)


class LateObjects(L.Callback):
    metric = copy = None

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self.metric is None:
            self.metric, self.copy = torchmetrics.MeanMetric(), Module([1.0], -1)
        self.metric.reset()
        assert self.metric(1.0) == 1 and self.copy.dtype == torch.float32


def fit(directory: Path, weights: Any = (1.0, 1.0), stop: int = -1, callback: Any = Unfreezing) -> tuple[Any, ...]:
    torch.manual_seed(0)
    module = Module([*weights], stop)
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "callbacks": [callback()]}
    trainer = L.Trainer(
        default_root_dir=directory, max_epochs=3, accumulate_grad_batches=2, accelerator="cpu", **options
    )
    survive(trainer).fit(module, DataLoader(Chunks(module)))
    values = module.head(module.body(torch.ones(4))).tolist()
    return values, trainer.global_step, module.scale, module.num_batches, len(trainer.optimizers[0].param_groups)


def test_a_finished_run_is_returned_only_for_the_same_loss(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    expected = fit(tmp_path)
    assert fit(tmp_path) == expected
    assert "verified the finished run" in capsys.readouterr().out and (tmp_path / "log").read_text() == "ended\n" * 2
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(tmp_path, (1.0, 9.0))
    assert "holds another experiment" in capsys.readouterr().err


def test_a_stream_of_the_step_and_late_objects_resume(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        fit(tmp_path / "resumed", stop=5, callback=LateObjects)
    assert "warning" not in capsys.readouterr().out
    assert fit(tmp_path / "resumed", callback=LateObjects) == fit(tmp_path / "undisturbed", callback=LateObjects)


class LowestEpoch(L.pytorch.callbacks.ModelCheckpoint):
    def __init__(self) -> None:
        super().__init__()
        self.scores = list[int]()

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        super().on_train_epoch_end(trainer, module)
        self.scores.append(abs(trainer.current_epoch - 1))


class CountingBar(L.pytorch.callbacks.TQDMProgressBar):
    num_batches = 0

    def on_train_batch_end(self, *args: Any) -> None:
        super().on_train_batch_end(*args)
        self.num_batches += 1


def test_what_a_subclass_adds_to_a_checkpoint_callback_or_a_progress_bar_is_restored(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def fit_until(stop: int) -> tuple[list[int], int]:
        torch.manual_seed(0)
        lowest, bar = LowestEpoch(), CountingBar()
        trainer = L.Trainer(
            default_root_dir=tmp_path, max_epochs=4, accelerator="cpu", logger=False, callbacks=[lowest, bar]
        )
        survive(trainer)
        trainer.fit(Module([1.0, 2.0], stop), DataLoader(torch.ones(6, 4), 2))
        return lowest.scores, bar.num_batches

    for stop in (4, 7, 10):
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            fit_until(stop)
    assert fit_until(-1) == ([1, 0, 1, 2], 12)
    assert not re.search(r"warning: (LowestEpoch|CountingBar)", capsys.readouterr().out)


class Validating(L.LightningModule):
    def __init__(self, stop: int) -> None:
        super().__init__()
        self.layer, self._stop = nn.Linear(4, 1), stop

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        return self.layer(x).square().mean()

    def validation_step(self, x: torch.Tensor, index: int, dataloader_idx: int) -> None:
        self.log("output", self.layer(x).mean(), on_step=True)

    def on_train_batch_end(self, *_: Any) -> None:
        if self.global_step == self._stop:
            os.kill(os.getpid(), signal.SIGTERM)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.1)


@pytest.mark.parametrize(("num_sanity_val_steps", "interval"), [(2, 1), (0, 2)])
def test_the_steps_of_validation_batches_continue_in_the_log(
    tmp_path: Path, num_sanity_val_steps: int, interval: int
) -> None:
    def logged_steps(name: str, stop: int = -1) -> list[list[int]]:
        torch.manual_seed(0)
        logger = L.pytorch.loggers.TensorBoardLogger(tmp_path / name, version=0)
        options = {"max_epochs": 4, "accelerator": "cpu", "num_sanity_val_steps": num_sanity_val_steps}
        options["check_val_every_n_epoch"] = interval
        trainer = L.Trainer(default_root_dir=tmp_path / name, logger=logger, enable_progress_bar=False, **options)
        if name != "plain":
            survive(trainer)
        training, *validation = (DataLoader(torch.ones(size, 4)) for size in (3, 2, 1))
        trainer.fit(Validating(stop), training, validation)
        events = EventAccumulator(logger.log_dir).Reload()
        return [[event.step for event in events.Scalars(f"output_step/dataloader_idx_{i}")] for i in range(2)]

    for stop in (6, 8):  # at the end of an epoch, and inside one
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            logged_steps("stopped", stop)
    assert logged_steps("stopped") == logged_steps("plain")


def test_a_second_fit_counts_its_validation_batches_from_zero(tmp_path: Path) -> None:
    def logged_steps(name: str) -> list[int]:
        logger = L.pytorch.loggers.TensorBoardLogger(tmp_path / name, version=0)
        options = {"accelerator": "cpu", "num_sanity_val_steps": 0, "enable_progress_bar": False}
        trainer = L.Trainer(default_root_dir=tmp_path / name, logger=logger, **options)
        if name != "plain":
            survive(trainer)
        model = Validating(stop=-1)
        training, *validation = (DataLoader(torch.ones(size, 4)) for size in (3, 2, 1))
        for num_epochs in (2, 4):
            trainer.fit_loop.max_epochs = num_epochs
            trainer.fit(model, training, validation)
        events = EventAccumulator(logger.log_dir, purge_orphaned_data=False).Reload()
        return [event.step for event in events.Scalars("output_step/dataloader_idx_0")]

    assert logged_steps("surviving") == logged_steps("plain")
