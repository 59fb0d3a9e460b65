"""One training program for each front end, with the same model, data and schedule, for the semi-synchronous contract.

Run it as a script with the front end's name, or pass `BigramTrainer` as `job.trainer`. Each process logs what it does
to `trace-PID.jsonl` in the working directory, and injects the fault that the variable FAULT names.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from struck import mark
from torch import nn

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.core.events import read_events
from outlast.trainer import Trainer

STEPS, SYNC_STEPS, MICROBATCHES = 24, 4, 2
EPOCH_BATCHES = 20
"""Ten steps, so that epochs end in the middle of rounds, and the run ends in the middle of an epoch."""
VOCABULARY, TARGETS = 32, 16
END_STEP = 10
"""The step in which one group stops early."""
WARM_UP_STEPS = 4
"""The step after which a synchronous run is asked to stop."""
KILL_STEPS = {"kill": 7, "kill all": 7, "kill in the last round": STEPS - 1}
FAULT = os.environ.get("FAULT", "")
EVALUATES = bool(os.environ.get("EVALUATES"))
EVAL_STEPS = 6
DEVICE = "cuda" if torch.cuda.device_count() else "cpu"


def tokens(number):
    """Return a microbatch. Its first token is its index in the epoch."""
    index = number % EPOCH_BATCHES
    rest = torch.randint(VOCABULARY, (TARGETS,), generator=torch.Generator().manual_seed(index))
    return torch.cat([torch.tensor([index]), rest])[None]


class Bigram(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Parameter(torch.randn(VOCABULARY, VOCABULARY, generator=torch.Generator().manual_seed(0)))

    def forward(self, input_ids, return_loss=True):
        if EVALUATES and not self.training:
            trace(evaluated=self.table.tolist())
        probe.batch = int(input_ids[0, 0])
        return {"loss": F.cross_entropy(self.table[input_ids[0, :-1]], input_ids[0, 1:].to(self.table.device))}


def optimization(model):
    """Return an optimizer and a scheduler, which raises an error if it is stepped too often."""
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    return optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, 2.0, total_steps=STEPS, cycle_momentum=False)


def schedule():
    """Return the learning rate of each step in plain PyTorch."""
    optimizer, scheduler = optimization(Bigram())
    rates = []
    for _ in range(STEPS):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


def trace(**fields):
    mark(path := Path(f"trace-{os.getpid()}.jsonl"))  # so that it isn't cut back to a checkpoint
    with path.open("a") as file:
        file.write(json.dumps(fields) + "\n")


def launcher_pid():
    return next(event["pid"] for event in read_events("run") if event["kind"] == "launch")


class Probe:
    """Logs each update, and injects the fault."""

    batch = group = updates = 0

    def watch(self, optimizer, group=None):
        self.group = launch_context.group if group is None else group
        self.is_restarted = Path(f"killed-{self.group}").exists()
        optimizer.register_step_post_hook(self.on_update)
        return optimizer

    def on_update(self, optimizer, *_):
        group = optimizer.param_groups[0]
        if group["params"][0].grad is None:
            return
        trace(batch=self.batch, lr=float(group["lr"]))
        self.updates += 1
        is_victim = not self.is_restarted and (self.group == 1 or FAULT == "kill all")
        if is_victim and self.updates == KILL_STEPS.get(FAULT):
            mark(f"killed-{self.group}")
            os.kill(os.getpid(), signal.SIGKILL)
        if FAULT == "warm-up" and self.group == 0 and self.updates == WARM_UP_STEPS:
            os.kill(launcher_pid(), signal.SIGTERM)
        if FAULT == "warm-up" and self.updates >= WARM_UP_STEPS:
            time.sleep(0.5)  # so that the stop arrives before the run's end
        if self.is_restarted:
            Path("rejoined").touch()
        awaits_peer = FAULT == "kill" and Path("killed-1").exists() and not Path("rejoined").exists()
        if awaits_peer or (FAULT == "straggler" and self.group == 1):
            time.sleep(0.6)

    def wants_end(self, step):
        return FAULT == "early stop" and self.group == 1 and step >= END_STEP


probe = Probe()


class BigramTrainer(Trainer):
    def build_model(self):
        return Bigram().to(self.device)

    def init_weights(self):
        pass

    def build_optimizer(self):
        return probe.watch(torch.optim.SGD(self.model.parameters(), 1.0), self.config.fault_tolerance.replica_id)

    def learning_rate(self, step):
        return RATES[step - 1]

    def batch(self, samples):
        return tokens(samples.start)

    def loss(self, batch):
        return self.model(batch)["loss"] * TARGETS, TARGETS

    def finish(self):
        super().finish()
        trace(weights=self.model.table.tolist(), counted=self.step)


RATES = schedule()


def custom_loop():
    model = Bigram().to(DEVICE)
    optimizer, scheduler = optimization(model)
    options = {"steps": STEPS, "microbatches": MICROBATCHES, "resume": FAULT == "reopen", "check_data": False}
    with outlast.run("run", model, probe.watch(optimizer), scheduler, **options) as run:
        for step in run:
            for unit in step:
                unit.backward(model(tokens(unit.number))["loss"], TARGETS)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            if not step.is_extra:
                trace(step=step, scheduled=scheduler.last_epoch, loss=step.loss)
                for unit in run.evaluation(1) if EVALUATES and step % EVAL_STEPS == 0 else ():
                    unit.count(model(tokens(0))["loss"], TARGETS)
            if EVALUATES:
                run.state["local"] = step.loss
            if probe.wants_end(step):
                run.end()
    trace(weights=model.table.tolist(), counted=scheduler.last_epoch)


def transformers_trainer():
    import transformers

    from outlast.hf import survive

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= probe.wants_end(state.global_step)

        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs:
                trace(step=state.global_step, scheduled=scheduler.last_epoch, loss=logs["loss"])

    model = Bigram().to(DEVICE)
    optimizer, scheduler = optimization(model)
    args = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=MICROBATCHES,
        train_sampling_strategy="sequential",
        max_grad_norm=0.0,
        logging_steps=1,
        save_strategy="steps" if EVALUATES else "no",
        eval_strategy="steps" if EVALUATES else "no",
        save_steps=EVAL_STEPS,
        eval_steps=EVAL_STEPS,
        load_best_model_at_end=EVALUATES,
        report_to=[],
        use_cpu=DEVICE == "cpu",
        disable_tqdm=True,
    )
    rows = [{"input_ids": tokens(number)[0]} for number in range(EPOCH_BATCHES)]
    optimizers = probe.watch(optimizer), scheduler
    trainer = transformers.Trainer(
        model, args, train_dataset=rows, eval_dataset=rows[:1], optimizers=optimizers, callbacks=[Callback()]
    )
    survive(trainer).train()
    trace(weights=model.table.tolist(), counted=trainer.state.global_step)


def lightning_trainer():
    import lightning

    from outlast.lightning import survive

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Bigram()

        def training_step(self, batch):
            return self.model(batch)["loss"]

        def validation_step(self, batch):
            self.model(batch)

        def configure_optimizers(self):
            optimizer, scheduler = optimization(self.model)
            return [probe.watch(optimizer)], [{"scheduler": scheduler, "interval": "step"}]

        def on_train_batch_end(self, outputs, batch, index):
            if index % MICROBATCHES == MICROBATCHES - 1:
                loss = float(outputs["loss"]) * MICROBATCHES
                trace(step=self.global_step, scheduled=self.lr_schedulers().last_epoch, loss=loss)
                self.trainer.should_stop |= probe.wants_end(self.global_step)

    module = Module()
    trainer = lightning.Trainer(
        max_steps=STEPS,
        accumulate_grad_batches=MICROBATCHES,
        accelerator=DEVICE,
        logger=False,
        enable_checkpointing=EVALUATES,
        callbacks=[
            lightning.pytorch.callbacks.ModelCheckpoint("out", "{step}", save_top_k=-1, save_on_train_epoch_end=True)
        ]
        * EVALUATES,
        num_sanity_val_steps=0,
        limit_val_batches=int(EVALUATES),
        **({"val_check_interval": EVAL_STEPS * MICROBATCHES, "check_val_every_n_epoch": None} if EVALUATES else {}),
        enable_progress_bar=False,
    )
    rows = [tokens(number)[0] for number in range(EPOCH_BATCHES)]
    survive(trainer).fit(module, torch.utils.data.DataLoader(rows), torch.utils.data.DataLoader(rows))
    trace(weights=module.model.table.tolist(), counted=trainer.global_step)


if __name__ == "__main__":
    {"loop": custom_loop, "transformers": transformers_trainer, "lightning": lightning_trainer}[sys.argv[1]]()
