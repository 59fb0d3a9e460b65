"""Groups on one disk don't read data while another is preparing it, where DDP's ranks wouldn't either."""

from pathlib import Path

import pytest
from cases import in_release
from forked import FRAMEWORKS, outlast

PRELUDE = """
import os, signal, time, torch
from pathlib import Path
torch.manual_seed(0)
KIND = os.environ["KIND"]

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

def write_rows():
    note("write")
    with open("rows", "w") as file:
        print(*range(8), file=file, flush=True)
        while not any("waiting for another group" in log.read_text() for log in Path("run/logs").glob("g*.log")):
            time.sleep(0.05)
        if os.path.exists("kill"):
            os.remove("kill")
            os.remove("rows")
            os.kill(os.getpid(), signal.SIGKILL)
        print(*range(8, 32), file=file)

def read_rows():
    rows = torch.tensor([[int(word) / 32] for word in Path("rows").read_text().split()])
    note(len(rows))
    return torch.utils.data.DataLoader(rows, 2)
"""
LIGHTNING = """
import lightning as L

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, x):
        return self.layer(x).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

class Data(L.LightningDataModule):
    def prepare_data(self):
        write_rows()
        if KIND == "attribute":
            self.loader = read_rows()
    def train_dataloader(self):
        return self.loader if KIND == "attribute" else read_rows()

trainer = L.Trainer(max_steps=2, accelerator="cpu", logger=False, enable_progress_bar=False, enable_checkpointing=False)
trainer.fit(Model(), Data())
"""
LOOP = """
import outlast
from accelerate import Accelerator
from transformers import TrainingArguments

def prepare():
    if not os.path.exists("rows"):
        write_rows()
    return read_rows()

if KIND == "arguments":
    with TrainingArguments("out", use_cpu=True).main_process_first():
        loader = prepare()
else:
    accelerator = Accelerator(cpu=True)
    with accelerator.main_process_first(), accelerator.local_main_process_first():
        loader = prepare()

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, data=loader, steps=2) as run:
    for step in run:
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def launch(directory: Path, program: str, kind: str, ranks: int = 1) -> list[str]:
    """Run a program on two groups, and return its notes: "write", or the number of rows that a process has read."""
    (directory / "train.py").write_text(PRELUDE + program)
    options = "--run-dir=run", "--page=off", "--data-parallel=2", "--groups=2", "--fault_tolerance.min_replica_size=2"
    done = outlast(
        "launch", "train.py", *options, f"--ranks-per-group={ranks}", cwd=directory, server=FRAMEWORKS, KIND=kind
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0 and "waiting for another group" in output and "] warning: " not in output, output
    return (directory / "notes").read_text().split()


@pytest.mark.parametrize(("kind", "notes"), [("files", "write 32 32"), *in_release(("attribute", "write 32 write 32"))])
def test_one_group_runs_prepare_data_unless_it_keeps_something_in_memory(tmp_path: Path, kind: str, notes: str) -> None:
    assert launch(tmp_path, LIGHTNING, kind) == notes.split()


@pytest.mark.parametrize(("kind", "ranks"), [("arguments", 1), *in_release(("nested", 1), ("nested", 2))])
def test_a_waiting_group_goes_first_if_the_first_one_dies(tmp_path: Path, kind: str, ranks: int) -> None:
    (tmp_path / "kill").touch()
    assert launch(tmp_path, LOOP, kind, ranks) == ["write", "write", *["32"] * 2 * ranks]
