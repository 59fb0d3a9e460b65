"""Further trainers that are resumed as unchanged loops."""

import importlib.util
import json
from pathlib import Path

import pytest
from forked import FRAMEWORKS, outlast
from tracker_services import wandb_service

from outlast.core.events import read_events
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.helpers.lighthouse import free_port
from tests.system.launch.rank.unmodified.test_lone_trainers import (
    launch,
    train_plainly,
    train_through_faults,
)


@pytest.mark.parametrize(
    "features",
    [
        "lightning pruning tqdm often reload",
        "lightning stream often unchecked",
        "lightning workers",
        "lightning config",
        "lightning interrupted",
        "trl epochs tensorboard",
        "transformers workers",
        "transformers stream steps=18",
        "transformers stream steps=18 workers fork",
        "lightning workers unchecked fork",
    ],
)
def test_faults_change_no_result(tmp_path: Path, features: str) -> None:
    words = features.split()
    assert train_through_faults(tmp_path, words) == train_plainly(tmp_path, words)


@pytest.mark.parametrize(
    ("library", "short", "long"),
    [
        ("transformers", "length=3", "length=4"),
        ("transformers", "steps=6", "steps=12"),
        ("lightning", "length=2", "length=3"),
        ("lightning", "steps=7", "steps=12"),
    ],
)
def test_a_finished_run_becomes_the_longer_one(tmp_path: Path, library: str, short: str, long: str) -> None:
    code, out = launch(tmp_path, "first", [library, "constant", short])
    assert code == EXIT_OK, out
    name = long.partition("=")[0]
    code, out = launch(tmp_path, "second", [library, "constant", long], f"--allow-change={name}")
    assert code == EXIT_OK and "extending the run" in out and "warning:" not in out and "notice:" not in out, out
    result = json.loads((tmp_path / "second/result.json").read_text())
    expected = train_plainly(tmp_path, [library, "constant", long])
    assert (result["weights"], result["best"]) == (expected["weights"], expected["best"])


@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_run_that_has_stopped_early_continues_only_if_asked_for_steps(tmp_path: Path, library: str) -> None:
    code, out = launch(tmp_path, "host", [library, "patience=1", "length=4"])
    assert code == EXIT_OK, out
    code, out = launch(tmp_path, "host", [library, "patience=1", "length=6"], "--allow-change=length")
    assert code == EXIT_REFUSED and "no further step is made" in out, out
    code, out = launch(tmp_path, "host", [library, "patience=2", "length=4"], "--allow-change=patience,steps")
    assert code == EXIT_OK and "extending the run" in out, out
    words = [library, "patience=50", "length=4"]
    code, out = launch(tmp_path, "host", words, "--allow-change=patience,steps")
    assert code == EXIT_OK and "extending the run" in out, out
    result = json.loads((tmp_path / "host/result.json").read_text())
    assert result["weights"] == train_plainly(tmp_path, words)["weights"]


@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_an_allowed_learning_rate_applies_from_the_checkpoint(tmp_path: Path, library: str) -> None:
    (tmp_path / "faults").mkdir()
    (tmp_path / "faults/7-SIGTERM").touch()
    code, out = launch(tmp_path, "host", [library, "constant", "rate=0.04"])
    assert code == EXIT_STOPPED, out
    code, out = launch(tmp_path, "host", [library, "constant", "rate=0.01"], "--allow-change=rate,AdamW.lr")
    assert code == EXIT_OK and "warning:" not in out, out
    rates = {event["step"]: event["lr"] for event in read_events(tmp_path / "store") if event["kind"] == "commit"}
    assert (rates[7], rates[8]) == (0.04, 0.01)


NEEDS_DEEPSPEED = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="needs deepspeed")


