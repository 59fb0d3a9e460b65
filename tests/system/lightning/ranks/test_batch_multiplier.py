"""With a batch multiplier W, `survive(trainer).fit` trains what Lightning trains with W times the batch size."""

from pathlib import Path
from typing import Any

import lightning as L
import pytest
import torch
from cases import in_full
from lightning_programs import PROGRAMS, Plain, Rows, fit
from torch.utils.data import DataLoader, DistributedSampler

from outlast.errors import EXIT_REFUSED
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER, DATA_PARALLEL

pytestmark = pytest.mark.filterwarnings("ignore")


class Validations(L.Callback):
    """Lists the steps after which validation ran."""

    def __init__(self) -> None:
        self.steps = list[int]()

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        self.steps.append(trainer.global_step)


def program(batch_size: int, drop_last: bool) -> type[Plain]:
    class Scheduled(Plain):
        def loader(self) -> Any:
            return DataLoader(Rows(), batch_size, drop_last=drop_last)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            steps = int(self.trainer.estimated_stepping_batches)
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step", "frequency": 2}]

    return Scheduled


@pytest.mark.parametrize(
    "k, drop_last, settings",
    [
        (2, False, {"val_check_interval": 0.5, "limit_train_batches": 0.9}),
        *in_full(
            (1, False, {"val_check_interval": 5}),
            (2, False, {"val_check_interval": 3, "check_val_every_n_epoch": None}),
            (1, False, {"limit_train_batches": 3}),
            (1, True, {}),
        ),
    ],
)
def test_steps_validations_and_weights_are_those_of_the_global_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, k: int, drop_last: bool, settings: dict[str, Any]
) -> None:
    expected, found = Validations(), Validations()
    plain = fit(program(6, drop_last), tmp_path, k, lambda trainer: trainer, [expected], max_epochs=2, **settings)
    monkeypatch.setenv(BATCH_MULTIPLIER, "2")
    multiplied = fit(program(3, drop_last), tmp_path, k, extra=[found], max_epochs=2, **settings)
    assert (found.steps, multiplied.global_step) == (expected.steps, plain.global_step)
    torch.testing.assert_close(multiplied.lightning_module.state_dict(), plain.lightning_module.state_dict())
    assert multiplied.accumulate_grad_batches == k


def test_data_parallel_counts_the_trainers_devices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    settings = {"max_epochs": 2, "limit_train_batches": 3}
    plain = fit(program(8, True), tmp_path, 2, lambda trainer: trainer, **settings)
    monkeypatch.setenv(DATA_PARALLEL, "3")
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(program(2, True), tmp_path, 2, devices=2, use_distributed_sampler=False, **settings)
    assert "--data-parallel 3: expected a multiple of the trainer's 2 devices" in capsys.readouterr().err

    class Sharded(program(2, True)):
        def loader(self) -> Any:
            sampler = DistributedSampler(Rows(), 2, 0, shuffle=False)
            return DataLoader(Rows(), 2, sampler=sampler, drop_last=True)

    monkeypatch.setenv(DATA_PARALLEL, "4")
    found = fit(Sharded, tmp_path, 2, devices=2, **settings)
    assert found.global_step == plain.global_step
    torch.testing.assert_close(found.lightning_module.state_dict(), plain.lightning_module.state_dict())


@pytest.mark.parametrize(
    "name, settings, message",
    [("Adversarial", {}, "automatic_optimization = False"), ("Plain", {"val_check_interval": 5}, "leaves 4 global")],
)
def test_what_cannot_be_multiplied_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any, name: str, settings: dict[str, Any], message: str
) -> None:
    monkeypatch.setenv(BATCH_MULTIPLIER, "2")
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(PROGRAMS[name], tmp_path, 1, **settings)
    assert message in capsys.readouterr().err
