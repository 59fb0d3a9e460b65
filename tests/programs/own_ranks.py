"""A small custom training loop for groups of several ranks: `python own_ranks.py LAYOUT RUN_DIR [CASE]`.

LAYOUT is `unsharded`, `ddp` or `sharded` (FSDP2). A case may violate one rule of the `outlast.run` contract.
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from struck import mark
from torch import nn
from torch.distributed.fsdp import fully_shard

import outlast

layout, run_dir, case = (*sys.argv[1:], "")[:3]
torch.manual_seed(5)
model = nn.Sequential(nn.Embedding(50, 17), nn.Dropout(0.2), nn.Linear(17, 33), nn.ReLU(), nn.Linear(33, 50))
if layout == "sharded":  # the layer sizes don't divide evenly among the ranks
    fully_shard(model[2])
    if case != "partly sharded":
        fully_shard(model)
if layout == "ddp":
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 16)


def loss_of(rows: int) -> tuple[torch.Tensor, int]:
    """Return the loss on random tokens, and the number of targets."""
    x = torch.randint(50, (rows, 8))
    return F.cross_entropy(model(x).clone().flatten(0, 1), (x * 7 + 3).flatten() % 50), x.numel()


with outlast.run(
    run_dir, model, optimizer, scheduler, steps=16, microbatches=5, seed=3, checkpoint_every=5, digest_every=5
) as run:
    for step in run:
        for unit in step:
            loss, targets = loss_of(rows=4 + unit.number % 3)
            # one step is skipped, and two are redone with another fixed-point range
            outliers = {17: torch.nan, 27: 1e9, 62: 1e9}
            unit.backward(loss * outliers.get(unit.number, 1), targets)
        step.clip(0.3)
        if case == "fails once" and step == 5 and dist.get_rank() == 1 and not Path("failed").exists():
            mark("failed")
            raise OSError("the disk is briefly unavailable")
        if case == "by rank" and step == 3:
            optimizer.param_groups[0]["lr"] *= 1 + dist.get_rank()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if step % 4 == 0:
            validation = run.evaluation(7)
            for unit in validation:
                unit.count(*loss_of(rows=2 + unit.number % 2))
            run.state[f"loss {step}"] = validation.loss  # so that the digest covers it
