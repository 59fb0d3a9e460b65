"""Each training of a launched program has its own run, and a restart passes through the finished ones."""

import csv
import shutil
from pathlib import Path

import pytest
import torch
from forked import EXACT, FRAMEWORKS, TORCH, outlast

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

LOOP = """
import os, signal, sys, time, torch, outlast
from pathlib import Path
from struck import mark

torch.manual_seed(0)
model, data = torch.nn.Linear(4, 1), torch.randn(3, 24, 2, 4)
is_late = "--late" in sys.argv
for stage in range(3):
    optimizer = torch.optim.SGD(model.parameters(), 0.2 if stage == 1 and "--changed" in sys.argv else 0.1, 0.5)
    with outlast.run(f"stage{stage}", model, optimizer, steps=12, microbatches=2, checkpoint_every=4) as run:
        if is_late and run.group == 1 and stage == run.step == 0:
            while not Path("run/trainings/2").exists():
                time.sleep(0.05)
        for step in run:
            for microbatch in step:
                microbatch.backward((model(data[stage, microbatch.number]) - 1).square().mean(), 1)
            optimizer.step()
            optimizer.zero_grad()
            if (stage, step) == (1, 6) and run.group == 0 and not (is_late or Path("struck").exists()):
                mark("struck")
                os.kill(os.getpid(), signal.SIGTERM if "--stop" in sys.argv else signal.SIGKILL)
            while is_late and (stage, step) == (2, 1) and not [*Path("run/trainings/3/events").glob("g1*")]:
                time.sleep(0.05)
    if run.is_leader:
        torch.save(model.state_dict(), "final.pt")
        print(stage, file=open("writes", "a"))
"""
LIGHTNING = """
import os, signal, time, lightning as L, torch
from lightning.pytorch.loggers import CSVLogger
from pathlib import Path
from struck import mark

class Line(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, x):
        self.log("loss", loss := (self.layer(x) - 1).square().mean(), on_step=False, on_epoch=True)
        return loss
    def on_train_batch_end(self, *_):
        if (fold, self.global_step) == (1, 10) and self.trainer.is_global_zero and not Path("struck").exists():
            mark("struck")
            os.kill(os.getpid(), signal.SIGKILL)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)

L.seed_everything(0)
folds, results = torch.randn(2, 16, 4), {}
for fold in range(2):
    os.makedirs(f"fold{fold}")
    logger = CSVLogger(f"fold{fold}", name="", flush_logs_every_n_steps=1)
    logger.log_hyperparams({"fold": fold})
    trainer = L.Trainer(max_epochs=5, logger=logger, accelerator="cpu", enable_progress_bar=False, log_every_n_steps=1,
        enable_model_summary=False)
    trainer.fit(model := Line(), torch.utils.data.DataLoader(folds[fold], batch_size=4))
    results |= model.state_dict(prefix=str(fold))
torch.save(results, "final.pt")
print("saved", file=open("writes", "a"))
"""
TRANSFORMERS = """
import os, signal, torch
from pathlib import Path
from struck import mark
from transformers import Trainer, TrainerCallback, TrainingArguments

class Line(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}

class Strike(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if (stage, state.global_step) == (1, 6) and state.is_world_process_zero and not Path("struck").exists():
            mark("struck")
            os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
model, data = Line(4, 1), [{"x": x, "labels": torch.ones(1)} for x in torch.randn(32, 4)]
for stage in range(2):
    args = TrainingArguments(f"stage{stage}", max_steps=10, learning_rate=0.1, use_cpu=True, report_to="none",
        save_steps=4, per_device_train_batch_size=2, gradient_accumulation_steps=2, disable_tqdm=True)
    Trainer(model, args, train_dataset=data, callbacks=[Strike()]).train()
torch.save(model.state_dict(), "final.pt")
print("saved", file=open("writes", "a"))
"""
TOGETHER = ("--groups=2", "--fault_tolerance.min_replica_size=2")


def launch(directory: Path, script: str, *args: str, code: int = EXIT_OK) -> str:
    directory.mkdir(exist_ok=True)
    (directory / "train.py").write_text(script)
    run_dir = ["--run-dir=run"] * ("--with-others" not in args)
    server = FRAMEWORKS if "Trainer" in script else TORCH
    done = outlast(
        "launch", "train.py", *run_dir, "--page=off", *args, cwd=directory, server=server, OUTLAST_TOKEN="x" * 32
    )
    print(output := done.stdout + done.stderr)
    assert done.returncode == code
    return output


def weights(directory: Path) -> torch.Tensor:
    return torch.cat([tensor.flatten() for tensor in torch.load(directory / "final.pt", weights_only=True).values()])


