"""Metric reporting. A backend can't stop a run, delay it, or change its results."""

import json
import re
import time
from collections.abc import Mapping
from pathlib import Path

import pytest
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained
from torch import Tensor

from outlast.trainer import Trainer
from outlast.trainer.backends import Backend
from outlast.trainer.config import Metrics
from outlast.trainer.models import flops_per_token
from tests.unit.trainer.test_metrics import Recorder

RECORDER = f"{Recorder.__module__}:Recorder"


class Broken(Backend):
    """Raises from the second step on."""

    def scalars(self, step: int, values: Mapping[str, float]) -> None:
        if step > 1:
            raise OSError("the network\nis down")


class Stuck(Backend):
    """Hangs in its constructor."""

    def __init__(self, run_dir: Path, config: Metrics) -> None:
        time.sleep(3600)


def test_backends_receive_metrics_and_cannot_affect_training(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    baseline = tiny_config(tmp_path / "baseline")
    trained(baseline)
    backends = (RECORDER, f"{__name__}:Broken")
    config = tiny_config(
        tmp_path / "logged",
        metrics={"backends": backends, "log_freq": 2, "peak_tflops": 0.5, "enable_tensorboard": True},
    )
    trainer = trained(config)
    assert digests_of(config) == digests_of(baseline)

    recorded = [json.loads(line) for line in (tmp_path / "logged" / "scalars.jsonl").read_text().splitlines()]
    assert [k["step"] for k in recorded] == [1, 2, 4, 6]
    commits = {e["step"]: e for e in events_of(config, "commit")}
    assert all(k[name] == commits[k["step"]][name] for k in recorded for name in ("loss", "lr", "grad_norm"))
    flops = flops_per_token(trainer.model, config.training.seq_len)
    assert all(k["mfu"] == pytest.approx(k["tokens_per_second"] * flops / 0.5e12) for k in recorded)
    assert all(k["memory_gb"] > 0.05 and 0 <= k["time/data"] < 1 for k in recorded)

    output = capsys.readouterr()
    assert output.err == "outlast: the metric logger Broken was disabled: OSError: the network is down\n"
    assert "tokens/s  MFU " in output.out

    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    curves = EventAccumulator(str(tmp_path / "logged" / "tensorboard")).Reload()
    assert [point.step for point in curves.Scalars("loss")] == [1, 2, 4, 6]


def test_perplexity_is_reported_only_for_the_builtin_loss(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    class CustomLoss(Trainer):
        def loss(self, batch: Tensor) -> tuple[Tensor, int]:
            loss, num_targets = super().loss(batch)
            return 2 * loss, num_targets

    for cls, has_perplexity in [(Trainer, True), (CustomLoss, False)]:
        run_dir, metrics = tmp_path / cls.__name__, {"backends": (RECORDER,)}
        trained(tiny_config(run_dir, training={"steps": 2}, validation={"enable": True}, metrics=metrics), cls)
        for text in (capsys.readouterr().out, (run_dir / "scalars.jsonl").read_text()):
            assert re.search("validation.loss", text)
            assert ("perplexity" in text) == has_perplexity and "nats" not in text


def test_a_hanging_backend_does_not_block_training(tmp_path: Path):
    config = tiny_config(tmp_path, metrics={"backends": (f"{__name__}:Stuck",), "log_freq": 1})
    trainer = tiny_trainer(config)
    trainer.begin()
    while trainer.more():
        trainer.train_step()
    trainer.metrics.backends.close(wait_s=0.1)
    assert trainer.step == 6


def test_offline_wandb_keeps_its_run_id_across_a_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    config = tiny_config(tmp_path, metrics={"enable_wandb": True})
    first = tiny_trainer(config)
    first.begin()
    for _ in range(3):
        first.train_step()
    first.finish()
    trained(config)
    # The file name holds the run id. Directories created in the same second differ by a numeric suffix.
    runs = {path.stem for path in (tmp_path / "wandb").glob("offline-run-*/run-*.wandb")}
    assert runs == {f"run-{(tmp_path / 'wandb' / 'id').read_text()}"}
