"""The program of `finetune.py`, which adapts BERT-Tiny to Python source by predicting masked tokens."""

import argparse
import json
from pathlib import Path

import psutil
import torch
import torch.nn.functional as F
from peft import LoraConfig, inject_adapter_in_model
from torch import Tensor
from transformers import BertForMaskedLM, BertTokenizer, get_linear_schedule_with_warmup

import outlast
from outlast.trainer.corpus.readers.sources import stdlib_files

MODEL = "google/bert_uncased_L-2_H-128_A-2"
VOCABULARY_SIZE = 2048
UNKNOWN, MASK, START, END = range(4)
"""The special tokens in the reduced vocabulary."""
SEQUENCE_LENGTH = 32
NUM_MASKED = 5
"""Masked tokens per sequence."""
BATCH_SIZE = 4
"""Sequences per group and step."""
VALIDATION_SIZE = 2048
LEARNING_RATES = {"full": 1e-3, "lora": 3e-3}


def prepare(directory: Path) -> None:
    """Write the pretrained model and the tokenized text to a directory. Every tenth file is held out for validation.

    The model keeps only the text's most frequent tokens, or its embeddings would be nine tenths of the gradient.
    """
    tokenizer = BertTokenizer.from_pretrained(MODEL)
    texts = [file.read_text(errors="replace") for file in stdlib_files()]
    encoded = tokenizer(texts, add_special_tokens=False).input_ids
    documents = [torch.tensor(ids, dtype=torch.int64) for ids in encoded]

    special = torch.tensor(tokenizer.convert_tokens_to_ids(["[UNK]", "[MASK]", "[CLS]", "[SEP]"]))
    counts = torch.cat(documents).bincount(minlength=len(tokenizer)).index_fill(0, special, 0)
    kept = torch.cat([special, counts.argsort(descending=True, stable=True)])[:VOCABULARY_SIZE]
    new_ids = torch.full([len(tokenizer)], UNKNOWN)
    new_ids[kept] = torch.arange(VOCABULARY_SIZE)

    model = BertForMaskedLM.from_pretrained(MODEL)
    for parameter in model.parameters():
        if len(parameter) == len(tokenizer):
            parameter.data = parameter.data[kept]
    model.config.vocab_size = VOCABULARY_SIZE
    model.save_pretrained(directory)

    training = torch.cat([document for index, document in enumerate(documents) if index % 10])
    validation = torch.cat(documents[::10])
    torch.save({"training": new_ids[training], "validation": new_ids[validation]}, directory / "tokens.pt")


def masked_loss(model: BertForMaskedLM, tokens: Tensor, batch_size: int, seed: int) -> Tensor:
    """Return the mean loss of the masked tokens in a batch, whose sequences and masks depend only on the seed."""
    generator = torch.Generator().manual_seed(seed)
    windows = tokens.unfold(0, SEQUENCE_LENGTH, 1)
    inputs = windows[torch.randint(len(windows), [batch_size], generator=generator)]
    inputs[:, 0] = START
    inputs[:, -1] = END
    positions = 1 + torch.ones(batch_size, SEQUENCE_LENGTH - 2).multinomial(NUM_MASKED, generator=generator)
    hidden = model.bert(inputs.scatter(1, positions, MASK)).last_hidden_state
    logits = model.cls(hidden.take_along_dim(positions[..., None], dim=1))
    return F.cross_entropy(logits.flatten(0, 1), inputs.gather(1, positions).flatten(), ignore_index=UNKNOWN)


@torch.no_grad()
def validation_loss(model: BertForMaskedLM, directory: Path) -> float:
    """Return the loss on the held-out files, with the same sequences and masks in every run."""
    tokens = torch.load(directory / "tokens.pt")["validation"]
    return masked_loss(model.eval(), tokens, VALIDATION_SIZE, seed=0).item()


def log_traffic(path: Path, num_parameters: int) -> None:
    """Append the bytes per parameter that this host has sent to other hosts so far."""
    sent = sum(counters.bytes_sent for name, counters in psutil.net_io_counters(pernic=True).items() if name != "lo")
    with path.open("a") as file:
        print(sent / num_parameters, file=file)


def main() -> None:
    """Train as one replica group."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="what `prepare` has written")
    parser.add_argument("tuning", choices=LEARNING_RATES)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--autocast", action="store_true", help="compute in bfloat16")
    parser.add_argument("--loss", type=Path, help="write the validation loss of the final weights to this file")
    parser.add_argument("--traffic", type=Path, help="log the bytes sent so far to this file, after each step")
    args = parser.parse_args()

    torch.manual_seed(args.seed)
    tokens = torch.load(args.directory / "tokens.pt")["training"]
    model = BertForMaskedLM.from_pretrained(args.directory, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    if args.tuning == "lora":
        inject_adapter_in_model(LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"), model)
    model.train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, LEARNING_RATES[args.tuning], fused=True)
    scheduler = get_linear_schedule_with_warmup(optimizer, args.steps // 20, args.steps)

    with outlast.run("run", model, optimizer, scheduler, steps=args.steps) as run:
        for step in run:
            for microbatch in step:
                with torch.autocast("cpu", enabled=args.autocast):
                    loss = masked_loss(model, tokens, BATCH_SIZE, seed=args.seed * 2**24 + microbatch.number)
                loss.backward()
            torch.nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            if args.traffic:
                log_traffic(args.traffic, sum(parameter.numel() for parameter in trained))

    if args.loss and run.is_leader:
        args.loss.write_text(json.dumps(validation_loss(model, args.directory)))


if __name__ == "__main__":
    main()