def plain_loop() -> torch.Tensor:
    torch.manual_seed(0)
    model, data = torch.nn.Linear(4, 1), torch.randn(3, 12, 4, 4)
    for batches in data:
        optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.5)
        for batch in batches:
            (model(batch) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    return torch.cat([p.detach().flatten() for p in model.parameters()])


@pytest.mark.parametrize("ranks", [1, 2])
def test_killed_group_passes_through_the_first_training_and_heals_in_the_second(tmp_path: Path, ranks: int) -> None:
    output = launch(tmp_path, LOOP, *TOGETHER, *EXACT, f"--ranks-per-group={ranks}")
    torch.testing.assert_close(weights(tmp_path), plain_loop())
    assert (tmp_path / "writes").read_text().split() == ["0", "1", "2"]
    assert "1 restart;" in output and "warning" not in output
    assert not any(audit(read_events(tmp_path / name)).broken for name in ("run", "run/trainings/2", "run/trainings/3"))


def test_group_that_misses_the_end_of_a_training_joins_a_later_one(tmp_path: Path) -> None:
    launch(tmp_path, LOOP, "--groups=2", "--", "--late")
    torch.testing.assert_close(weights(tmp_path), plain_loop())


def test_new_host_passes_through_finished_trainings_and_rejects_a_changed_one(tmp_path: Path) -> None:
    flags = ("--groups=1", f"--checkpoint.store={tmp_path / 'store'}", "--", "--stop")
    launch(tmp_path / "first", LOOP, *flags, code=EXIT_STOPPED)
    assert "0.2" in launch(tmp_path / "changed", LOOP, "--allow-change=changed", *flags, "--changed", code=EXIT_REFUSED)
    shutil.copytree(tmp_path / "first", host := tmp_path / "second", ignore=shutil.ignore_patterns("run"))
    launch(host, LOOP, *flags)
    torch.testing.assert_close(weights(host), plain_loop())
    commits = [[e["step"] for e in read_events(host / d) if e["kind"] == "commit"] for d in ("run", "run/trainings/2")]
    assert commits == [[], [*range(7, 13)]]
    assert outlast("download", str(tmp_path / "store"), "result", cwd=tmp_path).returncode == EXIT_OK
    assert torch.equal(weights(tmp_path / "result"), weights(host))
    assert "first training" in outlast("download", "store", "model", "--weights", cwd=tmp_path).stdout


def test_host_of_a_pool_rejects_a_second_training(tmp_path: Path) -> None:
    pool = ("--with-others", f"--checkpoint.store={tmp_path / 'store'}", "--fault_tolerance.interface=lo")
    output = launch(tmp_path / "host", LOOP, "--groups=1", *pool, code=EXIT_REFUSED)
    assert "a second training begins" in output and (tmp_path / "host/writes").read_text() == "0\n"
    assert "omit --with-others" in output
    assert "resumed from step" in launch(tmp_path / "host", LOOP, "--groups=1", *pool[1:])
    torch.testing.assert_close(weights(tmp_path / "host"), plain_loop())


def test_group_that_restarts_after_the_end_keeps_the_last_trainings_files(tmp_path: Path) -> None:
    late = """
while Path("struck").exists() and not Path("run/trainings/2/after_training/done.json").exists():
    time.sleep(0.05)
L.seed_everything"""
    script = LIGHTNING.replace("\nL.seed_everything", late).replace("\ntorch.save", "\n    torch.save")
    assert "1 restart;" in launch(tmp_path, script.replace("(1, 10)", "(1, 20)"), "--groups=2")
    assert len(torch.load(tmp_path / "final.pt")) == 4


@pytest.mark.parametrize("name", ["lightning", "transformers"])
def test_unmodified_script_trains_twice_through_a_kill(tmp_path: Path, name: str) -> None:
    script, calm, struck = LIGHTNING if name == "lightning" else TRANSFORMERS, tmp_path / "calm", tmp_path / "struck"
    assert "1 restart;" in launch(struck, script, *TOGETHER)
    assert (struck / "writes").read_text() == "saved\n"
    for fold in range(2 * (name == "lightning")):  # each process has opened another version before `fit`
        (file,) = struck.glob(f"fold{fold}/*/metrics.csv")
        assert {row["epoch"] for row in csv.DictReader(file.read_text().splitlines())} == set("01234")
        assert file.with_name("hparams.yaml").read_text() == f"fold: {fold}\n"
    calm.mkdir()
    (calm / "struck").touch()
    launch(calm, script, "--groups=1")
    assert torch.equal(weights(struck), weights(calm))
