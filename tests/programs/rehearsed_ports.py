"""Scripts with shuffling, dropout and epochs: `rehearsed_ports.py FRONT_END [VARIANT]`.

A copy that is named `train_old.py` trains without outlast.
"""

import random
import sys
import time

import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, Dataset

variant, is_original = "".join(sys.argv[2:]), __file__.endswith("train_old.py")
torch.manual_seed(0)


class Augmented(Dataset):
    def __init__(self):
        self.x, self.y = torch.randn(128, 8), torch.randint(3, (128,))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i] + (0 if variant == "split" else random.random()), self.y[i]


def network():
    dropout = nn.Dropout(0 if variant == "split" else 0.2)
    return nn.Sequential(nn.Linear(8, 16), nn.LayerNorm(16), dropout, nn.Linear(16, 3))


def loop():
    model, is_unsplit = network(), is_original and variant == "split"
    loader = DataLoader(Augmented(), 8 if is_unsplit else 4, shuffle=True, num_workers=int(not variant))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler, count = StepLR(optimizer, 30), 1 if is_unsplit else 2
    if is_original:
        for _ in range(5):
            for i, (x, y) in enumerate(loader, 1):
                (F.cross_entropy(model(x), y) / count).backward()
                if i % count == 0:
                    optimizer.step()
                    optimizer.zero_grad()
            scheduler.step()
        return
    import outlast

    levels, noise = iter([0.5, 0.4, 0.3, 0.2, 0.1]), 0.0
    with outlast.run("run", model, optimizer, scheduler, data=loader, epochs=5, microbatches=2) as run:
        for epoch in run.epochs():
            for i, step in epoch.steps():  # noqa: B007
                for x, y in step:
                    torch.rand(int(variant == "draws"))
                    (F.cross_entropy(model(x + noise), y) / (4 if variant == "twice" else 2)).backward()
                optimizer.step()
                optimizer.zero_grad()
                if variant == "clamp":
                    model[1].weight.data.clamp_(max=1)
                print(time.perf_counter())
            assert variant != "whole" or i == 15
            noise = next(levels) if variant == "iterator" else noise
            if variant != "scheduler":
                scheduler.step()


def transformers():
    from transformers import T5Config, T5ForConditionalGeneration, Trainer, TrainingArguments

    sizes = {"vocab_size": 20, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    model = T5ForConditionalGeneration(T5Config(**sizes, decoder_start_token_id=0))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(2, 20, (64, 4))]
    batch = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 1 if variant == "single" else 2}
    args = TrainingArguments("out", **batch, num_train_epochs=4, eval_strategy="epoch", use_cpu=True)
    Trainer(model, args, train_dataset=rows, eval_dataset=rows[:4]).train()


def lightning():
    import lightning

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def training_step(self, batch, index):
            return F.cross_entropy(self.net(batch[0]), batch[1])

        def on_after_backward(self):
            """Make every group compute all batches."""

        def validation_step(self, batch, index):
            self.log("val_loss", self.training_step(batch, index))

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            return {"optimizer": optimizer, "lr_scheduler": ReduceLROnPlateau(optimizer), "monitor": "val_loss"}

    trainer = lightning.Trainer(max_epochs=4, accumulate_grad_batches=2, logger=False, enable_checkpointing=False)
    trainer.fit(Classifier(), DataLoader(Augmented(), 4, shuffle=True), DataLoader(Augmented(), 64))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
