"""A trainer with two devices trains what Lightning's DDP trains, with the same bits on any groups and ranks."""

import csv
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import lightning as L
import pytest
import torch
from lightning_devices import fit
from lightning_programs import Interrupts
from paths import SUPPORT

from outlast.config.launch_context import launch_context
from outlast.errors import EXIT_OK, EXIT_REFUSED, ConfigError
from outlast.lightning import device_setup, survive
from outlast.lightning.device_window import reduce_logged
from outlast.utils.rank_env import RankEnv

pytestmark = pytest.mark.filterwarnings("ignore")
SCRIPT = str(SUPPORT / "lightning_devices.py")
PROGRAMS = ("Model 1", "Model 2", "Clamps 1", "LateCounter 3", "OwnSamplers 2")
MOMENTS = "1:2:reduced 0:5:reduced"


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the programs with real processes, and return their parent directory."""
    directory = tmp_path_factory.mktemp("devices")
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    launch = ["launch", SCRIPT, "--run-dir=run"]
    jobs = {
        name: {"words": [*torchrun, SCRIPT, *name.split()], "env": {"GLOO_SOCKET_IFNAME": "lo"}} for name in PROGRAMS
    }
    jobs |= {
        "torchrun": {"words": [*torchrun, "-m", "outlast.script", SCRIPT, "--", "Model", "2"]},
        "groups": {
            "words": [*launch, "--groups=2", "--ranks-per-group=2", "--", "Model", "2"],
            "env": {"MOMENTS": MOMENTS, "STRUCK": ".", "PACE": "1"},
        },
        "one rank": {"words": [*launch, "--groups=1", "--", "Model", "1"]},
    }
    modules = ["outlast.lightning", "lightning", "torchmetrics"]
    command = [sys.executable, SUPPORT / "preloaded.py", directory, json.dumps({"modules": modules, "runs": jobs})]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr
    return directory


def outcome_of(run: Path) -> dict[str, Any]:
    assert (run / "code").read_text() == str(EXIT_OK), (run / "out.txt").read_text()
    return torch.load(run / "outcome.pt")


def logged(run: Path) -> list[dict[str, float]]:
    """Return the rows of the CSV log, without those that a new leader has repeated."""
    [file] = run.glob("lightning_logs/version_*/metrics.csv")
    rows = [{k: float(v) for k, v in row.items() if v} for row in csv.DictReader(file.read_text().splitlines())]
    return [row for i, row in enumerate(rows) if row not in rows[:i]]


@pytest.mark.full
@pytest.mark.parametrize("program", PROGRAMS)
def test_weights_and_logs_are_those_of_ddp(runs: Path, tmp_path: Path, program: str) -> None:
    name, k = program.split()
    torch.testing.assert_close(fit(name, int(k), tmp_path, survive), outcome_of(runs / program), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(logged(tmp_path), logged(runs / program), rtol=1e-4, atol=1e-5)


@pytest.mark.full
@pytest.mark.parametrize("how", ["torchrun", "groups"])
def test_ranks_and_killed_groups_have_the_bits_of_one_process(runs: Path, tmp_path: Path, how: str) -> None:
    torch.testing.assert_close(outcome_of(runs / how), fit("Model", 2, tmp_path, survive), rtol=0, atol=0)
    assert logged(runs / how) == logged(tmp_path)
    assert (runs / how / "lightning_logs/version_0/checkpoints/last.ckpt").is_file()
    assert {file.name for file in (runs / "groups").glob("*:*")} == {*MOMENTS.split()}, "every fault was injected"


@pytest.mark.full
def test_a_wrong_number_of_ranks_is_answered_with_the_flag(runs: Path) -> None:
    out = (runs / "one rank/out.txt").read_text()
    assert (runs / "one rank/code").read_text() == str(EXIT_REFUSED)
    assert "use --ranks-per-group 2" in out and "Traceback" not in out


@pytest.mark.full
def test_one_process_computes_all_devices_and_resumes(tmp_path: Path) -> None:
    with pytest.raises(SystemExit):
        fit("Model", 2, tmp_path / "resumed", survive, [Interrupts(4)])
    resumed = fit("Model", 2, tmp_path / "resumed", survive, [Interrupts()])
    torch.testing.assert_close(resumed, fit("Model", 2, tmp_path / "once", survive), rtol=0, atol=0)
    assert resumed["rows"] == 38 and resumed["validated"] == 16


def test_a_collective_in_training_step_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as error:
        fit("Gathers", 1, tmp_path, survive)
    assert error.value.code == EXIT_REFUSED and "training_step calls all_gather" in capsys.readouterr().err


@pytest.mark.parametrize(
    "devices, ranks, expected", [("auto", 2, 2), (-1, 1, 1), ("2", 2, 2), ("1,3", 2, 2), ([3], 1, 1)]
)
def test_devices_count_the_gpus_of_one_group(devices: Any, ranks: int, expected: int) -> None:
    assert device_setup.gpu_count(devices, 1, ranks) == expected


def test_more_gpus_than_ranks_are_answered_with_the_flag() -> None:
    with pytest.raises(ConfigError, match="--ranks-per-group 4"):
        device_setup.gpu_count(4, 1, 2)


def test_the_second_group_of_a_host_uses_its_own_gpus_and_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_context, "incarnation", "launched")
    monkeypatch.setattr(RankEnv, "from_env", lambda: RankEnv(rank=0, size=2, local_rank=2))
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 2)
    trainer = L.Trainer(accelerator="cpu", devices=2, logger=False)
    trainer.strategy.parallel_devices = [torch.device("cuda", 0), torch.device("cuda", 1)]  # pyright: ignore
    device_setup._adapt_strategy(trainer.strategy)
    assert (trainer.strategy.root_device.index, trainer.global_rank, trainer.local_rank) == (2, 0, 0)
    assert trainer.num_devices == 2 and trainer.strategy.launcher is None


def test_an_epoch_mean_weights_the_devices_by_their_batch_sizes() -> None:
    values = [(torch.tensor(1.0), 3), (torch.tensor(5.0), 1)]
    assert reduce_logged(values, "mean", on_epoch=True) == (2.0, 4)
    assert reduce_logged(values, torch.mean, on_epoch=False) == (3.0, 4)
    assert reduce_logged(values, max, on_epoch=True) == (5.0, 4)
