"""Unmodified scripts that evaluate several datasets, whose batches have different effects.

    evaluating.py FRAMEWORK NAME,NAME... [FAULT]

Each read and each evaluated batch appends a line to `work`. `results.json` gets the metrics of each evaluation during
training, and then those of the framework's own evaluation of the last weights. `kill` kills the leader in the middle
of the second evaluation, and `stop` sends it SIGTERM there.
"""

import csv
import json
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

BATCH_SIZE, NUM_SAMPLES, NUM_BATCHES, NUM_EVALUATIONS = 4, 94, 24, 3
global_losses: list[Tensor] = []


def note(*words: object) -> None:
    """Append a line to `work`, in a way that doesn't count as a batch's output."""
    descriptor = os.open("work", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(descriptor, f"{' '.join(map(str, words))}\n".encode())
    os.close(descriptor)


def notes(*words: object, directory: Path = Path()) -> list[list[str]]:
    """Return the rest of each line in `work` that begins with some words."""
    lines = map(str.split, (directory / "work").read_text().splitlines())
    return [line[len(words) :] for line in lines if line[: len(words)] == [*map(str, words)]]


def on_batch(name: str, evaluation: int, index: int) -> None:
    """Count a batch. In the second evaluation of `plain`, wait until all workers have one, then inject the fault."""
    note("batch", name, evaluation, index, os.getpid())
    if (name, evaluation) != ("plain", 2):
        return
    deadline = time.monotonic() + 100
    while len({pid for _, pid in notes("batch", name, evaluation)}) < int(os.environ.get("WORKERS", 1)):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    number = {"kill": signal.SIGKILL, "stop": signal.SIGTERM}.get(sys.argv[-1])
    if number and index == 1 and not notes("fault"):
        note("fault")
        os.kill(os.getpid(), number)


class Samples(Dataset[Any]):
    def __init__(self, name: str, count: int = NUM_SAMPLES) -> None:
        self.name, self.x, self.position = name, torch.randn(count, 8), 0

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> dict[str, Any]:
        note("read", self.name)
        x = self.x[index] + (torch.randn(8) if self.name == "random" else 0)
        if self.name == "position":
            x, self.position = self.x[self.position], (self.position + 1) % len(self)
        return {"x": x, "labels": int(x.sum() > 0), "index": index // BATCH_SIZE}


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 2))
        self.total = nn.Buffer(torch.zeros(()))
        self.losses = list[Tensor]()

    def forward(self, x: Tensor, labels: Tensor, index: Tensor) -> dict[str, Tensor]:
        logits = self.layers(x)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


@dataclass(slots=True)
class Slotted:
    losses: list[Tensor]


def enclose(losses: list[Tensor]) -> Callable[[], list[Tensor]]:
    return lambda: losses


