"""Per-class tables that `training_step` fills count the batches of all groups."""

from forked import FRAMEWORKS, outlast
from holds import Hold, hold_env

SCRIPT = """
import lightning as L, numpy as np, torch
from struck import inject_fault

class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.by_class, self.confusion = torch.nn.Linear(2, 1), [[] for _ in range(20)], np.zeros((99, 99))
    def training_step(self, batch, index):
        self.by_class[1].append(index)
        self.confusion[0, 1] += 1
        return self.layer(batch).square().mean()
    def on_before_optimizer_step(self, optimizer):
        inject_fault(0 if self.trainer.is_global_zero else 1, self.global_step, "reduced")
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

trainer = L.Trainer(max_epochs=1, accumulate_grad_batches=2, logger=False, enable_checkpointing=False)
trainer.fit(module := Module(), torch.utils.data.DataLoader(torch.randn(40, 2), 2))
print("tables:", module.by_class[1], module.confusion.sum())
"""


def test_long_lists_and_large_arrays_see_every_batch(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    done = outlast(
        "launch", "train.py", "--groups=2", "--fault_tolerance.min_replica_size=2", cwd=tmp_path, server=FRAMEWORKS
    )
    assert f"tables: {[*range(20)]} 20.0" in done.stdout, done.stdout + done.stderr


def test_a_group_that_began_without_microbatches_undoes_its_trials(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.replace("accumulate_grad_batches=2, ", ""))
    env = {"MOMENTS": "0:14:reduced", "STRUCK": ".", **hold_env(Hold(0, groups=2), Hold(17, groups=2))}
    done = outlast("launch", "train.py", "--groups=2", cwd=tmp_path, server=FRAMEWORKS, **env)
    assert done.returncode == 0 and (tmp_path / "0:14:reduced").exists(), done.stdout + done.stderr
    assert f"tables: {[*range(20)]} 20.0" in done.stdout, done.stdout + done.stderr
