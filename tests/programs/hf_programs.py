"""Small programs for transformers' Trainer, to run with and without `survive`. None of them draws random numbers."""
# The libraries' type annotations are narrower than what they accept.
# pyright: reportArgumentType=false, reportCallIssue=false, reportIncompatibleMethodOverride=false

import math
import os
import signal
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    ResNetConfig,
    ResNetForImageClassification,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

import outlast
from outlast.config.context.launch_context import launch_context

ARGUMENTS: dict[str, Any] = {
    "num_train_epochs": 3,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 3,
    "optim": "sgd",
    "learning_rate": 0.1,
    "logging_steps": 2,
    "save_strategy": "no",
    "include_num_input_tokens_seen": "all",
    "report_to": [],
    "use_cpu": True,
    "disable_tqdm": True,
}
"""With 15 samples, an epoch has steps of 3, 3 and 2 microbatches."""
EVALUATED: dict[str, Any] = {"eval_strategy": "epoch", "metric_for_best_model": "loss"}


class Regressor(nn.Module):
    main_input_name = "x"

    def __init__(self) -> None:
        super().__init__()
        self.body, self.head, self.penalty = nn.Linear(3, 4), nn.Linear(4, 1), 0.0

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        out = self.head(self.body(x).tanh()).squeeze(-1)
        return {"loss": (out - labels).square().mean() + self.penalty * out.abs().mean(), "out": out}


def points(count: int = 15, scale: float = 1.0) -> list[dict[str, Tensor]]:
    xs = torch.randn(count, 3, generator=torch.Generator().manual_seed(1))
    return [{"x": x, "labels": x.sum() * scale} for x in xs]


def texts() -> list[dict[str, Tensor]]:
    """Return rows with different numbers of targets."""
    rows = torch.randint(16, (15, 6), generator=torch.Generator().manual_seed(1))
    return [{"input_ids": ids, "labels": ids.where(torch.arange(6) > i % 4, -100)} for i, ids in enumerate(rows)]


def gpt2() -> Any:
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(
        GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, bos_token_id=0, eos_token_id=0)
    )


