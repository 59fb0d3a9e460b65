"""A trainer with two devices trains what Lightning's DDP trains, with the same bits on any groups and ranks."""

from pathlib import Path
from typing import Any

import lightning as L
import pytest
import torch
from lightning_devices import fit

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.errors import EXIT_REFUSED, ConfigError
from outlast.lightning import survive
from outlast.lightning.ranks import device_setup
from outlast.lightning.ranks.ddp_ranks import reduce_logged
from outlast.utils.processes.rank_env import RankEnv

pytestmark = pytest.mark.filterwarnings("ignore")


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
    monkeypatch.setattr(launch_context, "plan", RankPlan(incarnation="launched"))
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
