"""`lone_trainer.py LIBRARY [FEATURE…]`: an ordinary script of transformers, TRL or Lightning, with faults.

It shuffles, has dropout, evaluates and saves the trainer's checkpoints. `result.json` gets a hash of its weights and
what it has logged. `FAULTS` names a directory with a file `STEP-SIGNAL` for each signal that it sends itself once.
"""

import contextlib
import hashlib
import inspect
import json
import multiprocessing
import os
import signal
import sys
import textwrap
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

LIBRARY, *FEATURES = sys.argv[1:]
NUMBERS = {name: float(value) for name, _, value in (each.partition("=") for each in FEATURES) if value}
"""The features that are given as `NAME=VALUE`."""
EPOCHS, STEPS, RATE = int(NUMBERS.get("length", 4)), int(NUMBERS.get("steps", -1)), NUMBERS.get("rate", 0.05)
PATIENCE = int(NUMBERS.get("patience", 50))
IS_FIRST_RANK = os.environ.get("RANK", "0") == "0"


def after_step(step: int) -> None:
    if not IS_FIRST_RANK:
        return
    for marker in Path(os.environ.get("FAULTS", "no-faults")).glob(f"{step}-*"):
        marker.unlink()
        if "wandb" in FEATURES:  # it sends every 15 seconds, and a kill loses what it hasn't sent
            urllib.request.urlopen(f"{os.environ['WANDB_BASE_URL']}/await-history", timeout=90).close()
        os.kill(os.getpid(), signal.Signals[marker.name.partition("-")[2]])


def finish(model: nn.Module, **logs: Any) -> None:
    if not IS_FIRST_RANK:
        return
    weights = repr([tensor.tolist() for tensor in model.state_dict().values()])
    Path("result.json").write_text(json.dumps({"weights": hashlib.sha256(weights.encode()).hexdigest(), **logs}))


def deepspeed_config(stage: int) -> dict[str, Any]:
    import deepspeed

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # which would need a compiler
    deepspeed.init_distributed("gloo")
    buckets = {"reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
    zero = {"stage": stage, "stage3_gather_16bit_weights_on_model_save": True, **buckets}
    sizes = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping")
    return {"zero_optimization": zero, **dict.fromkeys(sizes, "auto")}


def train_transformers() -> None:
    import transformers

    class Faults(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs) -> None:
            after_step(state.global_step)

    config = transformers.GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=1, bos_token_id=1, eos_token_id=1)
    model = transformers.GPT2LMHeadModel(config)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(2, 16, (28, 6)).tolist()]
    arguments: dict[str, Any] = {
        "output_dir": "out",
        "num_train_epochs": EPOCHS,
        "max_steps": STEPS,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 3,
        "learning_rate": RATE,
        "lr_scheduler_type": "constant" if "constant" in FEATURES else "linear",
        "logging_steps": 4,
        "eval_strategy": "steps",
        "eval_steps": 3,
        "save_steps": 3,
        "save_total_limit": None if "all_checkpoints" in FEATURES else 2,
        "load_best_model_at_end": True,
        "metric_for_best_model": "loss",
        "greater_is_better": True,  # so that the best model is an early one, which a new host must download
        "report_to": [each for each in FEATURES if each in ("tensorboard", "wandb")],
        "dataloader_num_workers": 2 * ("workers" in FEATURES),
        "dataloader_persistent_workers": "workers" in FEATURES,
        "use_cpu": not torch.cuda.is_available(),
        "bf16": False,
    }
    if "epochs" in FEATURES:
        arguments |= {"eval_strategy": "epoch", "save_strategy": "epoch", "logging_strategy": "epoch"}
    if "edited" in FEATURES:  # as Unsloth does
        names = dict(vars(sys.modules["transformers.trainer"]))
        exec(textwrap.dedent(inspect.getsource(transformers.Trainer._inner_training_loop)), names)
        transformers.Trainer._inner_training_loop = names["_inner_training_loop"]
    if "helper" in FEATURES:
        from outlast import get_data_parallel_size

        assert get_data_parallel_size() == 1
    if "zero" in NUMBERS:
        arguments |= {"deepspeed": deepspeed_config(int(NUMBERS["zero"])), "optim": "adamw_torch"}
    callbacks = [Faults(), transformers.EarlyStoppingCallback(PATIENCE)]
    if LIBRARY == "trl":
        import datasets
        import peft
        import tokenizers
        import trl

        data = datasets.Dataset.from_list(rows)
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(16)}, "0"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
        lora = peft.LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True)
        arguments = trl.SFTConfig(**arguments)
        trainer = trl.SFTTrainer(
            model, arguments, None, data, data.take(4), tokenizer, callbacks=callbacks, peft_config=lora
        )
    else:
        arguments = transformers.TrainingArguments(**arguments)
        data = rows
        if "stream" in FEATURES:  # which Accelerate reads on rank 0, and sends to the other ranks
            import datasets

            data = datasets.Dataset.from_list(rows).to_iterable_dataset(2).shuffle(seed=1, buffer_size=5)
        trainer = transformers.Trainer(model, arguments, None, data, rows[:4], callbacks=callbacks)
    trainer.train(resume_from_checkpoint=os.environ.get("START"))
    trainer.save_model("final")
    timings = ("_runtime", "_per_second")
    logs = [{key: row[key] for key in row if not key.endswith(timings)} for row in trainer.state.log_history]
    saved = [hashlib.sha256(file.read_bytes()).hexdigest() for file in Path("final").glob("*.safetensors")]
    finish(trainer.model, logs=logs, best=trainer.state.best_model_checkpoint, saved=saved)


