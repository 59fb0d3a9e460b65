"""Programs for transformers and Lightning that don't use outlast: `python ddp_programs.py MODE CASE…`.

A case is a framework, `hf` or `lightning`, and words that change the program, joined by hyphens. None draws random
numbers in training. The main process writes each case's outcome to CASE.pt. MODE is `ddp` for a job of two ranks, and
`plain` otherwise. Lightning's data is reordered for DDP, so that each rank has consecutive batches.
"""
# The libraries' type annotations are narrower than what they accept.
# pyright: reportArgumentType=false, reportCallIssue=false, reportIncompatibleMethodOverride=false
# pyright: reportPrivateImportUsage=false, reportAssignmentType=false

import os
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import nn

ACCUMULATE, BATCH, ROWS = 3, 2, 36
"""On two ranks, an epoch has three steps. With the word `short`, a fourth has one batch for each rank."""


def in_shares(rows: list[Any], num_batches: int = ACCUMULATE) -> list[Any]:
    """Reorder rows so that two ranks, which take them in turns, each get so many consecutive batches."""
    ordered = []
    for start in range(0, len(rows), size := 2 * num_batches * BATCH):
        half = len(step := rows[start : start + size]) // 2
        ordered += [step[at] for i in range(half) for at in (i, half + i)]
    return ordered


def scaler() -> Any:
    """Return a `GradScaler` that keeps overflowing."""
    return torch.amp.GradScaler("cpu", init_scale=2.0**14, growth_factor=8.0, growth_interval=1)


def pace() -> None:
    """Give a killed group the time to return."""
    time.sleep(float(os.environ.get("PACE", 0)))


def hf_model(words: set[str]) -> Any:
    import transformers as hf

    if "t5" in words:  # it ignores `num_items_in_batch`
        sizes = {"vocab_size": 16, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
        return hf.T5ForConditionalGeneration(hf.T5Config(**sizes, dropout_rate=0.0, decoder_start_token_id=0))
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2}
    config = hf.LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True, pad_token_id=0, use_cache=False)
    model = hf.LlamaForCausalLM(config).to(torch.bfloat16 if "halved" in words else torch.float32)
    if "lora" in words:
        from peft import LoraConfig, get_peft_model

        return get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=2, target_modules="all-linear"))
    return model


