"""Per-class tables that `training_step` fills count the batches of all groups."""

from forked import EXACT, FRAMEWORKS, outlast

SCRIPT = """
import lightning as L, numpy as np, torch

class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.by_class, self.confusion = torch.nn.Linear(2, 1), [[] for _ in range(20)], np.zeros((99, 99))
    def training_step(self, batch, index):
        self.by_class[1].append(index)
        self.confusion[0, 1] += 1
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

trainer = L.Trainer(max_epochs=1, accumulate_grad_batches=2, logger=False, enable_checkpointing=False)
trainer.fit(module := Module(), torch.utils.data.DataLoader(torch.randn(40, 2), 2))
print("tables:", module.by_class[1], module.confusion.sum())
"""


def test_long_lists_and_large_arrays_see_every_batch(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    done = outlast(
        "launch",
        "train.py",
        "--groups=2",
        *EXACT,
        "--fault_tolerance.min_replica_size=2",
        cwd=tmp_path,
        server=FRAMEWORKS,
    )
    assert f"tables: {[*range(20)]} 20.0" in done.stdout, done.stdout + done.stderr


def test_a_group_without_microbatches_keeps_watching_a_long_list(tmp_path):
    """Each group is timed for two steps, so the fifth gets no microbatch while its snapshots are still thorough."""
    hook = """
    def on_train_epoch_end(self):
        watcher = self.trainer.fit_loop.session.state.attributes.watcher
        is_watched = id(self.by_class[1]) in watcher.watch().objects.entries
        with open("watched", "a") as file:
            print(is_watched, file=file)
    def configure_optimizers"""
    script = SCRIPT.replace("accumulate_grad_batches=2, ", "").replace("\n    def configure_optimizers", hook)
    (tmp_path / "train.py").write_text(script)
    done = outlast(
        "launch",
        "train.py",
        "--groups=5",
        *EXACT,
        "--fault_tolerance.min_replica_size=5",
        cwd=tmp_path,
        server=FRAMEWORKS,
    )
    assert (tmp_path / "watched").read_text().split() == ["True"] * 5, done.stdout + done.stderr