@pytest.mark.parametrize(
    "features", ["", "stream steps=12", *(pytest.param(each, marks=NEEDS_DEEPSPEED) for each in ("zero=2", "zero=3"))]
)
def test_two_ranks_have_the_results_of_torchrun(tmp_path: Path, features: str) -> None:
    words = ["transformers", *features.split()]
    env = {"DS_ACCELERATOR": "cpu"}
    result = train_through_faults(tmp_path, words, "--nproc-per-node=2", faults=("5-SIGKILL", "7-SIGTERM"), **env)
    torchrun = ("-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}")
    expected = train_plainly(tmp_path, words, *torchrun, **env)
    if features == "zero=3":  # the trainer counts only the parameters that happen to be gathered
        del result["logs"][-1]["total_flos"], expected["logs"][-1]["total_flos"]
    assert result["saved"] and result == expected


def test_ddp_spawn_runs_on_the_launched_ranks(tmp_path: Path) -> None:
    result = train_through_faults(tmp_path, ["lightning", "ddp_spawn"], faults=("5-SIGKILL", "8-SIGTERM"))
    assert result == train_plainly(tmp_path, ["lightning", "ddp"], FORKED_EXECS_CHILDREN="1")


@pytest.mark.parametrize("feature", ["edited", "helper"])
def test_a_trainer_that_needs_the_integration_gets_it(tmp_path: Path, feature: str) -> None:
    result = train_through_faults(tmp_path, ["transformers", feature])
    (tmp_path / "pool").mkdir()
    code, out = launch(tmp_path / "pool", "host", ["transformers"], "--data-parallel=1")
    assert code == EXIT_OK, out
    assert result["weights"] == json.loads((tmp_path / "pool/host/result.json").read_text())["weights"]


def test_a_new_host_needs_no_copy_of_the_checkpoint_that_the_run_began_with(tmp_path: Path) -> None:
    (earlier := tmp_path / "earlier").mkdir()
    train_plainly(earlier, ["transformers", "all_checkpoints"])
    start = earlier / "plain/out/checkpoint-6"
    expected = train_plainly(tmp_path, ["transformers"], START=str(start))

    (tmp_path / "faults").mkdir()
    (tmp_path / "faults/13-SIGTERM").touch()
    code, out = launch(tmp_path, "first", ["transformers"], START=str(start))
    assert code == EXIT_STOPPED and "warning:" not in out, out
    start.rename(earlier / "gone")
    code, out = launch(tmp_path, "second", ["transformers"], START=str(start))
    assert code == EXIT_OK and "warning:" not in out, out
    assert json.loads((tmp_path / "second/result.json").read_text()) == expected


def test_weights_and_biases_shows_one_run(tmp_path: Path) -> None:
    with wandb_service() as service:
        result = train_through_faults(tmp_path, ["transformers", "wandb"], **service.env(tmp_path))
    losses = [row["loss"] for row in result["logs"] if "loss" in row]
    assert len(service.run_ids) == 1 and [*dict.fromkeys(service.history("train/loss"))] == losses


BATCH_SIZE_SEARCH = """
import sys, torch, transformers
sys.modules["outlast.launch.rank.unmodified.plain_loop"].MAX_UNRESUMABLE_S = 1e-9

class Model(torch.nn.Linear):
    def forward(self, x):
        torch.empty(2**50 if len(x) > 8 else 1)
        return {"loss": super().forward(x).square().mean()}

arguments = transformers.TrainingArguments("out", per_device_train_batch_size=9, auto_find_batch_size=True)
transformers.Trainer(Model(1, 1), arguments, train_dataset=[{"x": torch.ones(1)}] * 50).train()
"""


def test_a_trainer_that_trains_on_after_a_failure_is_ended(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(BATCH_SIZE_SEARCH)
    done = outlast("launch", "train.py", "--page=off", cwd=tmp_path, server=FRAMEWORKS)
    output = done.stdout + done.stderr
    assert done.returncode == EXIT_FAILED and "trains on without checkpoints, after it has caught" in output, output
    assert "train_runtime" not in output, output