def bert() -> Any:
    sizes = {"vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = BertConfig(**sizes, intermediate_size=8, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    return BertForSequenceClassification(config)


def lora() -> Any:
    from peft import LoraConfig, get_peft_model

    return get_peft_model(gpt2(), LoraConfig(task_type="CAUSAL_LM", r=2, fan_in_fan_out=True))


def make(
    directory: Any,
    model: Callable[[], nn.Module] = Regressor,
    data: Any = None,
    cls: type[Trainer] = Trainer,
    callbacks: Any = (),
    optimizer: Any = None,
    **arguments: Any,
) -> Any:
    """Return a trainer that evaluates on its training data, and that stands for a new process."""
    launch_context.finished_dirs.clear()
    torch.manual_seed(0)
    module = model()
    data = data if data is not None else points() if isinstance(module, Regressor) else texts()
    args, optimizers = (
        TrainingArguments(str(directory), **ARGUMENTS | arguments),
        (optimizer and optimizer(module), None),
    )
    return cls(module, args, train_dataset=data, eval_dataset=data, callbacks=[*callbacks], optimizers=optimizers)


class Recorder(TrainerCallback):
    """Records every event with the state that it sees."""

    def __init__(self) -> None:
        self.events = list[dict[str, Any]]()

    def __getattribute__(self, name: str) -> Any:
        if not name.startswith("on_"):
            return super().__getattribute__(name)

        def record(args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            timed = ("runtime", "per_second", "step_time")
            logs = {k: v for k, v in kwargs.get("logs", {}).items() if not k.endswith(timed)}
            logs = {k: "nan" if v != v or (k, v) == ("grad_norm", math.inf) else v for k, v in logs.items()}
            counters = {key: getattr(state, key) for key in ("global_step", "epoch", "num_input_tokens_seen")}
            seen = {"loader": type(kwargs["train_dataloader"]).__name__, "training": kwargs["model"].training}
            self.events.append({"event": name, **counters, **vars(control), **seen, **logs})

        return record


def on(event: str, action: Callable[..., Any], step: int | None = None) -> TrainerCallback:
    """Return a callback that calls `action(control=..., model=..., ...)`, at one step or at all."""

    def hook(self: Any, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if step in (None, state.global_step):
            action(state=state, control=control, **kwargs)

    return type(f"{event}_{step}", (TrainerCallback,), {event: hook})()


def flag(name: str, event: str, step: int) -> TrainerCallback:
    return on(event, lambda control, **_: setattr(control, name, True), step)


def terminate(step: int) -> TrainerCallback:
    return on("on_step_end", lambda **_: os.kill(os.getpid(), signal.SIGTERM), step)


class CustomStepTrainer(Trainer):
    """Runs two backward passes without `compute_loss`, scales the loss itself, counts its calls and logs."""

    calls = 0

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        model.train()
        self.calls += 1
        total = torch.zeros(())
        for shift in (0.0, 0.1):
            loss = model(inputs["x"] + shift, inputs["labels"])["loss"] / self.args.gradient_accumulation_steps
            self.accelerator.backward(loss)
            total += loss.detach()
        self.log({"inner": float(total), "synchronizes": float(self.accelerator.sync_gradients)})
        return total


class CustomLossTrainer(Trainer):
    """Adds a term that isn't a mean over tokens."""

    def compute_loss(
        self, model: Any, inputs: Any, return_outputs: bool = False, num_items_in_batch: Any = None
    ) -> Any:
        loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        loss = loss + outputs["logits"].square().mean()
        return (loss, outputs) if return_outputs else loss


class Unfreezing(TrainerCallback):
    """Has hooks that must not run twice: they count, halve the rate, and add a parameter group."""

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
        self.epochs, self.substeps = 0, 0
        self.average = {name: p.detach().clone() for name, p in model.named_parameters()}
        model.body.requires_grad_(False)
        model.head.weight.data.mul_(0.5)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, model: Any, optimizer: Any, **kwargs: Any) -> None:
        self.epochs += 1
        model.penalty += 0.1
        kwargs["train_dataloader"].dataset.shifts[0] = self.epochs
        model.head.bias.data.mul_(0.5)
        if state.epoch == 1:
            model.body.requires_grad_(True)

    def on_substep_end(self, *args: Any, **kwargs: Any) -> None:
        self.substeps += 1

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
        model.penalty += 0.001 * self.substeps
        for name, p in model.named_parameters():
            self.average[name].lerp_(p.detach(), 0.5)

    def on_train_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
        model.load_state_dict(self.average)


class Shifting(torch.utils.data.Dataset[dict[str, Tensor]]):
    """Depends on its epoch, and on a list that callbacks change in place."""

    def __init__(self) -> None:
        self.rows, self.epoch, self.shifts = points(), 0, [0]

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        return {"x": self.rows[index]["x"] + 0.1 * self.epoch, "labels": self.rows[index]["labels"] + self.shifts[0]}


class Switching(torch.optim.SGD):
    """Moves the weights when it changes its mode, and steps only in training mode, as schedule-free optimizers do."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__([{"params": model.parameters(), "training": False}], 0.1)

    def train(self, mode: bool = True) -> None:
        group = self.param_groups[0]
        if group["training"] != mode:
            group["training"] = mode
            for p in group["params"]:
                p.data.add_(0.125 if mode else -0.125)

    def eval(self) -> None:
        self.train(False)

    def step(self, closure: Any = None) -> Any:
        assert self.param_groups[0]["training"]
        return super().step(closure)


def clamped() -> Any:
    """Return a model with a hook whose effect depends on the scale of the backward pass."""
    model = gpt2()
    model.lm_head.weight.register_hook(lambda grad: grad.clamp(-0.01, 0.01))
    return model


def sometimes_nan() -> nn.Module:
    """Return a model whose loss is NaN for some batches, while its gradient is finite."""
    model = Regressor()
    model.register_forward_hook(
        lambda m, i, out: out | {"loss": out["loss"] + (torch.nan if len(out["out"]) < 2 else 0)}
    )
    return model


def adding_a_group(directory: Any) -> Any:
    def add(model: Any, optimizer: Any, lr_scheduler: Any, **_: Any) -> None:
        optimizer.add_param_group({"params": model.body.parameters()})
        lr_scheduler.min_lrs.append(0)

    return make(
        directory,
        callbacks=[on("on_epoch_begin", add, 3)],
        optimizer=lambda model: torch.optim.SGD(model.head.parameters(), 0.1, 0.9),
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "threshold": 0.9},
        max_grad_norm=0,
        **EVALUATED,
    )


def grpo(directory: Any, **arguments: Any) -> Any:
    """Return a GRPO trainer whose completions are fixed by their prompts."""
    from datasets import Dataset
    from hf_trainer import byte_level_tokenizer
    from trl.trainer.grpo_config import GRPOConfig
    from trl.trainer.grpo_trainer import GRPOTrainer

    class Scripted(GRPOTrainer):
        def _generate_single_turn(self, prompt_ids: Any, *args: Any, **kwargs: Any) -> Any:
            _, *others = super()._generate_single_turn(prompt_ids, *args, **kwargs)  # TRL's versions differ in these
            return [[ids[-1] + k for k in range(1 + (ids[-1] + i) % 3)] for i, ids in enumerate(prompt_ids)], *others

    def short(completions: list[str], **_: Any) -> list[float]:
        return [-float(len(text)) for text in completions]

    torch.manual_seed(0)
    model = gpt2()
    model.resize_token_embeddings(257, mean_resizing=False)
    fixed = {"num_generations": 2, "steps_per_generation": 1, "bf16": False, "gradient_checkpointing": False}
    fixed |= {"include_num_input_tokens_seen": "no", "max_completion_length": 4}
    args = GRPOConfig(str(directory), **ARGUMENTS | fixed | arguments)
    return Scripted(
        model,
        short,
        args,
        Dataset.from_list([{"prompt": c} for c in "abcdefghi"]),
        processing_class=byte_level_tokenizer(),
    )


def adaptive_entropy(directory: Any) -> Any:
    options = {"entropy_coef": 0.1, "entropy_coef_delta": 0.1, "entropy_target": 10.0, "entropy_coef_max": 0.75}
    return grpo(directory, shuffle_dataset=False, use_adaptive_entropy=True, **options)


class Stream(torch.utils.data.IterableDataset[dict[str, Tensor]]):
    """Yields rows in an order that depends on the epoch. Workers take turns."""

    def __init__(self, rows: list[dict[str, Tensor]]) -> None:
        self.rows, self.epoch = rows, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        rows, worker = self.rows[self.epoch :] + self.rows[: self.epoch], torch.utils.data.get_worker_info()
        return iter(rows[worker.id :: worker.num_workers] if worker else rows)


class SizedStream(Stream):
    def __len__(self) -> int:
        return 15


class EstimatingSampler:
    """Declares 8 batches, and yields 7, 9, 3 and 5 in successive epochs."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return 8

    def __iter__(self) -> Iterator[list[int]]:
        return iter([[i, i + self.epoch + 1] for i in range((7, 9, 3, 5)[self.epoch])])


class EstimatingTrainer(Trainer):
    def get_train_dataloader(self) -> Any:
        options = {"batch_sampler": EstimatingSampler(), "collate_fn": self.data_collator}
        return self.accelerator.prepare(torch.utils.data.DataLoader(self.train_dataset, **options))


class Twice:
    """A loader that has no `dataset` and no sampler."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __len__(self) -> int:
        return 2 * len(self.loader)

    def __iter__(self) -> Any:
        return (batch for _ in range(2) for batch in self.loader)


class TwiceTrainer(Trainer):
    def get_train_dataloader(self) -> Any:
        return Twice(torch.utils.data.DataLoader(self.train_dataset, 4))


def stateful_loader(directory: Any, **arguments: Any) -> Any:
    trainer = make(directory, **arguments)
    trainer.accelerator.dataloader_config.use_stateful_dataloader = True
    return trainer


def resnet(directory: Any, stream: bool = False) -> Any:
    """Return a trainer for a model with BatchNorm. `loss_is_scaled_for_ga` makes transformers average its loss."""
    config = ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    images = torch.randn(15, 3, 16, 16, generator=torch.Generator().manual_seed(1))
    rows = [{"pixel_values": image + i % 2, "labels": torch.tensor(i % 2)} for i, image in enumerate(images)]
    options = {"data": Stream(rows), "max_steps": 7} if stream else {"data": rows, **EVALUATED}
    trainer = make(directory, lambda: ResNetForImageClassification(config), **options)
    trainer.loss_is_scaled_for_ga = False
    return trainer


def half_precision(directory: Any, **arguments: Any) -> Any:
    """Return a trainer that is set up as accelerate does on a GPU, with a loss scale that keeps overflowing."""
    trainer = make(directory, data=points(scale=3.0), fp16=True, logging_steps=1, **arguments)
    trainer.accelerator.native_amp = True
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**16, growth_factor=4.0, growth_interval=2)
    return trainer


SHORT_EPOCHS: dict[str, Callable[[Any], Any]] = {
    "leftover": lambda directory: make(directory, gpt2, Stream(texts()), max_steps=7),
    "estimated length": lambda directory: make(directory, cls=EstimatingTrainer, num_train_epochs=4, logging_steps=1),
    "shards": lambda directory: make(
        directory,
        data=outlast.shards([Stream(points(3)), Stream(points(5, 2.0))]),
        max_steps=7,
        per_device_train_batch_size=1,
    ),
    "stream workers": lambda directory: make(directory, data=Stream(points()), max_steps=7, dataloader_num_workers=2),
    "stateful stream": lambda directory: stateful_loader(directory, data=Stream(points()), max_steps=7),
    "batch norm stream": lambda directory: resnet(directory, stream=True),
}
"""Programs with epochs that end within a step, whose last batches transformers adds to the next epoch's first step."""

PROGRAMS: dict[str, Callable[[Any], Any]] = {
    "tokens": lambda directory: make(directory, clamped),
    "wrapped loader": lambda d: make(d, cls=TwiceTrainer),
    "custom step": lambda directory: make(directory, data=points(scale=1e6), cls=CustomStepTrainer),
    "custom loss": lambda directory: make(directory, gpt2, cls=CustomLossTrainer, num_train_epochs=2),
    "hooks": lambda directory: make(
        directory,
        data=Shifting(),
        callbacks=[Unfreezing()],
        save_strategy="epoch",
        load_best_model_at_end=True,
        **EVALUATED,
    ),
    "optimizer modes": lambda directory: make(directory, optimizer=Switching, eval_strategy="steps", eval_steps=2),
    "epoch stop": lambda directory: make(
        directory, callbacks=[flag("should_epoch_stop", "on_step_end", s) for s in (2, 6)]
    ),
    "stop in a step": lambda directory: make(directory, callbacks=[flag("should_training_stop", "on_substep_end", 6)]),
    "nan": lambda directory: make(directory, sometimes_nan, logging_steps=3),
    "new group": adding_a_group,
    "adaptive entropy": adaptive_entropy,
    "stream": lambda directory: make(directory, gpt2, Stream(texts()[:12]), max_steps=7, **EVALUATED),
    "sized stream": lambda directory: make(directory, data=SizedStream(points())),
    "stateful loader": stateful_loader,
    "batch norm": resnet,
    "fp16 on a CPU": lambda directory: make(directory, fp16=True),
    "loss scaling": half_precision,
    "fused loss scaling": lambda directory: half_precision(directory, optim="adamw_torch_fused", max_grad_norm=0),
    "workers": lambda directory: make(directory, data=Shifting(), callbacks=[Unfreezing()], dataloader_num_workers=1),
    "smoothing": lambda directory: make(directory, gpt2, label_smoothing_factor=0.1, gradient_checkpointing=True),
    "lora": lambda directory: make(directory, lora, eval_on_start=True, **EVALUATED),
    "early stopping": lambda directory: make(
        directory,
        callbacks=[EarlyStoppingCallback(3, 100.0)],
        **EVALUATED | {"eval_strategy": "steps", "eval_steps": 2},
    ),
    **{
        optim: lambda directory, optim=optim: make(directory, optim=optim, lr_scheduler_type="cosine", warmup_steps=2)
        for optim in ("adafactor", "adamw_torch", "adamw_torch_fused", "adagrad", "rmsprop")
    },
}
