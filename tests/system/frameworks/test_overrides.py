"""A method that a subclass overrides runs under outlast if it runs without it."""

import inspect
from pathlib import Path
from typing import Any

import lightning as L
import pytest
import torch
from hf_programs import EVALUATED, Trainer, make
from lightning.pytorch.callbacks import ModelCheckpoint, Timer
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import Precision
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning_programs import Plain, fit

import outlast.hf
import outlast.lightning
from outlast.hf.internals import METHODS
from outlast.lightning.internals import PRIVATE_NAMES

pytestmark = pytest.mark.filterwarnings("ignore")
calls = set[str]()


def overriding(base: type) -> Any:
    """Return a subclass that overrides every method, and adds its name to `calls` when it runs."""

    def override(name: str) -> Any:
        def method(self: Any, *args: Any, **kwargs: Any) -> Any:
            calls.add(name)
            return getattr(base, name)(self, *args, **kwargs)

        method.__signature__ = inspect.signature(getattr(base, name))
        return method

    names = (name for name in dir(base) if inspect.isfunction(inspect.getattr_static(base, name)))
    return type(f"My{base.__name__}", (base,), {name: override(name) for name in names if not name.endswith("__")})


def calls_in(train: Any, *args: Any) -> set[str]:
    calls.clear()
    train(*args)
    return set(calls)


def test_transformers_calls_every_override(tmp_path: Path) -> None:
    def train(directory: str, wrap: Any) -> None:
        settings = {"save_strategy": "epoch", "load_best_model_at_end": True, "num_train_epochs": 2, **EVALUATED}
        wrap(make(tmp_path / directory, cls=overriding(Trainer), **settings)).train()

    expected = calls_in(train, "plain", lambda trainer: trainer)
    assert expected >= {*METHODS} - {"_load_from_checkpoint", "_load_optimizer_and_scheduler"}
    expected.discard("_issue_warnings_after_load")  # the best weights come from memory, so no file's keys are checked
    assert expected - calls_in(train, "survived", outlast.hf.survive) == set()


def test_lightning_calls_every_override(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def train(directory: str, wrap: Any) -> None:
        callbacks = [overriding(ModelCheckpoint)(save_last=True), overriding(Timer)("00:01:00:00")]
        parts = {
            "strategy": overriding(SingleDeviceStrategy)(),
            "plugins": [overriding(Precision)()],
            "logger": overriding(CSVLogger)(tmp_path / directory),
        }
        fit(Plain, tmp_path / directory, 2, wrap, callbacks, max_epochs=2, enable_checkpointing=True, **parts)

    monkeypatch.setattr(L, "Trainer", overriding(L.Trainer))
    expected = calls_in(train, "plain", lambda trainer: trainer)
    listed = {name for names in PRIVATE_NAMES.values() for name in names}
    public_classes = (ModelCheckpoint, Timer, Precision, SingleDeviceStrategy, CSVLogger, L.pytorch.Trainer)
    assert expected >= {name for name in listed for cls in public_classes if callable(getattr(cls, name, None))}
    assert expected - calls_in(train, "survived", outlast.lightning.survive) == set()


def test_a_checkpoint_subclass_keeps_the_files_that_only_it_knows(tmp_path: Path) -> None:
    class Sharded(ModelCheckpoint):
        def file_exists(self, filepath: str, trainer: Any, suffix: str = ".shards") -> bool:
            return Path(f"{filepath}{suffix}").exists()

        def on_train_end(self, trainer: Any, module: Any) -> None:
            assert self.file_exists(str(tmp_path / "model.ckpt"), trainer, suffix=".shards")

    torch.save({}, tmp_path / "model.ckpt.shards")
    saver = Sharded(tmp_path, "model")
    fit(Plain, tmp_path, 2, extra=[saver], max_epochs=1, enable_checkpointing=True)
    assert Path(saver.best_model_path).name == "model-v1.ckpt"
