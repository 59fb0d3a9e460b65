"""A model with BatchNorm and dropout in each front end: `reported_steps.py FRONT_END`.

Each group appends the numbers that it sees in a step to `seen-GROUP.jsonl`, and saves its last weights. The variable
WORDS lists options:

- `stop`: the run is stopped after step 4.
- `lose`: step 2 changes the loss through an environment variable, which no checkpoint holds.
- `pause`: group 1 stays in a microbatch of step 5 until its peer is several steps ahead.
- `forget`: groups keep no results for such a peer.
- `idle`: a process repeats no earlier result in an idle step, as if it had just started.
- `unchecked`: resumes aren't verified.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.programs.api.state import step_results
from outlast.programs.api.steps import step_update

STEPS, STOP_STEP, PAUSE_STEP, WAKE_STEP = 16, 4, 5, 9
WORDS, GROUP = os.environ.get("WORDS", "").split(), launch_context.group
ROWS = [{"x": x} for x in torch.randn(44, 4, generator=torch.Generator().manual_seed(0))]
"""Eleven batches, so that an epoch's last step is short."""
OPTIONS = {"checkpoint_every": 4} | ({"check": False} if "unchecked" in WORDS else {})


def seen(directory, group):
    """Return the numbers that a group has seen, by step."""
    file = Path(directory, f"seen-{group}.jsonl")
    return dict(map(json.loads, file.read_text().splitlines())) if file.exists() else {}


def wait_for(is_reached):
    deadline = time.monotonic() + 60
    while not is_reached():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def report(step, *numbers):
    with Path(f"seen-{GROUP}.jsonl").open("a") as file:
        file.write(json.dumps([step, [*map(float, numbers)]]) + "\n")
    if "lose" in WORDS and step == 2:
        os.environ["PENALTY"] = "0.5"
    if "stop" in WORDS and step == STOP_STEP:
        signal.raise_signal(signal.SIGTERM)
    if "pause" in WORDS and GROUP == 0 and step >= WAKE_STEP and max(seen(".", 1)) < PAUSE_STEP:
        time.sleep(1.0)  # it can't just wait, because its peer needs a quorum to heal


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout()) for _ in range(2))

    def forward(self, x, return_loss=True):
        if "pause" in WORDS:
            time.sleep(0.05)  # or noise may make group 1 seem so slow that it gets no microbatch to stay in
        if "pause" in WORDS and GROUP == 1 and PAUSE_STEP - 1 in seen(".", 1):
            wait_for(lambda: WAKE_STEP in seen(".", 0))
        y = self.blocks[1](self.blocks[0](x))
        return {"loss": (y - x).square().mean() + float(os.environ.get("PENALTY", 0)) * y.abs().mean()}


def custom_loop(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with outlast.run("run", model, optimizer, data=DataLoader(ROWS, 4), steps=STEPS, **OPTIONS) as run:
        for step in run:
            numbers = []
            for phase in ("first", "second"):
                for batch in step:
                    model(**batch)["loss"].backward()
                    step.microbatch.values[phase] = batch["x"].abs().sum()
                total = sum(values[phase] for values in step.values)
                numbers.append([step.loss, step.grad_norm, step.clip(1.0), total / step.weight if step.values else 1])
                optimizer.step()
                optimizer.zero_grad()
            if not step.is_extra:
                report(int(step), *numbers[0])
            for microbatch in run.evaluation(1) if step == 8 else ():  # this makes the last step an idle one
                microbatch.count(0.0)


def transformers_trainer(model):
    import transformers

    from outlast.hf import survive

    class Reporter(transformers.TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs:
                report(state.global_step, logs["loss"], logs["grad_norm"])

    args = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=4,
        learning_rate=0.05,
        logging_steps=1,
        save_strategy="no",
        eval_strategy="steps",
        eval_steps=STEPS,
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(model, args, train_dataset=ROWS, eval_dataset=ROWS[:4], callbacks=[Reporter()])
    survive(trainer, **OPTIONS).train()


def lightning_trainer(model):
    import lightning

    from outlast.lightning import survive

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch, batch_idx):
            self.log("loss", loss := self.model(**batch)["loss"] * (1 + batch_idx / 10))
            return loss

        def validation_step(self, batch):
            self.model(**batch)

        def on_before_optimizer_step(self, optimizer):
            if norms := lightning.pytorch.utilities.grad_norm(self, 2):
                self.log("norm", norms["grad_2.0_norm_total"])

        def on_train_batch_end(self, *_):
            if not self.trainer.fit_loop._should_accumulate():
                report(self.global_step, *self.trainer.callback_metrics.values())

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_steps=STEPS, accelerator="cpu", num_sanity_val_steps=0, **quiet)
    survive(trainer, **OPTIONS).fit(Module(), DataLoader(ROWS, 4), DataLoader(ROWS[:8], 4))


FRONT_ENDS = {"loop": custom_loop, "transformers": transformers_trainer, "lightning": lightning_trainer}

if __name__ == "__main__":
    if "forget" in WORDS:
        step_results.MAX_STEPS = 0
    if "idle" in WORDS:
        step_update.StepUpdate._keep = lambda *_: None
    FRONT_ENDS[sys.argv[1]](trained := Model())
    torch.save(trained.state_dict(), f"weights-{GROUP}.pt")
