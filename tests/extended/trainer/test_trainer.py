"""The built-in trainer: determinism, agreement with plain PyTorch, skipped updates, and events."""

import math
import random
from pathlib import Path

import pytest
import torch
from cases import in_full
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer
from torch import nn

from outlast.core.parallel.shards import blocks
from outlast.trainer import Trainer
from outlast.trainer.config import Config
from tests.unit.trainer.test_trainer import NonFinite, Shuffled, losses, run
from tests.unit.trainer.test_trainer import baseline as baseline


class WithDropout(Trainer):
    """Adds dropout after each feed-forward layer."""

    def build_model(self) -> nn.Module:
        model = super().build_model()
        for block in blocks(model):
            block.feed_forward = nn.Sequential(block.get_submodule("feed_forward"), nn.Dropout(0.2))
        return model


class ShuffledWithDropout(WithDropout, Shuffled):
    """Combines dropout with a shuffled microbatch order."""


@pytest.mark.parametrize("mode", ["none", *in_full("selective", "full")])
def test_dropout_is_independent_of_microbatch_order_and_activation_checkpointing(tmp_path: Path, mode: str):
    _, dropped = run(tmp_path / "a", WithDropout)
    _, shuffled = run(tmp_path / "b", ShuffledWithDropout, activation_checkpoint={"mode": mode})
    assert dropped._outlast_engine.digests == shuffled._outlast_engine.digests != {}


def test_the_seed_is_the_only_source_of_randomness(tmp_path: Path, baseline: tuple[Config, Trainer]):
    """The state of the global RNGs has no effect."""
    torch.manual_seed(99)
    random.seed(99)
    same, _ = run(tmp_path / "same")
    other, _ = run(tmp_path / "other", training={"seed": 1})
    assert digests_of(same) == digests_of(baseline[0])
    assert not set(digests_of(other).values()) & set(digests_of(same).values())


def test_bf16_training_is_close_to_fp32_and_reproducible(tmp_path: Path, baseline: tuple[Config, Trainer]):
    found = []
    for name in ("one", "two"):
        config, trainer = run(tmp_path / name, training={"mixed_precision_param": "bfloat16"})
        found.append(digests_of(config))
        assert losses(config) == pytest.approx(losses(baseline[0]), rel=0.02)
        assert {v.dtype for v in trainer.state().values()} == {torch.float32}
    assert found[0] == found[1] != digests_of(baseline[0])


def test_the_loss_falls(tmp_path: Path):
    """The corpus repeats 13 words in a pattern, so the loss falls far below the 5.5 nats of uniform bytes."""
    config, _ = run(
        tmp_path,
        training={"steps": 60},
        optimizer={"lr": 2e-2},
        checkpoint={"enable": False},
        metrics={"digest_every": 0},
    )
    assert losses(config)[0] == pytest.approx(math.log(257), abs=0.5)
    assert losses(config)[-1] < 2.5
    assert set(digests_of(config)) == {60}  # the final step always has a digest


def test_skipping_an_update_is_independent_of_microbatch_order(tmp_path: Path):
    found = []
    for name, bases in [("one", (NonFinite,)), ("two", (Shuffled, NonFinite))]:
        cls = type("SpoiltOnce", bases, {"bad_steps": (2, 4)})
        config = tiny_config(tmp_path / name)
        trainer = tiny_trainer(config, cls)
        trainer.train()
        found.append([bool(e["skipped"]) for e in events_of(config, "commit")])
    assert found[0] == found[1] == [False, True, False, True, False, False]