class Effects:
    """Gives each dataset's batches their own kind of effect, on which the losses or the summary depend.

    Attributes:
        owners: Objects that have a list named `losses`. Each framework adds its own.
    """

    class_losses: ClassVar[list[Tensor]] = []

    def __init__(self, net: Net, names: list[str], local_losses: Callable[[], list[Tensor]]) -> None:
        self.owners: list[Any] = [net, Slotted([])]
        self.closures = [enclose([]), local_losses]
        self.nested: list[Any] = [[], deque()]
        self.alias: list[Tensor] | None = None
        self.net, self.count, self.lists = net, 0, {name: list[Tensor]() for name in names}
        self.bank = torch.zeros(NUM_BATCHES, 200_000 if {"bank", "rare-bank"} & {*names} else 1)
        self.table = Path(f"table-{os.getpid()}").open("a")  # noqa: SIM115
        self.rows = csv.writer(self.table)

    def owned_lists(self) -> list[Any]:
        """Return a list of each kind of owner."""
        attributes = [owner.losses for owner in self.owners]
        enclosed = [closure() for closure in self.closures]
        return [global_losses, self.class_losses, *attributes, *enclosed, *self.nested]

    def apply(self, name: str, index: int, loss: Tensor) -> Tensor:
        collected = self.lists[name]
        if name in ("append", "stack", "alias", "caught") or (name == "capped" and len(collected) < 5):
            collected.append(loss)
        match name:
            case "random":
                return loss + torch.rand(())
            case "owners":
                for losses in self.owned_lists():
                    losses.append(loss)
            case "alias":
                self.alias = collected
            case "caught":
                try:
                    return loss + len(collected)
                except BaseException:
                    return loss
            case "stack":
                return torch.stack(collected).mean()
            case "rare-append":
                collected += [loss] if index == 7 else []
                return loss + (len(collected) if index == 10 else 0)
            case "counter" | "rare-counter":
                self.count += name == "counter" or index == 10
                return loss + self.count
            case "buffer":
                self.net.total += loss * (index >= 10)
            case "bank" | "rare-bank" if name == "bank" or index == 10:
                self.bank[index, 1] += loss
            case "file" if index == 10:
                with Path(f"file-{os.getpid()}").open("a") as file:
                    print(index, file=file)
            case "flag":
                if index == 10:
                    self.net.layers[1].train()
                return loss + self.net.layers[1].training
            case "csv":
                self.rows.writerow([index])
                self.table.flush()
            case "collective" if torch.distributed.is_initialized():
                torch.distributed.all_reduce(loss, torch.distributed.ReduceOp.MAX)
            case _:
                pass
        return loss

    def summarize(self) -> float:
        """Return a number that depends on all effects and on their order, and reset them."""
        losses = [loss for collected in (*self.lists.values(), *self.owned_lists()) for loss in collected]
        if self.alias is not None:
            losses.append(torch.stack(self.alias).mean())
        total = sum(i * loss for i, loss in enumerate(losses, 1)) + self.count + self.net.total + self.bank.sum()
        self.count, self.lists = 0, {name: [] for name in self.lists}
        self.alias = None
        for collected in self.owned_lists():
            collected.clear()
        self.net.total.zero_()
        self.net.layers[1].eval()
        self.bank.zero_()
        return float(total)


