"""A transformers or Lightning trainer that is resumed as an unchanged loop has the results of the plain script."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

from forked import FRAMEWORKS, outlast
from paths import PROGRAMS_DIR
from safetensors.torch import load_file

from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

SCRIPT = PROGRAMS_DIR / "lone_trainer.py"
FAULTS = ("8-SIGKILL", "13-SIGTERM")
"""Both lead to a resume in the middle of an epoch, after an evaluation and a checkpoint of the trainer."""


def train_plainly(directory: Path, words: Sequence[str], *runner: str, **env: str) -> dict:
    """Return the result of the script without outlast."""
    code, out = FRAMEWORKS.run(directory / "plain", [*runner, SCRIPT, *words], **env)
    assert code == 0, out
    return json.loads((directory / "plain/result.json").read_text())


def launch(directory: Path, host: str, words: Sequence[str], *options: str, **env: str) -> tuple[int, str]:
    """Launch the script in a subdirectory, and return the exit code and the output."""
    (directory / host).mkdir(exist_ok=True)
    checkpoints = (
        "--checkpoint.interval=3",
        "--checkpoint.async_mode=disabled",
        f"--checkpoint.store={directory}/store",
    )
    command = ("launch", SCRIPT, "--page=off", "--run-dir=run", *checkpoints, *options, "--", *words)
    done = outlast(*command, cwd=directory / host, server=FRAMEWORKS, FAULTS=str(directory / "faults"), **env)
    return done.returncode, done.stdout + done.stderr


def train_through_faults(
    directory: Path, words: Sequence[str], *options: str, faults: Sequence[str] = FAULTS, **env: str
) -> dict:
    """Return the result after a kill, a stop, and a move to an empty directory with another path."""
    (directory / "faults").mkdir()
    for name in faults:
        (directory / "faults" / name).touch()
    code, first = launch(directory, "first", words, *options, **env)
    assert code == EXIT_STOPPED and "resumed from step" in first and "warning:" not in first, first
    assert "Traceback" not in first, first
    (directory / "first").rename(directory / "lost")
    code, second = launch(directory, "second", words, *options, **env)
    assert code == EXIT_OK and "resumed from step" in second and "warning:" not in second, second
    assert not os.listdir(directory / "faults")
    return json.loads((directory / "second/result.json").read_text())


def download_weights(directory: Path) -> dict:
    done = outlast("download", directory / "store", directory / "weights", "--weights")
    assert done.returncode == EXIT_OK, done.stderr
    return load_file(directory / "weights/model.safetensors")


def test_transformers_has_its_plain_results_and_stores_its_best_model(tmp_path: Path) -> None:
    words = ["transformers"]
    result = train_through_faults(tmp_path, words)
    assert result == train_plainly(tmp_path, words)

    stored = {str(file.relative_to(tmp_path / "store/outputs")) for file in tmp_path.glob("store/outputs/out/*/*")}
    assert f"{result['best']}/model.safetensors" in stored and not any("optimizer" in name for name in stored)
    assert {Path(name).parent.name for name in stored} == {"checkpoint-3", "checkpoint-20"}, "the best and the last"
    events = [event for event in read_events(tmp_path / "store") if event["kind"] == "evaluation"]
    losses = {row["step"]: row["eval_loss"] for row in result["logs"] if "eval_loss" in row}
    assert {event["step"]: event["values"][event["monitor"]] for event in events} == losses

    for option in ("--groups=2", "--with-others"):
        code, out = launch(tmp_path, f"pool{option}", words, option, OUTLAST_TOKEN="a secret of this test")
        assert code == EXIT_REFUSED and "no pool can share its steps" in out and "--weights" in out, out
    saved = load_file(tmp_path / "second/out/checkpoint-20/model.safetensors")
    weights = download_weights(tmp_path)
    assert all(weights[name].equal(tensor) for name, tensor in saved.items())


def test_lightning_has_its_plain_results_on_two_devices(tmp_path: Path) -> None:
    words = ["lightning", "ddp"]
    result = train_through_faults(tmp_path, words, faults=("5-SIGKILL", "8-SIGTERM"))
    assert result == train_plainly(tmp_path, words, FORKED_EXECS_CHILDREN="1")
    assert "network.0.weight" in download_weights(tmp_path)


def test_ranks_that_would_each_train_their_own_model_are_rejected(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "host", ["lightning"], "--nproc-per-node=2")
    assert code == EXIT_REFUSED and "the trainer has 1 device, but a group has 2 ranks" in out, out


def test_an_undividable_lightning_trainer_is_resumed_unchanged_only_on_one_group(tmp_path: Path) -> None:
    words = ["lightning", "schedule", "unchecked"]
    assert train_through_faults(tmp_path, words, "--data-parallel=1") == train_plainly(tmp_path, words)

    (tmp_path / "pool").mkdir()
    code, out = launch(tmp_path / "pool", "host", words, "--groups=2")
    assert code == EXIT_REFUSED and "GradientAccumulationScheduler changes the number of microbatches" in out, out
