"""Tiny transformers and TRL trainers: `python hf_trainer.py CASE [lora] [steady] [even] [plain]`.

`lora` trains an adapter, `steady` turns off dropout and shuffling, `even` only dropout, and `plain` trains without
outlast. The environment variable STEPS sets the number of steps.
"""
# The libraries' type annotations are narrower than what they accept.
# pyright: reportArgumentType=false, reportCallIssue=false, reportPrivateImportUsage=false

import concurrent.futures
import copy
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

SIZES: dict[str, Any] = {"n_embd": 32, "n_layer": 2, "n_head": 2, "n_positions": 64}
BERT: dict[str, Any] = {
    "vocab_size": 64,
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "intermediate_size": 64,
    "max_position_embeddings": 64,
}
OPTIONS: dict[str, Any] = {
    "output_dir": "out",
    "max_steps": int(os.environ.get("STEPS", 24)),
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 4,
    "learning_rate": 3e-3,
    "logging_steps": 5,
    "save_steps": 12,
    "report_to": [],
    "use_cpu": True,
    "disable_tqdm": True,
    "seed": 3,
}


def sentences(count: int, longest: int = 24) -> list[dict[str, Any]]:
    """Return arithmetic sequences of token ids, of different lengths."""
    out = []
    for i in range(count):
        ids = [(i * 7 + k * (1 + i % 3)) % 60 + 3 for k in range(longest - i % 5)]
        out.append({"input_ids": ids, "labels": ids})
    return out


def classes(count: int) -> list[dict[str, Any]]:
    """Return `sentences`, each labeled with its stride as a class."""
    return [{"input_ids": row["input_ids"], "labels": i % 3} for i, row in enumerate(sentences(count))]


def pad(rows: list[dict[str, Any]]) -> dict[str, torch.Tensor]:
    longest = max(len(row["input_ids"]) for row in rows)

    def padded(name: str, value: int) -> torch.Tensor:
        return torch.tensor([row[name] + [value] * (longest - len(row[name])) for row in rows])

    ids = padded("input_ids", 0)
    labels = (
        padded("labels", -100) if isinstance(rows[0]["labels"], list) else torch.tensor([r["labels"] for r in rows])
    )
    return {"input_ids": ids, "attention_mask": (ids != 0).long(), "labels": labels}


def mask(rows: list[dict[str, Any]]) -> dict[str, torch.Tensor]:
    """Collate a batch for masked language modeling, with a new random mask on each call."""
    batch = pad(rows)
    chosen = (torch.rand(batch["labels"].shape) < 0.15) & (batch["labels"] != -100)
    batch["labels"][~chosen] = -100
    batch["input_ids"][chosen] = 1
    return batch


def gpt2(vocabulary: int = 64, longest: int = 64) -> Any:
    if "lora" not in sys.argv:
        sizes = SIZES | {"n_positions": longest}
        return GPT2LMHeadModel(GPT2Config(vocab_size=vocabulary, bos_token_id=1, eos_token_id=2, **sizes))
    from peft import LoraConfig, get_peft_model

    sizes = SIZES | {"n_embd": 128}  # wide enough for the adapter to be small by comparison
    model = GPT2LMHeadModel(GPT2Config(vocab_size=vocabulary, bos_token_id=1, eos_token_id=2, **sizes))
    adapter = LoraConfig(task_type="CAUSAL_LM", r=1, lora_dropout=0.1, fan_in_fan_out=True)
    return get_peft_model(model, adapter)


def causal(**options: Any) -> Trainer:
    rows: Any = sentences(100)
    return Trainer(gpt2(), TrainingArguments(**OPTIONS | options), pad, rows[:-10], rows[-10:])


def masked() -> Trainer:
    model = transformers.BertForMaskedLM(transformers.BertConfig(**BERT))
    return Trainer(model, TrainingArguments(**OPTIONS), mask, sentences(100))


def t5() -> Trainer:
    config = transformers.T5Config(
        vocab_size=64, d_model=32, d_kv=16, d_ff=64, num_layers=2, num_heads=2, decoder_start_token_id=0
    )
    args = transformers.Seq2SeqTrainingArguments(
        **OPTIONS, eval_strategy="steps", eval_steps=10, predict_with_generate=True
    )
    rows: Any = sentences(100)
    model = transformers.T5ForConditionalGeneration(config)
    return transformers.Seq2SeqTrainer(model, args, pad, rows[:-10], rows[-10:])


