"""Trains twice, and describes the objects that each training leaves: `trained_objects.py LIBRARY [survive]`."""

import datetime
import functools
import importlib
import json
import logging
import os
import pickle
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader
from tqdm import tqdm

LIBRARY, CALLS_SURVIVE = sys.argv[1], "survive" in sys.argv
ROWS = torch.linspace(-1, 1, 64).view(16, 4)


def describe(roots: dict[str, Any]) -> dict[str, str]:
    """Return by path the classes of all reachable objects, the values of settings and the code of functions."""
    found, seen, pending = dict[str, str](), set[int](), [*roots.items()]
    for path, value in pending:
        if value is None or isinstance(value, bool | int | str):
            found[path] = repr(value).replace(str(Path.cwd()), "")
        elif isinstance(value, float):
            found[path] = "infinite" if abs(value) == torch.inf else "float"
        elif isinstance(value, types.FunctionType | types.MethodType):
            found[path] = value.__code__.co_qualname
        else:
            found[path] = " ".join(f"{kind.__module__}.{kind.__name__}" for kind in type(value).__mro__)
            if id(value) not in seen and not isinstance(value, type | types.ModuleType | logging.Logger | tqdm):
                seen.add(id(value))
                pending += sorted(((f"{path}.{key}", part) for key, part in parts(value)), key=lambda each: each[0])
    return found


def parts(value: Any) -> Iterator[tuple[Any, Any]]:
    yield from getattr(value, "__dict__", {}).items()
    if isinstance(value, dict):
        yield from ((key if isinstance(key, str) else i, item) for i, (key, item) in enumerate(value.items()))
    elif isinstance(value, list | tuple):
        yield from enumerate(value)
    elif isinstance(value, functools.partial):
        yield "func", value.func
    elif isinstance(value, torch.Tensor):
        yield "hooks", len(value._backward_hooks or ()) + len(value._post_accumulate_grad_hooks or ())


def survive(trainer: Any, package: str) -> None:
    if CALLS_SURVIVE:
        importlib.import_module(f"outlast.{package}").survive(trainer)


if LIBRARY == "lightning":
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))

        def training_step(self, x: torch.Tensor) -> torch.Tensor:
            self.log("loss", loss := self.layers(x).square().mean())
            return loss

        def validation_step(self, x: torch.Tensor) -> None:
            self.log("held_out", self.layers(x).square().mean())

        test_step = validation_step

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.Adam(self.parameters())
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

    def trainings() -> Iterator[tuple[dict[str, Any], bool]]:
        model, loader = Module(), DataLoader(ROWS, batch_size=4, shuffle=True)
        callbacks = [
            pl.callbacks.ModelCheckpoint("kept"),
            pl.callbacks.ModelCheckpoint("hourly", train_time_interval=datetime.timedelta(hours=1)),
            pl.callbacks.EarlyStopping("held_out", min_delta=100, patience=10),
            pl.callbacks.LearningRateMonitor(),
            pl.callbacks.Timer(datetime.timedelta(hours=1)),
            pl.callbacks.TQDMProgressBar(),
        ]
        logger = pl.loggers.CSVLogger("logs")
        options = {"accelerator": "cpu", "accumulate_grad_batches": 2, "log_every_n_steps": 1}
        options["devices"] = int(os.environ.get("WORLD_SIZE", 1))
        trainer = pl.Trainer(max_epochs=2, callbacks=callbacks, logger=logger, **options)
        survive(trainer, "lightning")
        for trainer.fit_loop.max_epochs in (2, 4):
            trainer.fit(model, loader, DataLoader(ROWS, batch_size=8))
            roots = {"trainer": trainer, "model": model, "callbacks": callbacks, "logger": logger, "loader": loader}
            yield roots | {"optimizer": trainer.optimizers[0]}, trainer.is_global_zero
        assert trainer.test(model, loader)[0]["held_out"] > 0
        trainer.save_checkpoint(f"saved-{os.getpid()}/model.ckpt")

else:
    import transformers

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(4, 4)

        def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": self.layer(labels).square().mean()}

    def trainings() -> Iterator[tuple[dict[str, Any], bool]]:
        model, data = Model(), [{"labels": row} for row in ROWS]
        callbacks = [transformers.EarlyStoppingCallback(10)]
        args = transformers.TrainingArguments(
            "out",
            num_train_epochs=2,
            per_device_train_batch_size=4,
            gradient_accumulation_steps=2,
            eval_strategy="epoch",
            save_strategy="epoch",
            load_best_model_at_end=True,
            report_to="tensorboard",
            use_cpu=True,
        )
        trainer = transformers.Trainer(model, args, train_dataset=data, eval_dataset=data, callbacks=callbacks)
        survive(trainer, "hf")
        for _ in range(2):
            trainer.train()
            roots = {"trainer": trainer, "model": model, "callbacks": callbacks, "args": args}
            yield roots | {"optimizer": trainer.optimizer}, trainer.is_world_process_zero()
        assert trainer.evaluate()["eval_loss"] > 0
        trainer.save_model(f"saved-{os.getpid()}")


torch.manual_seed(0)
for number, (objects, is_main) in enumerate(trainings()):
    # transformers' own trainer can't be pickled once it has trained.
    pickled = pickle.dumps(objects if LIBRARY == "lightning" else [objects[k] for k in ("model", "callbacks", "args")])
    assert b"outlast." not in pickled and pickle.loads(pickled)  # noqa: S301
    if is_main:
        Path(f"objects-{number}.json").write_text(json.dumps(describe(objects)))
