"""What a launch without flags does on a host with several GPUs."""

import json
from pathlib import Path

import pytest
from cases import in_release
from simgpu.runner import Runner

from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_STOPPED

SCALED_LOOP = """
import os, signal
import torch

torch.manual_seed(0)
batch_size = 4 * torch.cuda.device_count()
model = torch.nn.Linear(4, 1).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(10):
    optimizer.zero_grad()
    model(torch.randn(batch_size, 4).cuda()).square().mean().backward()
    optimizer.step()
    if os.environ.get("STOP_AT") == str(step):
        os.kill(os.getpid(), signal.SIGTERM)
open("result", "w").write(repr([batch_size, model.weight.tolist()]))
"""
TRANSFORMERS = """
import torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

args = TrainingArguments("out", per_device_train_batch_size=2, num_train_epochs=1, save_strategy="no", report_to=[])
trainer = Trainer(Model(4, 1), args, train_dataset=[{"x": torch.ones(4)}] * 16)
steps = trainer.train().global_step
if trainer.is_world_process_zero():
    open("result", "w").write(str(steps))
"""
LIGHTNING = """
import lightning, torch

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, x):
        return self.layer(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(16, 4), 2))
if trainer.is_global_zero:
    open("result", "w").write(str(trainer.global_step))
"""
FABRIC = """
import lightning, torch

fabric = lightning.Fabric()
fabric.launch()
model = torch.nn.Linear(4, 1)
model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1))
loader = fabric.setup_dataloaders(torch.utils.data.DataLoader(torch.ones(16, 4), 2))
for step, x in enumerate(loader, 1):
    optimizer.zero_grad()
    fabric.backward(model(x).square().mean())
    optimizer.step()
if fabric.is_global_zero:
    open("result", "w").write(str(step))
"""
TRAINERS = {"transformers": TRANSFORMERS, "lightning": LIGHTNING, "fabric": FABRIC}


@pytest.fixture(autouse=True)
def new_server(gpu: Runner) -> None:
    """Discard the test modules that the server has imported, because a script would seem to import outlast."""
    gpu.close()


def test_a_run_sees_all_gpus_of_its_first_host_and_no_more_on_another(gpu: Runner, tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(SCALED_LOOP)
    assert gpu.python(script, cwd=tmp_path / "plain", gpus=2).code == EXIT_OK
    command = ("launch", script, "--page=off", f"--checkpoint.store={tmp_path / 'store'}")
    first = gpu.outlast(*command, cwd=tmp_path / "first", gpus=2, env={"STOP_AT": "4"})
    assert first.code == EXIT_STOPPED, first.output
    second = gpu.outlast(*command, cwd=tmp_path / "second", gpus=4)
    assert second.code == EXIT_OK and "warning" not in second.output, second.output
    expected = (tmp_path / "plain/result").read_text()
    assert (tmp_path / "second/result").read_text() == expected and json.loads(expected)[0] == 8


@pytest.mark.parametrize(
    ("library", "flags", "ranks"),
    [
        ("transformers", (), 2),
        ("transformers", ("--data-parallel=1",), 1),
        # Fabric's default would need DDP, which the simulator can't run.
        *in_release(
            ("lightning", (), 2), ("lightning", ("--data-parallel=1",), 1), ("fabric", ("--data-parallel=1",), 1)
        ),
    ],
)
def test_a_trainer_that_takes_all_gpus_has_their_batch_unless_another_is_chosen(
    library: str, flags: tuple[str, ...], ranks: int, gpu: Runner, tmp_path: Path
) -> None:
    """Alone, each library would give two GPUs two of the 16 samples each, and so make four steps."""
    (script := tmp_path / "train.py").write_text(TRAINERS[library])
    done = gpu.outlast("launch", script, "--page=off", "--run-dir=run", *flags, cwd=tmp_path, gpus=2)
    assert done.code == EXIT_OK and done.backward_kernels, done.output
    assert (tmp_path / "result").read_text() == str(8 // ranks), done.output
    assert {event["ranks"] for event in read_events(tmp_path / "run") if event["kind"] == "start"} == {ranks}
