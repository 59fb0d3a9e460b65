"""An evaluation of an average that only the main process keeps gives what it gives in one process."""

import json
from pathlib import Path

import pytest
from cases import in_full, in_release
from forked import FRAMEWORKS, outlast

PRELUDE = """
import copy, json, os, signal, torch
from pathlib import Path
torch.manual_seed(0)
KIND, STEPS = os.environ["KIND"], 12
data = [{"x": x, "labels": x.sum()} for x in torch.randn(1, 4).repeat(96, 1)]
held_out = [{"x": x, "labels": x.sum()} for x in data[0]["x"] + 0.1 * torch.randn(16, 4)]
scores = []

class Line(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))
        self.biases = torch.nn.ParameterList(torch.zeros(1) for _ in range(1 if KIND == "short" else 40))
    def forward(self, x, labels):
        return {"loss": (x @ self.weight + sum(self.biases) / 40 - labels).square().mean()}

class Averaging:
    def __init__(self, model):
        self.mean = None
        if KIND != "late":
            self.begin(model)
    def begin(self, model):
        if self.mean is None:
            self.mean = copy.deepcopy(model if KIND == "model" else model.state_dict())
    def weights(self):
        return self.mean.state_dict() if KIND == "model" else self.mean
    def update(self, model):
        for mean, weight in zip(self.weights().values(), model.state_dict().values()):
            (mean.data if KIND == "model" else mean).lerp_(weight, 0.2)
    def swap_in(self, model):
        LIVE[:] = [copy.deepcopy(model.state_dict())]
        model.load_state_dict(self.weights())
    def swap_out(self, model):
        model.load_state_dict(LIVE.pop())
    def write(self, **others):
        mean = torch.cat([*self.weights().values()]).tolist()
        Path("results.json").write_text(json.dumps({"mean": mean, "scores": scores, **others}))
LIVE = []

def preempt(place, is_main):
    if is_main and os.path.exists(place):
        os.remove(place)
        os.kill(os.getpid(), signal.SIGKILL)
"""
LIGHTNING = """
import lightning as L
from lightning.pytorch.utilities import rank_zero_only

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = Line()
    def training_step(self, batch):
        return self.line(**batch)["loss"]
    def validation_step(self, batch):
        self.log("score", self.line(**batch)["loss"])
    def on_validation_epoch_end(self):
        preempt(f"evaluation {self.global_step}", self.trainer.is_global_zero)
        scores.append(float(self.trainer.callback_metrics["score"]))
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.02)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "score"}}

class Average(Averaging, L.Callback):
    def on_train_start(self, trainer, module):
        self.begin(module)
    def on_train_batch_start(self, trainer, *_):
        preempt(f"step {trainer.global_step}", trainer.is_global_zero)
    @rank_zero_only
    def on_train_batch_end(self, trainer, module, *_):
        self.update(module)
    def on_validation_start(self, trainer, module):
        self.swap_in(module)
    def on_validation_end(self, trainer, module):
        self.swap_out(module)
    def state_dict(self):
        return {"mean": self.mean}
    def load_state_dict(self, state):
        self.mean = state["mean"]

model = Model()
average, best = Average(model), L.pytorch.callbacks.ModelCheckpoint("best", "{step}", monitor="score")
trainer = L.Trainer(accelerator="cpu", max_steps=STEPS, limit_train_batches=3, logger=False, num_sanity_val_steps=0,
    callbacks=[average, best, L.pytorch.callbacks.EarlyStopping("score", patience=1)], enable_progress_bar=False)
trainer.fit(model, torch.utils.data.DataLoader(data, 2), torch.utils.data.DataLoader(held_out, 2))
if trainer.is_global_zero:
    average.write(best=Path(best.best_model_path).name, last=trainer.global_step)
"""
TRANSFORMERS = """
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

class Average(Averaging, TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        self.begin(model)
    def on_step_begin(self, args, state, control, **_):
        preempt(f"step {state.global_step}", state.is_world_process_zero)
    def on_step_end(self, args, state, control, model, **_):
        if state.is_world_process_zero:
            self.update(model)
        if control.should_evaluate:
            self.swap_in(model)
    def on_prediction_step(self, args, state, control, **_):
        preempt(f"evaluation {state.global_step}", state.is_world_process_zero)
    def on_evaluate(self, args, state, control, model, metrics, **_):
        self.swap_out(model)
        scores.append(metrics["eval_loss"])

args = TrainingArguments("out", max_steps=STEPS, per_device_train_batch_size=2, per_device_eval_batch_size=2,
    use_cpu=True, report_to=[], eval_strategy="steps", eval_steps=3, save_steps=3, load_best_model_at_end=True,
    optim="sgd", learning_rate=0.1, disable_tqdm=True)
model = Line()
average = Average(model)
trainer = Trainer(model, args, train_dataset=data, eval_dataset=held_out, callbacks=[average, EarlyStoppingCallback(1)])
trainer.train()
if args.should_save:
    average.write(best=trainer.state.best_model_checkpoint, last=trainer.state.global_step)
"""
PROGRAMS = {"lightning": LIGHTNING, "transformers": TRANSFORMERS}


@pytest.mark.parametrize(
    ("framework", "kind", "fault"),
    [
        ("lightning", "long", "step 7"),
        ("transformers", "model", "step 7"),
        *in_release(("lightning", "late", "step 7"), ("lightning", "short", "evaluation 9")),
        *in_full(("transformers", "late", "evaluation 9"), ("transformers", "long", "evaluation 3")),
    ],
)
def test_the_average_and_its_scores_outlive_the_leader(tmp_path: Path, framework: str, kind: str, fault: str) -> None:
    plain, launched = tmp_path / "plain", tmp_path / "launched"
    for directory in (plain, launched):
        directory.mkdir()
        (directory / "train.py").write_text(PRELUDE + PROGRAMS[framework])
    code, output = FRAMEWORKS.run(plain, ["train.py"], KIND=kind)
    assert code == 0, output

    (launched / fault).touch()
    options = "--run-dir=run", "--page=off", "--data-parallel=1", "--groups=2", "--fault_tolerance.min_replica_size=2"
    done = outlast("launch", "train.py", *options, cwd=launched, server=FRAMEWORKS, KIND=kind)
    (launched / "output").write_text(output := done.stdout + done.stderr)
    assert done.returncode == 0 and not (launched / fault).exists(), output
    expected, results = (json.loads((each / "results.json").read_text()) for each in (plain, launched))
    assert expected["last"] == 12 and len(set(expected["scores"])) == 4
    assert results == expected, output
    assert "an evaluation isn't divided" in output and "diverged" not in output, output
    assert ("during an evaluation of weights" in output) == fault.startswith("evaluation"), output
    assert "differs between" not in output and "only the main process changes" not in output, output
