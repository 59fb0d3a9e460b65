"""The training that the entries of transformers, PEFT and TRL share."""

from dataclasses import dataclass
from typing import Any

import tokenizers
import torch
from torch import nn
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from catalog.kinds import Observer
from catalog.tiny_configs import FIRST_WORD, VOCAB_SIZE, tiny_config
from outlast.hf import survive

Row = dict[str, Any]

STEPS, BATCH_SIZE, NUM_ROWS, NUM_TOKENS = 5, 2, 8, 8
ARGUMENTS = {
    "output_dir": "out",
    "max_steps": STEPS,
    "per_device_train_batch_size": BATCH_SIZE,
    "gradient_accumulation_steps": 2,
    "learning_rate": 1e-2,
    "adam_epsilon": 1e-4,  # or Adam would turn a gradient that is only a rounding error into a full update
    "logging_steps": 1,
    "eval_strategy": "steps",
    "eval_steps": 2,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
}
_TIMINGS = ("_runtime", "_per_second")


@dataclass
class HfTraining:
    """The `Training` of a `transformers.Trainer`."""

    trainer: Trainer
    fault_step: int = 3

    @property
    def model(self) -> nn.Module:
        return self.trainer.model

    def is_leader(self) -> bool:
        return self.trainer.is_world_process_zero()

    def extend(self) -> None:
        self.trainer.args.max_steps += STEPS

    def survive(self) -> None:
        survive(self.trainer, exact=False)

    def train(self, observer: Observer) -> list[Row]:
        self.trainer.add_callback(_Reporter(observer))
        self.trainer.train()
        rows = self.trainer.state.log_history
        return [{key: value for key, value in row.items() if not key.endswith(_TIMINGS)} for row in rows]


class _Reporter(TrainerCallback):
    def __init__(self, observer: Observer) -> None:
        self.observer = observer

    def on_step_begin(self, args, state, control, **kwargs) -> None:
        self.observer.before_batches()

    def on_step_end(self, args, state, control, **kwargs) -> None:
        self.observer.after_batches()
        self.observer.after_step(state.global_step)


def training_of(model: nn.Module, rows: list[Row], collator: Any = None, **arguments: Any) -> HfTraining:
    """Return a training with the plain `Trainer`. `arguments` are added to `ARGUMENTS`."""
    args = TrainingArguments(**ARGUMENTS | arguments, remove_unused_columns=False)
    trainer = Trainer(model, args, collator, train_dataset=rows, eval_dataset=rows[:BATCH_SIZE])
    # Keep the sum of mean losses, as `--data-parallel` does. Otherwise outlast would average them.
    trainer.loss_is_scaled_for_ga = trainer.model_accepts_loss_kwargs
    return HfTraining(trainer)


def random_tokens(count: int = NUM_TOKENS) -> list[int]:
    """Return token ids, none of which is special."""
    return torch.randint(FIRST_WORD, VOCAB_SIZE, (count,)).tolist()


def text_rows() -> list[Row]:
    """Return samples for a language model, whose labels are their inputs."""
    texts = [random_tokens() for _ in range(NUM_ROWS)]
    return [{"input_ids": text, "attention_mask": [1] * len(text), "labels": text} for text in texts]


def tiny_llama(**settings: Any) -> LlamaForCausalLM:
    """Return the model for the entries that aren't models themselves."""
    return LlamaForCausalLM(tiny_config(LlamaConfig, settings))


def number_tokenizer() -> PreTrainedTokenizerFast:
    """Return a tokenizer for texts that consist of token ids, like "20 13 27"."""
    words = ["<pad>", "<s>", "</s>", *map(str, range(3, VOCAB_SIZE))]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(words)}, "3"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>", bos_token="<s>", eos_token="</s>")
