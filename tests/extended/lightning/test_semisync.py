"""Lightning in semi-synchronous training, where each group computes only its leased batches."""

from pathlib import Path

import torch
from forked import FRAMEWORKS, outlast

from outlast.errors import EXIT_OK, EXIT_REFUSED

SCRIPT = """
import lightning, os, sys, torch
from outlast.lightning import survive
from outlast.config.context.launch_context import launch_context

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        if "kill" in sys.argv and self.global_step == 1 and launch_context.group == 1:
            if not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), 9)
        with open("seen", "a") as file:
            file.write(f"{int(batch)}\\n")
        return self.layer(batch / 32).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

if "edit" in sys.argv:
    Module.on_train_batch_start = lambda self, batch, index: batch.add_(100).tolist()

lightning.seed_everything(0)
batches = 3 if "short" in sys.argv else 2
trainer = lightning.Trainer(max_epochs=1, accumulate_grad_batches=batches, accelerator="cpu", logger=False)
survive(trainer).fit(module := Module(), torch.utils.data.DataLoader(torch.arange(32.0).view(32, 1)))
torch.save(module.state_dict(), "weights.pt")
"""


def launch(directory: Path, *args: str, groups: int = 2, code: int = EXIT_OK) -> str:
    """Train the script, and return the output."""
    (directory / "train.py").write_text(SCRIPT)
    options = [f"--groups={groups}", "--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=4"]
    done = outlast(
        "launch",
        directory / "train.py",
        "--run-dir",
        directory / "run",
        *options,
        *args,
        cwd=directory,
        server=FRAMEWORKS,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_two_groups_train_on_each_batch_once(tmp_path: Path) -> None:
    launch(tmp_path)
    assert sorted(map(int, (tmp_path / "seen").read_text().split())) == list(range(32))


def test_an_edit_of_the_batch_that_has_no_effect_is_rejected_unless_it_is_allowed(tmp_path: Path) -> None:
    assert "on_train_batch_start changes the batch" in launch(tmp_path, "--", "edit", groups=1, code=EXIT_REFUSED)
    launch(tmp_path, "--allow-change=parity", "--", "edit", groups=1)
    assert max(map(int, (tmp_path / "seen").read_text().split())) == 31


def test_the_batches_of_a_killed_group_are_trained_on(tmp_path: Path) -> None:
    launch(tmp_path, "--", "kill")
    assert (tmp_path / "killed").exists()
    assert set(map(int, (tmp_path / "seen").read_text().split())) == set(range(32))


def test_float_accumulation_keeps_the_gradient_of_an_epochs_short_last_step(tmp_path: Path) -> None:
    """That step has two batches and a dummy, whose gradient is discarded."""
    weights = []
    for mode in ("exact", "float"):
        (directory := tmp_path / mode).mkdir()
        launch(directory, f"--training.accumulation={mode}", "--", "short", groups=1)
        weights.append(torch.load(directory / "weights.pt"))
    torch.testing.assert_close(*weights)


def test_groups_that_cannot_share_a_step_evenly_are_rejected(tmp_path: Path) -> None:
    assert "to a multiple of 3" in launch(tmp_path, groups=3, code=EXIT_REFUSED)
