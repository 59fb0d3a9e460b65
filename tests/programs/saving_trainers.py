"""A transformers or Lightning script that saves as its JSON argument says. It doesn't import outlast.

The model passes the weights that suit the held-out data in the sixth of its twelve steps. Environment variables:

    LEARNING_RATE    makes it another run, which writes no files of its own
    FOLDS            the number of models that it trains
    HALT_AFTER       the step after which it creates `../halted` and waits to be killed
    OUTPUT_DIR       the directory for the checkpoints, which the script makes absolute
    START            the checkpoint from which the trainer starts
    UNSENT_STEP      the step from which no output reaches the store, as if the files were large
"""

import fcntl
import json
import os
import sys
import time
from pathlib import Path

import file_operations
import torch

OPTIONS = json.loads(sys.argv[1])
LEARNING_RATE = float(os.environ.get("LEARNING_RATE", 0.03))
OUTPUT_DIR = str(Path(os.environ["OUTPUT_DIR"]).absolute()) if "OUTPUT_DIR" in os.environ else "out"
torch.manual_seed(0)
# All samples are equal, so that their order doesn't matter.
TRAIN, HELD_OUT = ([{"x": torch.ones(2), "labels": torch.tensor(label)}] * 8 for label in (4.0, 2.8))


def reach(step: int) -> None:
    """Inject the faults and write the files that are due once a step is complete. Step -1 is before training."""
    if step >= 0 and os.environ.get("UNSENT_STEP") == str(step + 1):
        hooks = sys.modules["outlast.launch.outputs.hooks"]
        journal = hooks.Journal.of_this_rank()
        remote = sys.modules["outlast.core.store.client.remote_fs"].RemoteFS(f"{journal.store}/outputs")
        hooks.FileUploader(journal, print).copy(remote, is_last=True, is_finished=False)
        fcntl.flock(os.open(journal.lock_file("files"), os.O_RDONLY), fcntl.LOCK_EX)
        vars(hooks).update(CHECKPOINT_WAIT_S=0.1, URGENT_WAIT_S=0.1)
        del os.environ["UNSENT_STEP"]
    if os.environ.get("HALT_AFTER") == str(step):
        Path("../halted").symlink_to(f"/proc/{os.getpid()}")
        time.sleep(600)
    for operation in OPTIONS["operations"]:
        if operation[0] == step and "LEARNING_RATE" not in os.environ:
            file_operations.perform(*operation)


class Line(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}


def train_with_transformers() -> None:
    import transformers

    class Faults(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_):
            reach(state.global_step)

    args = transformers.TrainingArguments(
        OUTPUT_DIR,
        per_device_train_batch_size=2,
        optim="sgd",
        learning_rate=LEARNING_RATE,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **OPTIONS["saving"],
    )
    trainer = transformers.Trainer(Line(2, 1), args, train_dataset=TRAIN, eval_dataset=HELD_OUT, callbacks=[Faults()])
    trainer.train(os.environ.get("START"))
    reach(12)
    if OPTIONS["saves_model"]:
        trainer.save_model("out/final")
    print("best:", json.dumps([os.path.relpath(path)] if (path := trainer.state.best_model_checkpoint) else []))


def train_with_lightning() -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.line = Line(2, 1)

        def training_step(self, batch):
            return self.line(**batch)["loss"]

        def validation_step(self, batch):
            self.log("loss", self.line(**batch)["loss"], batch_size=2)

        def on_before_optimizer_step(self, optimizer):
            reach(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), LEARNING_RATE)

    module, callback = Module(), lightning.pytorch.callbacks.ModelCheckpoint(OUTPUT_DIR, **OPTIONS["saving"])
    trainer = lightning.Trainer(
        max_epochs=6,
        limit_train_batches=2,
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        callbacks=[callback],
    )
    loaders = (torch.utils.data.DataLoader(data, 2) for data in (TRAIN, HELD_OUT))
    trainer.fit(module, *loaders, ckpt_path=os.environ.get("START"))
    reach(12)
    if OPTIONS["saves_model"]:
        Path("out/final").mkdir(parents=True, exist_ok=True)
        torch.save({"state_dict": module.state_dict()}, "out/final/model.ckpt")
    print("best:", json.dumps(sorted(map(os.path.relpath, callback.best_k_models))))


reach(-1)
for _ in range(int(os.environ.get("FOLDS", 1))):
    {"transformers": train_with_transformers, "lightning": train_with_lightning}[OPTIONS["framework"]]()
