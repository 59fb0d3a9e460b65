"""Fine-tuning defaults to a low learning rate, and `outlast config` reports the number of epochs."""

from pathlib import Path

import pytest

from outlast.cli import main
from outlast.trainer.config import Config, load_config
from outlast.trainer.corpus import prepare
from outlast.trainer.corpus.build import count_epochs


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    """Return a directory that the config loader takes for a pretrained model."""
    (tmp_path / "llama").mkdir()
    (tmp_path / "llama/model.safetensors").touch()
    return tmp_path / "llama"


def load_lr(*args: str, file: Path | None = None) -> float:
    return load_config(file, args, check=False).optimizer.lr


@pytest.mark.parametrize("model", [["--model.weights={}"], ["--model.name=hf", "--model.path={}"]])
def test_pretrained_weights_default_to_a_low_lr(model: list[str], weights: Path, tmp_path: Path) -> None:
    tuned = [arg.format(weights) for arg in model]
    assert load_lr() == 8e-4
    assert load_lr(*tuned) == 2e-5
    assert load_lr(*tuned, "--optimizer.lr=8e-4") == 8e-4
    (tmp_path / "own.toml").write_text("[optimizer]\nlr = 8e-4\n")
    assert load_lr(*tuned, file=tmp_path / "own.toml") == 8e-4


def test_model_without_weights_keeps_the_pretraining_lr(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    assert load_lr("--model.name=hf", f"--model.path={tmp_path}") == 8e-4


def test_resume_keeps_the_lr_that_the_run_started_with(weights: Path, tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("[optimizer]\nlr = 0.0008\n")
    assert load_lr(f"--model.weights={weights}", f"--job.run_dir={tmp_path}") == 2e-5, "that start trained nothing"
    (tmp_path / "checkpoints/step-00000010").mkdir(parents=True)
    assert load_lr(f"--model.weights={weights}", f"--job.run_dir={tmp_path}") == 8e-4


def test_epochs_are_those_of_the_most_repeated_corpus() -> None:
    config = Config()  # 200 steps of 24 samples
    assert count_epochs(config, [2400], [1.0]) == 2
    assert count_epochs(config, [4800, 480], [0.5, 0.5]) == 5


def test_config_command_reports_epochs_and_warns_of_many(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "text.txt").write_text("Not much to read here. " * 100)
    prepare([tmp_path / "text.txt"], tmp_path / "corpus")
    settings = [f"--data.path={tmp_path / 'corpus'}", "--training.seq_len=32", "--training.global_batch_size=4"]
    assert main(["config", *settings, "--training.steps=36"]) == 0
    assert "36 steps are 2.03 epochs of the text" in (out := capsys.readouterr().out) and "warning" not in out
    assert main(["config", *settings, "--training.steps=4000"]) == 0
    assert "warning: 4,000 steps are 225 epochs of the text" in capsys.readouterr().out
