"""The built-in trainer: determinism, agreement with plain PyTorch, skipped updates, and events."""

import re
from pathlib import Path

import pytest
from forked import outlast
from tiny_runs import digests_of, tiny_config

from outlast.config import to_toml
from outlast.trainer import Trainer
from outlast.trainer.config import Config
from tests.unit.trainer.test_trainer import baseline as baseline
from tests.unit.trainer.test_trainer import losses


def test_another_process_gives_bitwise_identical_results(tmp_path: Path, baseline: tuple[Config, Trainer]):
    """The run directory, TensorBoard logging and Python's hash seed don't affect training."""
    config = tiny_config(tmp_path / "run", metrics={"enable_tensorboard": True, "log_freq": 3})
    (tmp_path / "in.toml").write_text(to_toml(config))
    done = outlast("train", "--config", "in.toml", cwd=tmp_path, OUTLAST_CACHE=str(tmp_path))
    assert (done.returncode, done.stderr) == (0, "")
    assert digests_of(config) == digests_of(baseline[0])
    lines = [line for line in done.stdout.splitlines() if line.startswith("step ")]
    assert [line.split()[1] for line in lines] == ["1/6", "3/6", "6/6"]
    shown = re.fullmatch(
        r"step 6/6  loss (\S+)  lr 3.00e-04  grad norm \d+\.\d{3}  [\d,]+ tokens/s(  waiting for data \d+%)?  ETA 0:00",
        lines[-1],
    )
    assert shown and float(shown[1]) == pytest.approx(losses(config)[-1], abs=1e-4)
    assert list((tmp_path / "run" / "tensorboard").iterdir())