class Stream(IterableDataset):
    def __init__(self, rows: torch.Tensor) -> None:
        self.rows = rows

    def __iter__(self):
        return iter(self.rows[torch.randperm(len(self.rows))])


def train_lightning() -> None:
    import lightning
    import torchmetrics
    from lightning.pytorch import callbacks, loggers

    class Module(lightning.LightningModule):
        def __init__(self, lr: float) -> None:
            super().__init__()
            self.save_hyperparameters()
            self.network = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
            self.rows = torch.randn(20, 4)
            self.error = torchmetrics.MeanAbsoluteError()
            self.means = []

        def train_dataloader(self) -> DataLoader:
            if "stream" in FEATURES:
                return DataLoader(Stream(self.rows), 4)
            return DataLoader(self.rows, 4, shuffle=True, num_workers=2 * ("workers" in FEATURES))

        def val_dataloader(self) -> DataLoader:
            if "workers" in FEATURES:
                return DataLoader(self.rows[:8], 4, num_workers=1, persistent_workers=True, collate_fn=torch.stack)
            return DataLoader(torch.randn(8, 4), 4)

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            output = self.network(batch)[:, 0]
            loss = (output - batch.sum(1)).square().mean()
            self.error(output, batch.sum(1))
            self.log_dict({"loss": loss, "error": self.error}, on_step=True, on_epoch=True, prog_bar=True)
            return loss

        def validation_step(self, batch: torch.Tensor) -> None:
            self.log("val_loss", (self.network(batch)[:, 0] - batch.sum(1)).square().mean())

        def on_train_batch_end(self, *_: object) -> None:
            after_step(self.trainer.fit_loop.total_batch_idx + 1)

        def on_train_epoch_end(self) -> None:
            self.means.append({name: value.item() for name, value in self.trainer.callback_metrics.items()})

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), self.hparams["lr"])
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, threshold=0.5, patience=0)
            return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "val_loss"}

    module = Module(RATE)
    checkpoints = callbacks.ModelCheckpoint(monitor="val_loss", save_last=True)
    chosen = [checkpoints, callbacks.EarlyStopping("val_loss", 100.0, PATIENCE), callbacks.LearningRateMonitor()]
    if "schedule" in FEATURES:
        chosen.append(callbacks.GradientAccumulationScheduler({0: 1, 2: 2}))
    if "pruning" in FEATURES:
        chosen.append(callbacks.ModelPruning("l1_unstructured", amount=0.1))
    if "tqdm" in FEATURES:
        chosen.append(callbacks.TQDMProgressBar())
    if "config" in FEATURES:  # the callback of `LightningCLI`, whose parser needs another package
        from lightning.pytorch.cli import SaveConfigCallback

        parser = SimpleNamespace(save=lambda config, path, **_: Path(path).write_text(str(config)))
        chosen.append(SaveConfigCallback(parser, FEATURES))
    logger = loggers.CSVLogger("logs")
    trainer = lightning.Trainer(
        devices=2 if "ddp" in FEATURES or "ddp_spawn" in FEATURES else "auto",
        strategy="ddp_spawn" if "ddp_spawn" in FEATURES else "auto",
        max_epochs=EPOCHS,
        max_steps=STEPS,
        callbacks=chosen,
        logger=[logger, loggers.TensorBoardLogger("board")],
        log_every_n_steps=2,
        num_sanity_val_steps=0 if "unchecked" in FEATURES else 2,
        val_check_interval=2 if "often" in FEATURES else None,
        reload_dataloaders_every_n_epochs=int("reload" in FEATURES),
    )
    if "interrupted" in FEATURES:  # a first training that an exception ends, and whose checkpoint the second takes

        def interrupt(trainer: Any, _: Any) -> None:
            raise ValueError(trainer.save_checkpoint("first.ckpt"))

        interruption = callbacks.LambdaCallback(on_train_epoch_end=interrupt)
        with contextlib.suppress(ValueError):
            lightning.Trainer(callbacks=[interruption], logger=False, enable_checkpointing=False).fit(Module(RATE))
        os.environ["START"] = "first.ckpt"
    trainer.fit(module, ckpt_path=os.environ.get("START"))
    rows = Path(logger.log_dir, "metrics.csv").read_text().splitlines()
    best = os.path.relpath(checkpoints.best_model_path)
    finish(module, means=module.means, rows=rows, best=best, validated=trainer.validate(module, ckpt_path="best"))


if __name__ == "__main__":
    if "fork" in FEATURES:  # which starts workers much faster
        multiprocessing.set_start_method("fork", force=True)
    torch.manual_seed(1)
    train_lightning() if LIBRARY == "lightning" else train_transformers()
