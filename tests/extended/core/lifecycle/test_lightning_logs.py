"""A resume keeps the rows that Lightning has logged before."""

import csv
from pathlib import Path

from endings import command, ended

SCRIPT = """
import os, signal
import lightning, torch
from lightning.pytorch.loggers import CSVLogger
from outlast.lightning import survive

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        self.log("loss", loss := self.layer(batch).square().mean())
        return loss

    def on_train_batch_end(self, *_):
        if self.global_step == 3:
            os.kill(os.getpid(), signal.SIGTERM)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

torch.manual_seed(0)
trainer = lightning.Trainer(max_epochs=1, log_every_n_steps=1, logger=CSVLogger(".", "logs", "fixed"))
survive(trainer).fit(Module(), torch.utils.data.DataLoader(torch.randn(6, 2)))
"""


def test_a_csv_logger_with_a_fixed_version_keeps_its_rows(tmp_path: Path) -> None:
    (host := tmp_path / "host").mkdir()
    (host / "train.py").write_text(SCRIPT)
    for code in (143, 0):
        ended(command(host, "python train.py"), code)
    with (host / "logs/fixed/metrics.csv").open() as file:
        assert [int(row["step"]) for row in csv.DictReader(file)] == [*range(6)]
