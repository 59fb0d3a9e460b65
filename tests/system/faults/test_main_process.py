"""A program has one main process for its whole life: through a kill of the leader, it writes what it would alone."""

import json
from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import FRAMEWORKS, TORCH, outlast

from outlast.core.events import read_events

PRELUDE = """
import json, os, signal, torch
from pathlib import Path
torch.manual_seed(0)
STEPS, SCORES = 12, {2: 5.0, 4: 1.0, 6: 3.0, 8: 2.0, 10: 4.0, 12: 6.0}
data = [{"x": x, "labels": x.sum()} for x in torch.randn(96, 4)]

class Line(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

class Journal:
    def __init__(self):
        self.best, self.best_steps, self.steps = float("inf"), [], []
    def on_score(self, step, score):
        if score < self.best:
            self.best = float(score)
            self.best_steps.append(step)
    def write(self, **others):
        Path("journal.json").write_text(json.dumps(vars(self) | others))

def preempt(num_committed, is_main):
    if num_committed == 5 and is_main and os.path.exists("preempt"):
        os.remove("preempt")
        os.kill(os.getpid(), signal.SIGKILL)
"""
LOOP = """
def main(open_run):
    model, journal, total, totals = Line(4, 1), Journal(), 0, []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with open_run(model, optimizer) as run:
        for step in run:
            preempt(step - 1, run.is_leader)
            for batch in step:
                model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            total += int(step)
            if run.is_leader:
                journal.steps.append(int(step))
                if step in SCORES:
                    journal.on_score(int(step), SCORES[step])
                    totals.append(total)
                    total = 0
    if run.is_leader:
        journal.write(totals=totals)

if os.environ.get("IS_PLAIN"):
    import contextlib
    class Step(int):
        def __iter__(self):
            return iter([torch.utils.data.default_collate(data[:4])])
    class Run(list):
        is_leader = True
    main(lambda *_: contextlib.nullcontext(Run(map(Step, range(1, STEPS + 1)))))
else:
    import outlast
    loader = torch.utils.data.DataLoader(data, 4)
    main(lambda *objects: outlast.run("run", *objects, data=loader, steps=STEPS, microbatches=2))
"""
TRANSFORMERS = """
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

class Scoring(Trainer):
    def evaluate(self, **_):
        metrics = self.evaluation_loop(self.get_eval_dataloader(), "Evaluation").metrics
        if self.args.should_save:
            metrics = {"eval_score": SCORES[self.state.global_step]} | metrics
            self.log(metrics)
        self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
        return metrics

class KeepBest(TrainerCallback):
    journal = None
    def on_train_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            self.journal = Journal()
    def on_step_begin(self, args, state, control, **_):
        preempt(state.global_step, state.is_world_process_zero)
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            self.journal.steps.append(state.global_step)
    def on_evaluate(self, args, state, control, metrics, **_):
        if state.is_world_process_zero:
            self.journal.on_score(state.global_step, metrics["eval_score"])

args = TrainingArguments("out", max_steps=STEPS, per_device_train_batch_size=2, gradient_accumulation_steps=2,
    use_cpu=True, report_to=[], eval_strategy="steps", eval_steps=2, save_steps=2, load_best_model_at_end=True,
    metric_for_best_model="score", greater_is_better=False, disable_tqdm=True)
callbacks = [KeepBest(), EarlyStoppingCallback(3)]
trainer = Scoring(Line(4, 1), args, train_dataset=data, eval_dataset=data[:8], callbacks=callbacks)
trainer.train()
if args.should_save:
    scores = [entry["eval_score"] for entry in trainer.state.log_history if "eval_score" in entry]
    callbacks[0].journal.write(scores=scores, best_checkpoint=trainer.state.best_model_checkpoint)
"""
LIGHTNING = """
import lightning as L

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.line, self.journal, self.outputs, self.sizes = Line(4, 1), Journal(), [], []
    def training_step(self, batch):
        return self.line(**batch)["loss"]
    def validation_step(self, batch):
        self.outputs.append(len(batch["x"]))
    def on_validation_epoch_end(self):
        if self.trainer.is_global_zero:
            self.sizes.append(sum(self.outputs))
            self.outputs.clear()
            score = SCORES.get(self.global_step, 9.0)
            self.log("score", score, rank_zero_only=True)
            self.journal.on_score(self.global_step, score)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

class Preempt(L.Callback):
    def on_train_batch_start(self, trainer, *_):
        preempt(trainer.global_step, trainer.is_global_zero)

model, best = Model(), L.pytorch.callbacks.ModelCheckpoint("best", "{step}", monitor="score")
trainer = L.Trainer(accelerator="cpu", max_steps=STEPS, accumulate_grad_batches=2, val_check_interval=4, logger=False,
    callbacks=[Preempt(), best, L.pytorch.callbacks.EarlyStopping("score", patience=3)], enable_progress_bar=False)
trainer.fit(model, torch.utils.data.DataLoader(data, 2), torch.utils.data.DataLoader(data[:12], 4))
if trainer.is_global_zero:
    model.journal.write(sizes=model.sizes, best_checkpoint=Path(best.best_model_path).name, last=trainer.global_step)
"""
PROGRAMS = {"loop": LOOP, "transformers": TRANSFORMERS, "lightning": LIGHTNING}


