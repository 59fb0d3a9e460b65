"""The main process of a launched script changes with the leader, and its logs continue."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from cases import by_check, in_full
from forked import EXACT, FRAMEWORKS, TORCH, outlast

from outlast.errors import EXIT_OK, EXIT_STOPPED

STEPS = 12
PRELUDE = f"""
import os, signal, torch, wandb
from pathlib import Path
STEPS = {STEPS}
torch.manual_seed(0)
data = [{{"x": x, "labels": x.sum()}} for x in torch.randn(96, 4)]

class Line(torch.nn.Linear):
    def forward(self, x, labels):
        return {{"loss": (super().forward(x)[:, 0] - labels).square().mean()}}

def preempt(step, is_main):
    if step == 4 and is_main and os.path.exists("preempt"):
        os.remove("preempt")
        os.kill(os.getpid(), signal.SIGKILL)
"""
CALLBACKS = """
from transformers import Trainer, TrainerCallback, TrainingArguments
scale = 1.0

class Journal(TrainerCallback):
    file, total = None, 0
    def on_init_end(self, args, state, control, **_):
        if args.should_save:
            Path("journal").unlink(missing_ok=True)
    def on_train_begin(self, args, state, control, model, **_):
        global scale
        scale, self.count = 1.0, 0
        model.register_forward_hook(lambda *call: {"loss": call[2]["loss"] * scale / (2 + self.count)})
        if args.should_save:
            self.file, self.total = open("journal", "a", buffering=1), state.max_steps
    def on_step_end(self, args, state, control, **_):
        global scale
        scale, self.count = scale * 0.9, self.count + 1
        state.added = getattr(state, "added", 0) + 1
        if args.should_save:
            print(f"{state.added}/{self.total}", file=self.file)

class Early(TrainerCallback):
    def on_init_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            self.file = open("writers", "a", buffering=1)
    def on_train_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            Path(f"began-{state.global_step}").touch()
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            print(os.getpid(), file=self.file)
    def on_step_begin(self, args, state, control, **_):  # a leader's loss during an update would roll the run back
        preempt(state.global_step, state.is_world_process_zero)

args = TrainingArguments("out", max_steps=STEPS, gradient_accumulation_steps=2, use_cpu=True, report_to=[],
    optim="sgd", learning_rate=0.1, save_strategy="no", max_grad_norm=0)
model = Line(4, 1)
Trainer(model, args, train_dataset=data, callbacks=[Journal(), Early()]).train()
if args.should_save:
    torch.save(model.state_dict(), "final.pt")
"""
WANDB = {
    "loop": """
