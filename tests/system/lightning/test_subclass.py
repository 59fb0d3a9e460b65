"""A subclass of Lightning's trainer may call `survive` itself."""

import lightning as L
import torch
from torch.utils.data import DataLoader

from outlast.lightning import survive
from tests.system.lightning.logs.test_logger_history import Module


class Surviving(L.Trainer):
    def fit(self, *args, **kwargs):
        survive(self)
        super().fit(*args, **kwargs)


def test_the_inherited_fit_is_fault_tolerant(tmp_path):
    trainer = Surviving(default_root_dir=tmp_path, max_steps=2, accelerator="cpu", logger=False)
    trainer.fit(Module(), DataLoader(torch.ones(3, 2)))
    assert (tmp_path / "_outlast/done.json").exists()