@pytest.mark.parametrize(
    ("name", "ranks"), [*((name, 1) for name in PROGRAMS), *in_full(("loop", 2), ("transformers", 2))]
)
def test_the_main_process_outlives_its_first_leader(tmp_path: Path, name: str, ranks: int) -> None:
    server = TORCH if name == "loop" else FRAMEWORKS
    plain, launched = tmp_path / "plain", tmp_path / "launched"
    for directory in (plain, launched):
        directory.mkdir()
        (directory / "train.py").write_text(PRELUDE + PROGRAMS[name])
    code, output = server.run(plain, ["train.py"], IS_PLAIN="1")
    assert code == 0, output

    (launched / "preempt").touch()
    options = "--run-dir=run", "--page=off", "--groups=2", "--fault_tolerance.min_replica_size=2"
    done = outlast("launch", "train.py", *options, f"--ranks-per-group={ranks}", cwd=launched, server=server)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and output.count("; restarting") == 1, output
    assert (launched / "journal.json").read_text() == (plain / "journal.json").read_text(), output
    assert "main process" not in output and "differs between" not in output, output


LARGE_VALUE = """
import copy, os, signal, torch, outlast
torch.manual_seed(0)
model, data = torch.nn.Linear(200, 200), list(torch.randn(24, 4, 200))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model.register_buffer("updates", torch.tensor(0))
best = copy.deepcopy(model.state_dict())
with outlast.run("run", model, optimizer, data=data, steps=12, checkpoint_every=4) as run:
    for step in run:
        if step == int(os.environ["STEP"]) and run.is_leader and os.path.exists("preempt"):
            os.remove("preempt")
            signal.raise_signal(signal.Signals[os.environ["SIGNAL"]])
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        model.updates += 1
        if run.is_leader and step in (2, 6):
            best = copy.deepcopy(model.state_dict())
if run.is_leader:
    torch.save(best, "best.pt")
"""


def lose_leader(directory: Path, signal_name: str, step: int, *options: str) -> tuple[int, list[dict], str]:
    """Return the step of the best weights that a run has saved, its `handover` events and its output."""
    (directory / "train.py").write_text(LARGE_VALUE)
    (directory / "preempt").touch()
    options += ("--run-dir=run", "--page=off", "--data-parallel=2")
    done = outlast("launch", "train.py", *options, cwd=directory, SIGNAL=signal_name, STEP=str(step))
    output = done.stdout + done.stderr
    assert done.returncode == 0 and not (directory / "preempt").exists(), output
    handovers = [event for event in read_events(directory / "run") if event["kind"] == "handover"]
    return int(torch.load(directory / "best.pt")["updates"]), handovers, output


@pytest.mark.parametrize(("signal_name", "steps"), [("SIGKILL", {0, 4}), ("SIGTERM", {7})])
def test_a_large_value_reaches_the_next_leader_through_a_checkpoint(tmp_path: Path, signal_name: str, steps) -> None:
    best_step, (handover, *_), output = lose_leader(tmp_path, signal_name, 7)
    assert best_step == 6 and "best" in handover["lacks"] and handover["step"] in steps, output
    assert ("rolling back" in output) == (signal_name == "SIGKILL") and "warning" not in output, output
    assert "consecutive failure" not in output and "on purpose" not in output, output


def test_a_large_value_that_is_out_of_reach_is_named(tmp_path: Path) -> None:
    best_step, (handover,), output = lose_leader(tmp_path, "SIGKILL", 7, "--fault_tolerance.max_rollback_s=0")
    assert best_step != 6 and handover["is_lost"], output
    status = outlast("status", "run", cwd=tmp_path).stdout
    assert all("only it had the latest best" in text for text in (output, status))


def test_a_value_that_the_leader_changes_just_before_its_death_is_computed_again(tmp_path: Path) -> None:
    dying = LOOP.replace("preempt(step - 1, run.is_leader)", "pass")
    dying = dying.replace("journal.steps.append(int(step))", "journal.steps.append(int(step)), preempt(step, True)")
    (tmp_path / "train.py").write_text(PRELUDE + dying)
    (tmp_path / "preempt").touch()
    options = "--run-dir=run", "--page=off", "--groups=2", "--fault_tolerance.min_replica_size=2"
    done = outlast("launch", "train.py", *options, cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and not (tmp_path / "preempt").exists() and "warning" not in output, output
    assert json.loads((tmp_path / "journal.json").read_text())["steps"] == [*range(1, 13)], output
