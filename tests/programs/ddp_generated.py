"""Generated programs for transformers, TRL and Lightning that don't use outlast: `python ddp_generated.py NAME…`.

A name is a framework and a seed, as in `hf-3`. The seed chooses the settings that the libraries treat differently under
DDP. No program draws random numbers in a batch, and only Lightning's have a last batch that DDP pads. Each process
writes what it has observed to NAME/outcome-PID.pt.
"""
# The libraries' type annotations are narrower than what they accept.
# pyright: reportArgumentType=false, reportCallIssue=false, reportIncompatibleMethodOverride=false
# pyright: reportPrivateImportUsage=false, reportAssignmentType=false, reportAttributeAccessIssue=false

import os
import random
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

Wrap = Callable[[Any], Any]
ROUND = 12
"""A multiple of each global batch size, on two ranks and on three."""


def flat_gradient(model: nn.Module) -> torch.Tensor:
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


def saved_files(directory: Path) -> list[str]:
    """Return the files that a trainer has written, without those of which each rank has its own."""
    names = (str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file())
    return sorted(name for name in names if not any(word in name for word in ("rng_state", "outlast", "outcome")))


def train_hf(kind: str, draw: random.Random, directory: Path, wrap: Wrap) -> dict[str, Any]:
    import transformers as hf

    samples, gradients, accumulation = defaultdict(set), {}, []

    class Recorder(hf.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, train_dataloader: Any, **_: Any) -> None:
            steps = [args.gradient_accumulation_steps, trainer.current_gradient_accumulation_steps]
            accumulation.append([state.global_step, *steps, len(train_dataloader)])

        on_substep_end = on_step_end

        def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
            gradients[state.global_step] = flat_gradient(model)

    def record_samples(_: nn.Module, args: tuple[torch.Tensor, ...]) -> None:
        if torch.is_grad_enabled():
            samples[trainer.state.global_step] |= {tuple(row[row > 0].tolist()) for row in args[0]}

    torch.manual_seed(0)
    drops_last, splits = draw.random() < 0.3, draw.random() < 0.25
    ids = torch.randint(1, 16, (ROUND * draw.choice([2, 3]) + 3 * drops_last + ROUND, 6))
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    sizes |= {"num_attention_heads": 2, "pad_token_id": 0}
    trainer_class, config, options = hf.Trainer, hf.TrainingArguments, {}
    if kind == "hf" and draw.random() < 0.4:  # it ignores `num_items_in_batch`
        no_dropout = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
        model = hf.BertForSequenceClassification(hf.BertConfig(**sizes, **no_dropout))
        rows: Any = [{"input_ids": x, "labels": int(x[0]) % 2} for x in ids]
    else:
        model = hf.LlamaForCausalLM(hf.LlamaConfig(**sizes, use_cache=False))
        ignored = [0] * ROUND + [i * i % 5 for i in range(len(ids) - ROUND)]  # an evaluation weighs its batches equally
        rows = [
            {"input_ids": x, "labels": x.where(torch.arange(6) > n, -100)} for n, x in zip(ignored, ids, strict=True)
        ]
    datasets = [rows[ROUND:], rows[:ROUND]]
    if kind == "trl":
        trainer_class, config, options, datasets = trl_parts(draw, model, ids)
    arguments = config(
        str(directory),
        num_train_epochs=2,
        per_device_train_batch_size=6 if splits else 2,
        per_device_eval_batch_size=6 if splits else 2,
        gradient_accumulation_steps=draw.choice([1, 2, 4]),
        accelerator_config={"split_batches": splits},
        dataloader_drop_last=drops_last,
        train_sampling_strategy=draw.choice(["random", "sequential"]),
        average_tokens_across_devices=draw.random() < 0.7,
        include_num_input_tokens_seen="all",
        optim="sgd",
        learning_rate=0.05,
        lr_scheduler_type=draw.choice(["linear", "cosine"]),
        max_grad_norm=draw.choice([0.0, 0.5]),
        logging_steps=draw.choice([1, 2]),
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=draw.choice([1, None]),
        load_best_model_at_end=draw.random() < 0.5,
        gradient_checkpointing=False,
        bf16=False,
        ddp_find_unused_parameters=False,
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer: Any = trainer_class(
        model=model,
        args=arguments,
        train_dataset=datasets[0],
        eval_dataset=datasets[1],
        callbacks=[Recorder()],
        **options,
    )
    model.get_input_embeddings().register_forward_pre_hook(record_samples)
    wrap(trainer).train()
    if not trainer.is_world_process_zero():
        return {"samples": dict(samples)}
    ignored_logs = ("runtime", "per_second")
    if isinstance(model, hf.BertForSequenceClassification) and arguments.average_tokens_across_devices:
        ignored_logs += ("eval_loss",)  # DDP multiplies it by the number of ranks
    return {
        "samples": dict(samples),
        "gradients": gradients,
        "weights": model.state_dict(),
        "accumulation": accumulation,
        "logs": [
            {key: float(v) for key, v in line.items() if not key.endswith(ignored_logs)}
            for line in trainer.state.log_history
        ],
        "best": Path(trainer.state.best_model_checkpoint or "").name,
        "files": saved_files(directory),
    }


def trl_parts(draw: random.Random, model: Any, ids: torch.Tensor) -> tuple[Any, Any, dict[str, Any], list[Any]]:
    """Return a TRL trainer's class, that of its arguments, its further options, and its two datasets."""
    import copy

    import transformers as hf
    import trl
    from datasets import Dataset
    from tokenizers import Tokenizer, models, pre_tokenizers

    core = Tokenizer(models.WordLevel({f"w{i}": i for i in range(16)}, unk_token="w0"))
    core.pre_tokenizer = pre_tokenizers.Whitespace()
    options: dict[str, Any] = {"processing_class": hf.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="w0")}
    texts = ["".join(f" w{i}" for i in row.tolist()) for row in ids]
    if draw.random() < 0.5:
        trainer_class, config, rows = trl.SFTTrainer, trl.SFTConfig, [{"text": text} for text in texts]
    else:
        trainer_class, config, options["ref_model"] = trl.DPOTrainer, trl.DPOConfig, copy.deepcopy(model)
        rows = [{"prompt": "w1", "chosen": a, "rejected": b} for a, b in zip(texts, reversed(texts), strict=True)]
    return trainer_class, config, options, [Dataset.from_list(rows[ROUND:]), Dataset.from_list(rows[:ROUND])]


