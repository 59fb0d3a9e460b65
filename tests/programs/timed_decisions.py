"""Trainers whose groups disagree on when to log, evaluate and save: `timed_decisions.py FRAMEWORK [HABIT…]`.

In place of a clock, the main process and the other processes have different lists of steps.
"""
# pyright: reportArgumentType=false, reportIncompatibleMethodOverride=false

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import lightning
import torch
from hf_programs import ARGUMENTS, Regressor, points
from transformers import Trainer, TrainerCallback, TrainingArguments

import outlast.hf
import outlast.lightning

STEPS = 12
KILLED_AFTER = 7
IN_MAIN = {"should_log": (2, 3, 7, 11), "should_evaluate": (3, 6, 10), "should_save": (3, 6, 11)}
IN_OTHERS = {"should_log": (1, 3, 5, 12), "should_evaluate": (4, 6), "should_save": (4, 7, 12)}
HABITS = sys.argv[2:]


def kill_first_leader(step: int, is_main: bool) -> None:
    """Kill the main process once, when it begins the step after `KILLED_AFTER`."""
    if "kill" in HABITS and is_main and step == KILLED_AFTER and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def train_transformers() -> None:
    class Timer(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            kill_first_leader(state.global_step, state.is_world_process_zero)

        def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
            for flag, steps in (IN_MAIN if state.is_world_process_zero else IN_OTHERS).items():
                setattr(control, flag, state.global_step in steps)
            if "diverge" in HABITS and control.should_save:
                model.head.bias.data += 1

    def score(_: Any) -> dict[str, float]:
        return {"score": {4: 9.0, 6: 2.0}.get(trainer.state.global_step, 1.0)}  # the main process's best is step 6

    never = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 99, "save_steps": 99}
    best = {"load_best_model_at_end": True, "metric_for_best_model": "score"}
    args = TrainingArguments("out", **ARGUMENTS | never | best | {"max_steps": STEPS, "gradient_accumulation_steps": 2})
    trainer = Trainer(Regressor(), args, None, points(48), points(4), compute_metrics=score, callbacks=[Timer()])
    output = (trainer if "plain" in HABITS else outlast.hf.survive(trainer)).train()
    names = ("step", "loss", "eval_loss", "total_flos", "num_input_tokens_seen")
    history = [{name: entry[name] for name in names if name in entry} for entry in trainer.state.log_history]
    if trainer.is_world_process_zero():
        report(trainer.model, history=history, loss=output.training_loss, best=trainer.state.best_model_checkpoint)


def train_lightning() -> None:
    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(3, 1)

        def training_step(self, batch: Any) -> Any:
            return (self.layer(batch) - 1).square().mean()

        def on_train_batch_start(self, *_: Any) -> None:
            kill_first_leader(self.global_step, self.trainer.is_global_zero)

        def on_train_batch_end(self, *_: Any) -> None:
            steps = IN_MAIN if self.trainer.is_global_zero else IN_OTHERS
            if self.global_step in steps["should_log"]:
                self.log("logged_at", float(self.global_step))
            if self.global_step in steps["should_save"]:
                self.trainer.save_checkpoint(f"out/checkpoint-{self.global_step}")

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.1)

    class TimedCheckpoint(lightning.pytorch.callbacks.ModelCheckpoint):
        def _should_skip_saving_checkpoint(self, trainer: Any) -> bool:
            return trainer.global_step not in (IN_MAIN if trainer.is_global_zero else IN_OTHERS)["should_save"]

    module = Module()
    newest = TimedCheckpoint("out", "checkpoint-{step}", every_n_train_steps=1)
    trainer = lightning.Trainer(max_steps=STEPS, accelerator="cpu", enable_progress_bar=False, callbacks=[newest])
    trainer = trainer if "plain" in HABITS else outlast.lightning.survive(trainer)
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(48, 3), 2))
    if trainer.is_global_zero:
        report(module, newest=Path(newest.best_model_path).name, logged_at=float(trainer.callback_metrics["logged_at"]))


def report(model: Any, **values: Any) -> None:
    """Write the weights, the names of the checkpoints and further values into `result.json`."""
    values["weights"] = [p.tolist() for p in model.parameters()]
    values["checkpoints"] = sorted(path.name for path in Path("out").glob("checkpoint-*"))
    Path("result.json").write_text(json.dumps(values))


if __name__ == "__main__":
    torch.manual_seed(0)
    {"transformers": train_transformers, "lightning": train_lightning}[sys.argv[1]]()
