"""A script for spot machines, which knows nothing of outlast: it resumes from the trainer's last checkpoint in `out`.

Its argument is "transformers" or "lightning". `CRASH_AFTER` names a step, and `SEED` selects another experiment.
`STOP_AT` stops training early, and with `HANG`, the script then never saves its model. With `RESUME`, it asks
transformers to resume even if it sees no checkpoint, as at a restart.
"""

import os
import sys
import threading
from pathlib import Path
from typing import Any

import torch

EPOCHS, BATCH_SIZE = 4, 4
STOP_AT = int(os.environ.get("STOP_AT", -1))
torch.manual_seed(int(os.environ.get("SEED", 0)))
DATA: Any = [{"x": x, "labels": x.square().sum()} for x in torch.randn(16, 4)]


class Line(torch.nn.Linear):
    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> Any:
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}


def crash_if_due(completed_steps: int) -> None:
    if str(completed_steps) == os.environ.get("CRASH_AFTER"):
        os._exit(1)


def train_with_transformers(model: Line) -> None:
    import transformers
    from transformers.trainer_utils import get_last_checkpoint

    class Crash(transformers.TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            crash_if_due(state.global_step)

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop |= state.global_step == STOP_AT

    args = transformers.TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=0.05,
        save_steps=3,
        save_total_limit=1,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(model, args, train_dataset=DATA, callbacks=[Crash()])
    trainer.train(resume_from_checkpoint="RESUME" in os.environ or get_last_checkpoint("out"))


def train_with_lightning(model: Line) -> None:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> Any:
            crash_if_due(self.global_step)
            return self.model(**batch)

        def on_train_epoch_end(self) -> None:
            self.trainer.should_stop = self.global_step == STOP_AT

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), 0.05)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]

    callback = ModelCheckpoint("out", save_last=True)
    trainer = lightning.Trainer(max_epochs=EPOCHS, callbacks=callback, logger=False, enable_progress_bar=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(DATA, BATCH_SIZE), ckpt_path="last")


Path("out").mkdir(exist_ok=True)
line = Line(4, 1)
{"transformers": train_with_transformers, "lightning": train_with_lightning}[sys.argv[1]](line)
if "HANG" in os.environ:
    print("training has ended", flush=True)
    threading.Event().wait()
torch.save(line.state_dict(), "final.pt")
