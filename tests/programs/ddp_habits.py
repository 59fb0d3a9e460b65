"""Programs for two ranks with the habits of DDP scripts: `ddp_habits.py FRONT_END [HABIT…]`.

Each writes its weights to `FRONT_END.json`. The front end `ddp` is the reference, without outlast.
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DataLoader

import outlast

front_end, *habits = sys.argv[1:]
dist.init_process_group("gloo")
rank, EPOCHS = dist.get_rank(), 3


class Line(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x).sum(1) - labels).square().mean()}


class Share:
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 16

    def __iter__(self):
        return iter(torch.randperm(32, generator=torch.Generator().manual_seed(self.epoch)).numpy()[rank::2])


class KeepsOwnPart(torch.optim.SGD):
    def step(self):
        self.state[self.param_groups[0]["params"][rank]]["part"] = torch.ones(2)
        super().step()


torch.manual_seed(0)
rows = [{"x": x, "labels": x.sum()} for x in torch.randn(32, 4)]
loader = DataLoader(rows[rank::2], 2) if "split dataset" in habits else DataLoader(rows, 2, sampler=Share())
torch.manual_seed(1 + rank)
model = Line(4, 2)
model.bias.requires_grad_("sharded" in habits)
if "sharded" in habits:
    fully_shard(model)
optimizer = (KeepsOwnPart if "split optimizer" in habits else torch.optim.SGD)(model.parameters(), 0.02)
if "zero" in habits:
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.02)

if front_end == "ddp":
    wrapped, is_leader = torch.nn.parallel.DistributedDataParallel(model), rank == 0
    for epoch in range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            wrapped(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
elif front_end == "loop":
    batches = outlast.batches(loader) if "numbered" in habits else None
    data = {"steps": 2} if batches else {"data": loader, "epochs": EPOCHS}
    with outlast.run("run", model, optimizer, microbatches=2, seed=rank, checkpoint_every=5, **data) as run:
        for step in run:
            for batch in step:
                (model(**(batches[batch.number] if batches else batch))["loss"] / 2).backward()
            optimizer.step()
            optimizer.zero_grad()
    is_leader = run.is_leader
else:
    from transformers import Trainer, TrainingArguments

    from outlast.hf import survive

    class Synchronizing(Trainer):
        def get_train_dataloader(self):
            return loader

        def compute_loss(self, *args, **kwargs):
            self.log({"seen": 1})
            return super().compute_loss(*args, **kwargs)

        def log(self, *args):
            dist.barrier()

        def _save_checkpoint(self, *args):
            super()._save_checkpoint(*args)
            dist.barrier()

    options = {"gradient_accumulation_steps": 2, "lr_scheduler_type": "constant", "max_grad_norm": 0, "seed": rank}
    options |= {"use_cpu": True, "ddp_backend": "gloo", "report_to": [], "disable_tqdm": True, "save_steps": 5}
    args = TrainingArguments("out", num_train_epochs=EPOCHS, **options)
    trainer = survive(Synchronizing(model, args, train_dataset=rows, optimizers=(optimizer, None)))
    trainer.train()
    is_leader = trainer.is_world_process_zero()
if is_leader:
    Path(f"{front_end}.json").write_text(json.dumps(model.weight.flatten().tolist()))