def classified() -> Trainer:
    """Return a classifier that stops early and loads its best model at the end."""
    model = transformers.BertForSequenceClassification(transformers.BertConfig(**BERT, num_labels=3))
    rows: Any = classes(110)
    args = TrainingArguments(
        **OPTIONS | {"save_steps": 4, "logging_steps": 4},
        eval_strategy="steps",
        eval_steps=4,
        load_best_model_at_end=True,
        metric_for_best_model="accuracy",
        save_total_limit=2,
    )

    def accuracy(found: Any) -> dict[str, float]:
        return {"accuracy": float((found.predictions.argmax(-1) == found.label_ids).mean())}

    stop = transformers.EarlyStoppingCallback(early_stopping_patience=1)
    return Trainer(model, args, pad, rows[:-30], rows[-30:], compute_metrics=accuracy, callbacks=[stop])


def vision() -> Trainer:
    """Return an image classifier."""
    config = transformers.ViTConfig(
        image_size=16, patch_size=4, hidden_size=32, num_hidden_layers=2, num_attention_heads=2, num_labels=4
    )
    rows = []
    for i in range(60):
        image = torch.randn(3, 16, 16, generator=torch.Generator().manual_seed(i))
        image[:, (i % 4) * 4 :][:, :4] += 1.0
        rows.append({"pixel_values": image, "labels": i % 4})
    args = TrainingArguments(**OPTIONS, remove_unused_columns=False)
    return Trainer(transformers.ViTForImageClassification(config), args, train_dataset=rows)


def byte_level_tokenizer() -> Any:
    """Return a tokenizer with one token per byte."""
    from tokenizers import Tokenizer

    from outlast.trainer.corpus.tokenizer.hf_format import byte_tokenizer

    tokenizer, end = Tokenizer.from_buffer(byte_tokenizer()), "<|endoftext|>"
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=end, pad_token=end)


def questions(count: int) -> list[dict[str, str]]:
    return [{"prompt": f"{i}+{i % 7}=", "completion": f"{i + i % 7}."} for i in range(count)]


TRL: dict[str, Any] = {"max_length": 32, "bf16": False, "gradient_checkpointing": False}


def sft() -> Trainer:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    args = SFTConfig(**OPTIONS, **TRL)
    return SFTTrainer(
        gpt2(257), args, train_dataset=Dataset.from_list(questions(100)), processing_class=byte_level_tokenizer()
    )


def choices(count: int) -> Any:
    from datasets import Dataset

    rows = [
        {"prompt": q["prompt"], "chosen": q["completion"], "rejected": f"{i}?"} for i, q in enumerate(questions(count))
    ]
    return Dataset.from_list(rows)


def dpo() -> Trainer:
    from trl import DPOConfig, DPOTrainer

    model, args = gpt2(257), DPOConfig(**OPTIONS, **TRL)
    reference = None if "lora" in sys.argv else copy.deepcopy(model)
    return DPOTrainer(model, reference, args, train_dataset=choices(100), processing_class=byte_level_tokenizer())


def reward() -> Trainer:
    from trl import RewardConfig, RewardTrainer

    config = GPT2Config(vocab_size=257, num_labels=1, pad_token_id=256, **SIZES)
    model = transformers.GPT2ForSequenceClassification(config)
    args = RewardConfig(**OPTIONS, **TRL)
    return RewardTrainer(model, args=args, train_dataset=choices(100), processing_class=byte_level_tokenizer())


def grpo() -> Trainer:
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    sizes = {"max_completion_length": 8, "num_generations": 4, "steps_per_generation": 1}
    args = GRPOConfig(**OPTIONS, **sizes, bf16=False, gradient_checkpointing=False)

    def short(completions: list[str], **kwargs: Any) -> list[float]:
        return [-float(len(c)) for c in completions]

    return GRPOTrainer(
        gpt2(257), short, args, Dataset.from_list(questions(100)), processing_class=byte_level_tokenizer()
    )


def reported() -> Trainer:
    """Return a trainer that reports to TensorBoard and Weights & Biases."""
    os.environ |= {"WANDB_MODE": "offline", "WANDB_SILENT": "true"}
    return causal(report_to=["tensorboard", "wandb"], disable_tqdm=False)


def pushed() -> Trainer:
    """Return a trainer that pushes to a fake Hub, which logs the commit messages to a file."""

    class Hub:
        def create_repo(self, name: str, **kwargs: Any) -> Any:
            return type("Repo", (), {"repo_id": name})

        def upload_folder(self, commit_message: str, **kwargs: Any) -> Any:
            with Path("pushed.txt").open("a") as log:
                log.write(f"{commit_message}\n")
            done = concurrent.futures.Future[None]()
            done.set_result(None)
            return done

    hub = Hub()
    for name in ("create_repo", "upload_folder"):
        if hasattr(transformers.trainer, name):  # transformers 4
            setattr(transformers.trainer, name, getattr(hub, name))
    if hasattr(transformers.trainer, "hf_api"):
        transformers.trainer.hf_api = lambda: hub
    return causal(push_to_hub=True, hub_model_id="me/mine", hub_always_push=True)