import outlast
tracker, model = wandb.init(id=os.urandom(4).hex(), config={"given_option": 1}), Line(4, 1)
wandb.config.later_option = 2
wandb.define_metric("defined_metric")
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(data, 8)
with outlast.run("run", model, optimizer, data=loader, steps=STEPS) as run:
    for step in run:
        for batch in step:
            model(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        tracker.log({"mark": f"<{step}>", "option": wandb.config.later_option})
        preempt(step, run.is_leader)
tracker.finish()
""",
    "transformers": """
from transformers import Trainer, TrainerCallback, TrainingArguments
class Marks(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            wandb.init()
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            wandb.log({"mark": f"<{state.global_step}>"})
        preempt(state.global_step, state.is_world_process_zero)
args = TrainingArguments("out", max_steps=STEPS, use_cpu=True, report_to=[], save_strategy="no")
Trainer(Line(4, 1), args, train_dataset=data, callbacks=[Marks()]).train()
wandb.finish()
""",
    "lightning": """
import lightning as L
class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = Line(4, 1)
    def training_step(self, batch):
        return self.line(**batch)["loss"]
    def on_train_batch_end(self, *_):
        self.logger.experiment.log({"mark": f"<{self.global_step}>"})
        preempt(self.global_step, self.trainer.is_global_zero)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
model, logger = Model(), L.pytorch.loggers.WandbLogger()
logger.watch(model, log_freq=2)
L.Trainer(max_steps=STEPS, logger=logger).fit(model, torch.utils.data.DataLoader(data, 8))
wandb.finish()
""",
}


def launch_and_kill_leader(directory: Path, script: str, *options: str) -> str:
    """Train on two groups, which both take part in every step, and return the output."""
    (directory / "train.py").write_text(PRELUDE + script)
    (directory / "preempt").touch()
    env = {"WANDB_MODE": "offline", "WANDB_CACHE_DIR": str(directory / "cache")}
    env["OUTLAST_PRELOAD"] = "wandb"
    server = FRAMEWORKS if "Trainer" in script else TORCH
    options += ("--run-dir=run", "--page=off", "--groups=2", "--fault_tolerance.min_replica_size=2")
    done = outlast("launch", "train.py", *options, cwd=directory, server=server, **env)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and output.count("; restarting") == 1, output
    return output


def wandb_run_of(file: Path) -> tuple[str, str]:
    """Return the directory and the id of the run to which a transaction log belongs. Each opening has its own log."""
    return file.parent.name, file.name.partition(".")[0]


@pytest.mark.parametrize("ranks", [1, *in_full(2)])
def test_each_leader_continues_a_callbacks_log_without_changing_the_weights(tmp_path: Path, ranks: int) -> None:
    (tmp_path / "journal").write_text("from an earlier run\n")
    launch_and_kill_leader(tmp_path, CALLBACKS, f"--ranks-per-group={ranks}", *EXACT)
    assert len(set((tmp_path / "writers").read_text().split())) > 1
    assert [path.name for path in tmp_path.glob("began-*")] == ["began-0"]
    weights, journal = torch.load(tmp_path / "final.pt"), (tmp_path / "journal").read_text()
    subprocess.run([sys.executable, "train.py"], cwd=tmp_path, check=True, timeout=300)
    torch.testing.assert_close(weights, torch.load(tmp_path / "final.pt"))
    assert journal == (tmp_path / "journal").read_text()


@pytest.mark.parametrize("name", by_check(["loop"], full=WANDB))
def test_leaders_write_one_wandb_run_with_each_step_once(tmp_path: Path, name: str) -> None:
    launch_and_kill_leader(tmp_path, WANDB[name])
    files = [*tmp_path.glob("wandb/offline-run-*/run-*.wandb")]
    assert len({wandb_run_of(file) for file in files}) == 1
    marks = [int(mark) for file in files for mark in set(re.findall(rb'"<(\d+)>"', file.read_bytes()))]
    assert sorted(mark for mark in marks if mark > 4) == [*range(5, STEPS + 1)]  # the kill loses buffered records
    if name == "loop":
        (last,) = (data for file in files if b'"<%d>"' % STEPS in (data := file.read_bytes()))
        assert all(word in last for word in (b"given_option", b"later_option", b"defined_metric"))


@pytest.mark.parametrize("name", by_check(["loop"], full=WANDB))
def test_a_host_that_resumes_from_the_store_continues_the_wandb_run(tmp_path: Path, name: str) -> None:
    script = f"{PRELUDE}\ndef preempt(step, _):\n    if step == 4:\n        signal.raise_signal(signal.SIGTERM)\n"
    env = {"WANDB_MODE": "offline", "WANDB_CACHE_DIR": str(tmp_path / "cache")}
    for host, code in (("first", EXIT_STOPPED), ("second", EXIT_OK)):
        (directory := tmp_path / host).mkdir()
        (directory / "train.py").write_text(script + WANDB[name])
        options = "--run-dir=run", "--page=off", "--groups=1", f"--checkpoint.store={tmp_path}/store"
        done = outlast("launch", "train.py", *options, cwd=directory, **env)
        assert done.returncode == code, done.stdout + done.stderr
        assert any(directory.glob("wandb/offline-run-*/run-*.wandb"))
    assert len({wandb_run_of(file) for file in tmp_path.glob("*/wandb/offline-run-*/run-*.wandb")}) == 1


LARGE_VALUE = """
import copy, os, signal, time, torch, outlast
torch.manual_seed(0)
model, data = torch.nn.Linear(200, 200), list(torch.randn(48, 4, 200))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model.register_buffer("updates", torch.tensor(0))
case = os.environ["CASE"]
if case != "new variable":
    best = copy.deepcopy(model.state_dict())
for training in range(2 if case == "second training" else 1):
    with outlast.run("run", model, optimizer, data=data, steps=10, microbatches=4, checkpoint_every=4) as run:
        for step in run:
            is_due = (training, step) in ((1, 3), (0, 8)) and run.is_leader
            if is_due and case != "without waiting" and training == (case == "second training"):
                if not os.path.exists("killed"):
                    os.mknod("killed")
                    signal.raise_signal(signal.SIGKILL)
            for x in step:
                model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            model.updates += 1
            if run.is_leader and (training, step) == (0, 6):
                best = copy.deepcopy(model.state_dict())
            if case == "without waiting" and run.is_leader_group and step in (6, 8):
                with run.without_waiting():
                    time.sleep(1)
if run.is_leader:
    torch.save(best, "best.pt")
"""


@pytest.mark.parametrize(
    ("case", "ranks"), [("second training", 1), ("new variable", 1), ("without waiting", 1), ("without waiting", 2)]
)
def test_the_best_weights_of_the_main_process_are_saved(tmp_path: Path, case: str, ranks: int) -> None:
    (tmp_path / "train.py").write_text(LARGE_VALUE)
    options = "--run-dir=run", "--page=off", "--groups=2", f"--ranks-per-group={ranks}"
    done = outlast("launch", "train.py", *options, cwd=tmp_path, CASE=case)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and torch.load(tmp_path / "best.pt")["updates"] == 6, output
    assert ("rolling back" in output) == (case == "new variable") and "warning" not in output, output
