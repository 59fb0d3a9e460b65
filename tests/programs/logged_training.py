"""`python logged_training.py FRONT_END STEPS`: log each step to TensorBoard, and with `WANDB_BASE_URL` to W&B."""

import os
import sys

import torch
from torch.utils.data import DataLoader

STEPS, USES_WANDB = int(sys.argv[2]), "WANDB_BASE_URL" in os.environ
torch.manual_seed(0)
DATA = [{"x": x, "labels": x.sum()} for x in torch.randn(64, 4)]


class Line(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}


def loop() -> None:
    import wandb
    from torch.utils.tensorboard import SummaryWriter

    import outlast

    model, writer = Line(4, 1), SummaryWriter("logs")
    writer.add_scalar("loss", 9.0, 0)  # a baseline, which every process logs again
    wandb.init(mode=None if USES_WANDB else "disabled")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with outlast.run("run", model, optimizer, data=DataLoader(DATA, 4), steps=STEPS) as run:
        for step in run:
            for batch in step:
                model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            wandb.log({"step": int(step)})
            if run.is_leader:
                writer.add_scalar("loss", step.loss, step)
    writer.close()
    wandb.finish()


def transformers() -> None:
    from transformers import Trainer, TrainingArguments

    trackers = ["tensorboard", "wandb"] if USES_WANDB else ["tensorboard"]
    args = TrainingArguments(
        "out", max_steps=STEPS, logging_steps=1, report_to=trackers, use_cpu=True, save_strategy="no", disable_tqdm=True
    )
    Trainer(Line(4, 1), args, train_dataset=DATA).train()


def lightning() -> None:
    from lightning.pytorch import LightningModule, Trainer, loggers

    class Model(LightningModule):
        def __init__(self, width: int = 4) -> None:
            super().__init__()
            self.save_hyperparameters()
            self.line = Line(width, 1)

        def training_step(self, batch):
            self.log("loss", loss := self.line(**batch)["loss"])
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trackers = [loggers.TensorBoardLogger("logs"), *([loggers.WandbLogger()] if USES_WANDB else [])]
    trainer = Trainer(max_steps=STEPS, logger=trackers, log_every_n_steps=1, enable_progress_bar=False)
    trainer.fit(Model(), DataLoader(DATA, 4))


if __name__ == "__main__":
    {"loop": loop, "transformers": transformers, "lightning": lightning}[sys.argv[1]]()