def by_epochs() -> Trainer:
    """Return a trainer that groups samples by length, has two loader workers, and logs and saves once per epoch."""
    more = {"train_sampling_strategy": "group_by_length"}
    if "group_by_length" in transformers.TrainingArguments.__dataclass_fields__:
        more = {"group_by_length": True}
    each = dict.fromkeys(("save_strategy", "logging_strategy"), "epoch")
    return causal(**more, **each, max_steps=-1, num_train_epochs=4, dataloader_num_workers=2)


def streamed() -> Trainer:
    """Return a trainer that makes several passes over a shuffled stream, which two workers read."""
    from datasets import Dataset

    rows = Dataset.from_list(sentences(150)).to_iterable_dataset(num_shards=4).shuffle(seed=1, buffer_size=16)
    trainer = causal(dataloader_num_workers=2)
    vars(trainer)["train_dataset"] = rows
    return trainer


def packed() -> Trainer:
    """Return a TRL trainer that packs a stream."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    rows, args = Dataset.from_list(questions(500)).to_iterable_dataset(), SFTConfig(**OPTIONS, **TRL, packing=True)
    return SFTTrainer(gpt2(257, longest=256), args, train_dataset=rows, processing_class=byte_level_tokenizer())


def renamed_method() -> Trainer:
    """Return a trainer as in a version of transformers that has renamed a private method."""
    del Trainer._maybe_log_save_evaluate
    return causal()


def late_leader() -> Trainer:
    """Return a trainer whose group becomes the leader only after the last step, as if the leader had just died."""
    from outlast.programs.api.run import Run

    run_class: Any = Run
    run_class.is_leader = property(lambda run: run._leads_after_end is not None)
    return causal(disable_tqdm=False, max_steps=3)


def sharded() -> Trainer:
    """Return a trainer that uses FSDP if it has several ranks. The last step of an epoch has fewer batches."""
    has_several_ranks = os.environ.get("WORLD_SIZE", "1") != "1"
    args = {"fsdp": "full_shard auto_wrap"} if has_several_ranks else {}
    evaluated = {"eval_strategy": "steps", "eval_steps": 7, "load_best_model_at_end": False}
    return causal(**args, **evaluated, optim="adamw_torch")


def sharded_stream() -> Trainer:
    """Return `sharded` with a stream, whose last three batches are left over for the next epoch."""
    from datasets import Dataset

    trainer = sharded()
    vars(trainer)["train_dataset"] = Dataset.from_list(sentences(90)).to_iterable_dataset()
    return trainer


CASES: dict[str, Callable[[], Trainer]] = {
    f.__name__: f
    for f in (
        *(
            causal,
            masked,
            t5,
            classified,
            vision,
            by_epochs,
            reported,
            pushed,
            streamed,
            sharded_stream,
            renamed_method,
            late_leader,
            sharded,
        ),
        *(sft, packed, dpo, reward, grpo),
    )
}


def save_model() -> None:
    """Save a tiny model and its tokenizer in the directory `model`."""
    byte_level_tokenizer().save_pretrained("model")
    gpt2(257, longest=256).save_pretrained("model")


def main() -> None:
    set_seed(3)
    if sys.argv[1] == "model":
        save_model()
        return
    trainer = CASES[sys.argv[1]]()
    if "steady" in sys.argv:
        data: Any = trainer.train_dataset
        vars(trainer)["_get_train_sampler"] = lambda *args: torch.utils.data.SequentialSampler(data)
    if {"steady", "even"} & {*sys.argv}:
        model: Any = trainer.model
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0
    if "plain" not in sys.argv:
        from outlast.hf import survive

        trainer = survive(trainer)
    directory = OPTIONS["output_dir"]
    trainer.train(resume_from_checkpoint=get_last_checkpoint(directory) if Path(directory).exists() else None)
    trainer.save_model("final")
    if trainer.is_world_process_zero():
        timed = ("runtime", "per_second", "step_time")
        history = [{k: v for k, v in line.items() if not k.endswith(timed)} for line in trainer.state.log_history]
        Path("history.json").write_text(json.dumps(history, indent=1))
        print("the script ends after step", trainer.state.global_step)


if __name__ == "__main__":
    main()