def train_hf(words: set[str], is_ddp: bool, directory: Path, wrap: Callable[[Any], Any]) -> dict[str, Any]:
    import transformers as hf

    class MeanLoss(hf.Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            return model(**inputs).loss

    class OwnCount(hf.Trainer):
        def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
            return model(**inputs, num_items_in_batch=num_items_in_batch).loss

    class OwnStep(hf.Trainer):
        def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
            self.accelerator.backward(loss := model(**inputs).loss / self.args.gradient_accumulation_steps)
            if "edits" in words:
                nn.utils.clip_grad_value_(model.parameters(), 0.01)
            return loss.detach()

    class Paced(hf.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            pace()

    torch.manual_seed(0)
    model, ids = hf_model(words), torch.randint(1, 16, (ROWS + 4 * ("short" in words), 6))
    rows: Any = [{"input_ids": x, "labels": x.where(torch.arange(6) > i * i % 5, -100)} for i, x in enumerate(ids)]
    custom = {"mean": MeanLoss, "counts": OwnCount, "step": OwnStep}
    kind, config, options = next((custom[w] for w in custom if w in words), hf.Trainer), hf.TrainingArguments, {}
    if words & {"sft", "dpo"}:
        import trl
        from datasets import Dataset
        from tokenizers import Tokenizer, models, pre_tokenizers

        core = Tokenizer(models.WordLevel({f"w{i}": i for i in range(16)}, unk_token="w0"))
        core.pre_tokenizer = pre_tokenizers.Whitespace()
        options = {"processing_class": hf.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="w0")}
        texts = [["".join(f" w{i}" for i in row[key].tolist() if i > 0) for key in row] for row in rows]
        if "sft" in words:
            kind, config, rows = trl.SFTTrainer, trl.SFTConfig, [{"text": text} for _, text in texts]
        else:
            kind, config, options["ref_model"] = trl.DPOTrainer, trl.DPOConfig, hf_model(words)
            rows = [{"prompt": "w1", "chosen": a, "rejected": b} for a, b in texts]
        rows = Dataset.from_list(rows)
    arguments = config(
        str(directory),
        num_train_epochs=2,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        optim="sgd" if "sgd" in words else "adamw_torch",
        learning_rate=0.05,
        max_grad_norm=0.0 if "sgd" in words else 0.1,
        bf16="bf16" in words,
        fp16="fp16" in words,
        gradient_checkpointing="checkpointed" in words,
        average_tokens_across_devices="local" not in words,
        ddp_find_unused_parameters=False,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
        **{"fsdp": True} if "fsdp" in words and not is_ddp else {},
    )
    trainer: Any = kind(model=model, args=arguments, train_dataset=rows, callbacks=[Paced()], **options)
    vars(trainer)["_get_train_sampler"] = torch.utils.data.SequentialSampler
    if "unscaled" in words:
        trainer.model_accepts_loss_kwargs = False
    if "fp16" in words:  # as accelerate does on a GPU
        trainer.accelerator.native_amp, trainer.accelerator.scaler = True, scaler()
    wrap(trainer).train()
    weights = {name: getattr(t, "full_tensor", t.clone)() for name, t in model.state_dict().items()}
    logged = {key: [line[key] for line in trainer.state.log_history[:-1]] for key in ("loss", "grad_norm")}
    outcome = {"weights": weights, "norms": logged["grad_norm"], "losses": logged["loss"]}
    return outcome if trainer.is_world_process_zero() else {}


def train_lightning(words: set[str], is_ddp: bool, directory: Path, wrap: Callable[[Any], Any]) -> dict[str, Any]:
    import lightning as L
    from lightning.pytorch.plugins import MixedPrecision
    from torch.utils.checkpoint import checkpoint

    class Model(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.embedding, self.head = nn.Embedding(16, 8), nn.Linear(8, 16)
            self.body, self.head.weight = nn.Sequential(nn.Linear(8, 8), nn.GELU()), self.embedding.weight
            self.norms = list[float]()

        def training_step(self, batch: Any) -> Any:
            x = self.embedding(batch[:, :-1])
            x = checkpoint(self.body, x, use_reentrant=True) if "checkpointed" in words else self.body(x)
            return nn.functional.cross_entropy(self.head(x).mT, batch[:, 1:])

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            self.norms.append(float(nn.utils.get_total_norm([p.grad for p in self.parameters()])))
            pace()

        def configure_optimizers(self) -> Any:
            return (torch.optim.SGD if "sgd" in words else torch.optim.AdamW)(self.parameters(), 0.05)

    class Clamps(Model):
        def on_after_backward(self) -> None:
            if not self.trainer.fit_loop._should_accumulate():
                nn.utils.clip_grad_value_(self.parameters(), 0.05)

    class Manual(Model):
        automatic_optimization = False

        def training_step(self, batch: Any) -> None:
            self.manual_backward(super().training_step(batch))
            (optimizer := self.trainer.strategy._lightning_optimizers[0]).step()
            optimizer.zero_grad()

    torch.manual_seed(0)
    module = Clamps() if "clamps" in words else Manual() if "manual" in words else Model()
    rows = [*torch.randint(16, (ROWS + 4 * ("short" in words), 6))]
    precisions = {"bf16": "bf16-mixed", "halved": "bf16-true"}
    trainer = L.Trainer(
        accelerator="cpu",
        devices=2 if is_ddp or "devices" in words else 1,
        default_root_dir=directory,
        max_epochs=2,
        accumulate_grad_batches=1 if words & {"manual", "single"} else ACCUMULATE,
        gradient_clip_val=None if words & {"manual", "sgd"} else 0.1,
        precision=next((precisions[word] for word in precisions if word in words), None),
        plugins=[MixedPrecision("16-mixed", "cpu", scaler())] if "fp16" in words else [],
        use_distributed_sampler=False,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    if is_ddp and "devices" not in words:  # outlast's ranks take the batches of an undivided loader in turns
        rows = in_shares(rows, num_batches=1)
    if trainer.world_size > 1:
        sampler = torch.utils.data.DistributedSampler(rows, 2, trainer.global_rank, shuffle=False)
    else:
        sampler = range(len(rows))
    wrap(trainer).fit(module, torch.utils.data.DataLoader(rows, BATCH, sampler=sampler))
    return {"weights": module.state_dict(), "norms": module.norms, "losses": []} if trainer.is_global_zero else {}


def train(case: str, directory: Path, wrap: Callable[[Any], Any] = lambda t: t, is_ddp: bool = False) -> dict[str, Any]:
    """Train a case. On the main process, return its weights, and its gradient norms and losses by step."""
    framework, *words = case.split("-")
    return {"hf": train_hf, "lightning": train_lightning}[framework]({*words}, is_ddp, directory / case, wrap)


def record_exchanges() -> None:
    """Make group 0 write to exchanges.txt whether each all-reduce between groups starts during a backward pass."""
    kind = import_module("outlast.core.gradients.float.term_exchange").TermExchange
    start = kind.start
    import_module("outlast.core.gradients.exact.sum_buffer").PIECE_BYTES["cpu"] = (
        1024  # a single chunk wouldn't overlap
    )
    import_module("outlast.core.gradients.exchange.link_meter").LinkMeter.request = lambda _: (
        None
    )  # nor would a timed all-reduce

    def recorded(self: Any, *args: Any) -> None:
        if self._size > 1 and not self._rank:
            with Path("exchanges.txt").open("a") as file:
                print("overlaps" if sys._getframe(1).f_code.co_name == "_start_chunks" else "follows", file=file)
        start(self, *args)

    kind.start = recorded


if __name__ == "__main__":
    for harness in ("forked", "__mp_main__"):  # they import outlast, so the launcher wouldn't call `survive`
        sys.modules.pop(harness, None)
    record_exchanges()
    for name in sys.argv[2:]:
        if result := train(name, Path(), is_ddp=sys.argv[1] == "ddp"):
            torch.save(result, f"{name}.pt")
