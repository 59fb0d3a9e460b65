"""Trains with a front end, and appends a byte to the file `reads` for each sample that any process reads."""

import argparse
import os
import time

import torch
from torch.utils.data import DataLoader, Dataset

import outlast

parser = argparse.ArgumentParser()
parser.add_argument("front_end", choices=["loop", "classifier", "tokens", "lightning"])
parser.add_argument("--accumulation", type=int, default=4)
parser.add_argument("--samples", type=int, default=360)
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--token-ms", type=float, default=0.0, help="sleep so long for each token")
parser.add_argument("--uneven", action="store_true", help="vary the lengths of the sequences")
parser.add_argument("--counting", choices=["sum", "limited", "edits batches", "sets attribute"], default="sum")
args = parser.parse_args()
READS = os.open("reads", os.O_WRONLY | os.O_CREAT | os.O_APPEND)


class Sequences(Dataset):
    def __len__(self):
        return args.samples

    def __getitem__(self, index):
        os.write(READS, b".")
        generator = torch.Generator().manual_seed(index)
        length = 2 ** int(torch.randint(1, 5, (), generator=generator)) if args.uneven else 4
        x = torch.randn(length, 4, generator=generator)
        return {"x": x, "labels": x.sum(1).gt(0).long().masked_fill(x[:, 0] > 0, -100)}


class Tagger(torch.nn.Module):
    accepts_loss_kwargs = args.front_end == "tokens"

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 2))

    def forward(self, x, labels, num_items_in_batch=None):
        time.sleep(args.token_ms * labels.numel() / 1000)
        total = torch.nn.functional.cross_entropy(self.layers(x).flatten(0, 1), labels.flatten(), reduction="sum")
        return {"loss": total / (num_items_in_batch or labels.numel())}


def train_loop(model, loader):
    optimizer = torch.optim.AdamW(model.parameters())
    with outlast.run("run", model, optimizer, data=loader, epochs=1, microbatches=args.accumulation) as run:
        for step in run:
            for batch in step:
                model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def train_transformers(model, loader):
    from transformers import Trainer, TrainingArguments

    from outlast.hf import survive

    class CountingTrainer(Trainer):
        divisor = 1

        def get_batch_samples(self, *arguments):
            batches, items = super().get_batch_samples(*arguments)
            if args.counting == "edits batches":
                for batch in batches:
                    batch["x"] = batch["x"] / len(batches)
            if args.counting == "sets attribute":
                self.divisor = len(batches)
            return batches, items.clamp(1, 12) if args.counting == "limited" else items

        def compute_loss(self, *arguments, **options):
            return super().compute_loss(*arguments, **options) / self.divisor

    settings = TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=args.accumulation,
        dataloader_num_workers=args.workers,
        save_steps=7,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer_type = Trainer if args.counting == "sum" else CountingTrainer
    check = args.counting != "edits batches"  # the check reads a batch again, without the edit
    survive(trainer_type(model, settings, train_dataset=loader.dataset), check=check).train()


def train_lightning(model, loader):
    import lightning

    from outlast.lightning import survive

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    trainer = lightning.Trainer(max_epochs=1, accumulate_grad_batches=args.accumulation, accelerator="cpu", **quiet)
    survive(trainer).fit(Module(), loader)


if __name__ == "__main__":
    torch.manual_seed(0)
    train = {"loop": train_loop, "lightning": train_lightning}.get(args.front_end, train_transformers)
    train(Tagger(), DataLoader(Sequences(), shuffle=True, num_workers=args.workers))