def train_lightning(draw: random.Random, directory: Path, wrap: Wrap) -> dict[str, Any]:
    import lightning as L
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import Logger
    from torch.utils.data import DataLoader

    samples, gradients, logs = defaultdict(set), {}, []
    reduce_fx, interval = draw.choice(["mean", "sum", "max"]), draw.choice(["step", "epoch"])

    class ListLogger(Logger):
        name, version = "list", 0

        def log_hyperparams(self, *_: Any) -> None:
            pass

        def log_metrics(self, metrics: dict[str, float], step: int | None = None) -> None:
            logs.append({**metrics, "step": step})

    class Model(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Sequential(nn.Linear(4, 8), nn.GELU(), nn.Linear(8, 1))

        def loss(self, batch: torch.Tensor) -> torch.Tensor:
            """Return a loss that depends on which samples share a batch."""
            return (self.net(batch) - batch[:, :1]).square().mean().sqrt()

        def training_step(self, batch: torch.Tensor, batch_idx: int) -> torch.Tensor:
            record(self.global_step, batch)
            self.log("own", loss := self.loss(batch), on_step=True, on_epoch=True)
            self.log("progress", batch_idx / self.trainer.num_training_batches)
            self.log("synced", loss, sync_dist=True, reduce_fx=reduce_fx)
            self.log("both", loss, sync_dist=True, on_step=True, on_epoch=True)
            return loss

        def validation_step(self, batch: torch.Tensor) -> None:
            self.log("validation", (self.net(batch) - batch[:, :1]).square().mean(), sync_dist=True)

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            gradients[self.global_step] = flat_gradient(self)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), 0.05)
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": interval}}

    def record(step: int, batch: torch.Tensor) -> None:
        with (directory / f"outcome-{os.getpid()}.txt").open("a") as file:  # a variable would count as training state
            print(step, *batch[:, 0].tolist(), file=file)

    directory.mkdir(exist_ok=True)
    L.seed_everything(draw.randrange(100), verbose=False)
    module, drops_last = Model(), draw.random() < 0.3
    rows = torch.randn(ROUND * 3 + draw.choice([0, 1, 7]), 4)
    best = ModelCheckpoint(directory, monitor="validation", save_top_k=draw.choice([1, 2]))
    num_ranks = int(os.environ.get("WORLD_SIZE", 1))
    trainer = L.Trainer(
        accelerator="cpu",
        devices=num_ranks,
        default_root_dir=directory,
        max_epochs=2,
        accumulate_grad_batches=draw.choice([1, 2, 4]),
        gradient_clip_val=draw.choice([None, 0.1]),
        limit_train_batches=draw.choice([1.0, 1.0, 4, 0.7]),
        limit_val_batches=draw.choice([1.0, 1]),
        val_check_interval=draw.choice([1.0, 0.5, 2]),
        log_every_n_steps=draw.choice([1, 2]),
        logger=ListLogger(),
        callbacks=[best],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = DataLoader(rows, 2, shuffle=draw.random() < 0.5, drop_last=drops_last)
    wrap(trainer).fit(module, loader, DataLoader(torch.randn(ROUND, 4), 2))
    for line in (directory / f"outcome-{os.getpid()}.txt").read_text().splitlines():
        samples[int(line.split()[0])] |= {*line.split()[1:]}
    if not trainer.is_global_zero:
        return {"samples": dict(samples)}
    return {
        "samples": dict(samples),
        "gradients": gradients,
        "weights": module.state_dict(),
        "logs": logs,
        "best": Path(best.best_model_path).name,
        "files": saved_files(directory),
    }


def train(name: str, directory: Path, wrap: Wrap = lambda trainer: trainer) -> dict[str, Any]:
    """Train a program in a subdirectory of its name, and return what this process has observed."""
    kind, draw = name.partition("-")[0], random.Random(name)
    if kind == "lightning":
        return train_lightning(draw, directory / name, wrap)
    return train_hf(kind, draw, directory / name, wrap)


if __name__ == "__main__":
    for each in sys.argv[1:]:
        torch.save(train(each, Path()), f"{each}/outcome-{os.getpid()}.pt")