def run_transformers(net: Net, effects: Effects, datasets: dict[str, Any]) -> list[dict[str, float]]:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class EffectTrainer(Trainer):
        def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            name, index = self.callback_handler.eval_dataloader.dataset.name, int(inputs["index"][0])
            on_batch(name, self.state.global_step // 2 if self.is_in_train else 0, index)
            loss, logits, labels = super().prediction_step(model, inputs, *args, **kwargs)
            return effects.apply(name, index, loss), logits, labels

    class LeaderEvaluates(TrainerCallback):
        """Starts an evaluation that looks like the trainer's next one, but has other samples."""

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.is_world_process_zero and control.should_evaluate:
                trainer.predict(other, metric_key_prefix="eval_leader")

    class Collects(TrainerCallback):
        """Owns a list."""

    other = Samples("leader")
    args = TrainingArguments(
        "out",
        max_steps=2 * NUM_EVALUATIONS,
        learning_rate=0.01,
        gradient_accumulation_steps=2,
        eval_strategy="steps",
        eval_steps=2,
        per_device_eval_batch_size=BATCH_SIZE,
        save_strategy="no",
        dataloader_pin_memory=False,
        disable_tqdm=True,
        report_to="none",
        use_cpu=True,
        **json.loads(os.environ.get("ARGUMENTS", "{}")),
    )
    trainer = EffectTrainer(
        net,
        args,
        train_dataset=Samples("train", 256),
        eval_dataset=datasets,
        callbacks=[LeaderEvaluates()] if "leader" in datasets else [],
        preprocess_logits_for_metrics=lambda logits, _: logits.softmax(-1),
        compute_metrics=lambda p: {"score": float(p.predictions[:, 0] @ p.label_ids), "effects": effects.summarize()},
    )
    trainer.add_callback(callback := Collects())
    for owner in (trainer, callback):
        owner.losses = []
        effects.owners.append(owner)
    trainer.train()
    trainer.evaluate()
    lines = [line for line in trainer.state.log_history if any(key.endswith("_score") for key in line)]
    return [
        {
            k: v
            for line in lines[i : i + len(datasets)]
            for k, v in line.items()
            if k.endswith(("loss", "score", "effects"))
        }
        for i in range(0, len(lines), len(datasets))
    ]


def run_lightning(net: Net, effects: Effects, datasets: dict[str, Any]) -> list[dict[str, float]]:
    import lightning
    import torchmetrics
    from lightning.pytorch.loggers import CSVLogger

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net, self.history = net, list[dict[str, float]]()
            self.accuracy, self.auroc = torchmetrics.Accuracy("binary"), torchmetrics.AUROC("binary")
            self.both = torchmetrics.MetricCollection([torchmetrics.Precision("binary"), torchmetrics.Recall("binary")])
            self.bootstrap = torchmetrics.BootStrapper(torchmetrics.MeanSquaredError(), 2, std=False)
            self.extremes = torchmetrics.MinMaxMetric(torchmetrics.MeanMetric())

        def training_step(self, batch: Any) -> Tensor:
            return self.net(**batch)["loss"]

        def validation_step(self, batch: Any, batch_idx: int, dataloader_idx: int = 0) -> Tensor:
            name, output = [*datasets][dataloader_idx], self.net(**batch)
            on_batch(name, self.current_epoch + 1 if self.trainer.state.fn == "fit" else 0, batch_idx)
            self.log(name, effects.apply(name, batch_idx, output["loss"]), sync_dist=True)
            pair = output["logits"].softmax(-1)[:, 1], batch["labels"]
            if name == "plain":
                self.log("worst accuracy", self.accuracy(*pair), reduce_fx="min")
                self.auroc.update(*pair)
                self.log_dict({"accuracy": self.accuracy, "auroc": self.auroc})
            elif name == "collection":
                self.both.update(*pair)
                self.log_dict(self.both)
            elif name == "history":  # the largest value so far changes in two batches
                self.log("largest", self.extremes(torch.tensor({0: 5.0, 7: 9.0}.get(batch_idx, 1.0)))["max"])
            elif name == "bootstrap":
                self.bootstrap.update(*pair)
            elif name == "logger" and batch_idx == 10 and self.trainer.is_global_zero:
                note("logged", self.logger.name)
            return output["loss"]

        def on_validation_epoch_end(self) -> None:
            self.log("effects", effects.summarize(), sync_dist=True)
            self.extremes.max_val = torch.tensor(-1.0)  # which `reset` doesn't touch
            if "bootstrap" in datasets:
                self.log("random bootstrap", self.bootstrap.compute()["mean"], sync_dist=True)

        def on_validation_end(self) -> None:
            self.history.append({name: float(value) for name, value in self.trainer.callback_metrics.items()})

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), 0.01)

    class Collects(lightning.Callback):
        def on_validation_batch_end(
            self, _: Any, __: Any, loss: Any, batch: Any, i: int, dataloader_idx: int = 0
        ) -> None:
            if [*datasets][dataloader_idx] == "hook":
                effects.lists["hook"].append(loss + batch["x"].sum())

    module, options = Module(), json.loads(os.environ.get("ARGUMENTS", "{}"))
    callback = Collects()
    for owner in (module, callback):
        owner.losses = []
        effects.owners.append(owner)
    loaders = [DataLoader(each, BATCH_SIZE, num_workers=2 * (name == "random")) for name, each in datasets.items()]
    trainer = lightning.Trainer(
        max_epochs=NUM_EVALUATIONS,
        accumulate_grad_batches=2,
        accelerator="cpu",
        logger=CSVLogger("."),
        callbacks=[callback],
        num_sanity_val_steps=0,
        enable_checkpointing=False,
        enable_model_summary=False,
        **options,
    )
    trainer.fit(module, DataLoader(Samples("train", 32), BATCH_SIZE), loaders)
    trainer.validate(module, loaders, verbose=False)
    return module.history


def main(framework: str, names: str, *_: str) -> None:
    torch.manual_seed(0)
    net, datasets = Net(), {name: Samples(name) for name in names.split(",")}
    train = run_lightning if framework == "lightning" else run_transformers
    local_losses = list[Tensor]()
    effects = Effects(net, [*datasets], lambda: local_losses)
    Path("results.json").write_text(json.dumps(train(net, effects, datasets)))


if __name__ == "__main__":
    main(*sys.argv[1:])
