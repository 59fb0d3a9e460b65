"""One training script with and without outlast: `data_parallel_loop.py plain|outlast [OPTION…]`.

Without outlast, its ranks use DDP, or FSDP2 if it is `sharded`. Half of the model is in bfloat16. The leader writes
the weights to `weights.json`. Its fault point for `struck.py` is `update`.
"""

import json
import os
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from struck import inject_fault
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import outlast

STEPS, ACCUMULATION = 6, 3
front_end, *options = sys.argv[1:]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.wide, self.narrow = nn.Linear(9, 33), nn.Linear(33, 7, dtype=torch.bfloat16)

    def forward(self, x):
        return self.narrow(self.wide(x).tanh().bfloat16()).float().square().mean()


def update():
    if "sharded" not in options:
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    optimizer.zero_grad()


num_ranks, rank = int(os.environ.get("LOCAL_WORLD_SIZE", 1)), int(os.environ.get("RANK", 0))
if num_ranks > 1:
    dist.init_process_group("gloo")
torch.manual_seed(0)
model, batches = Model(), torch.randn(100, 4, 9)
for layer in (model.wide, model.narrow) if "sharded" in options else ():
    fully_shard(layer)
optimizer = torch.optim.AdamW(model.parameters(), 0.05)
forward = torch.compile(model, backend="aot_eager") if "compiled" in options else model

if front_end == "plain":
    is_ddp, is_leader = num_ranks > 1 and "sharded" not in options, True
    forward = nn.parallel.DistributedDataParallel(model) if is_ddp else forward
    for share in range(rank, STEPS * num_ranks, num_ranks):
        for i in range(ACCUMULATION):
            with forward.no_sync() if is_ddp and i < ACCUMULATION - 1 else nullcontext():
                (forward(batches[share * ACCUMULATION + i]) / ACCUMULATION).backward()
        update()
else:
    with outlast.run("run", model, optimizer, steps=STEPS, microbatches=ACCUMULATION, checkpoint_every=3) as run:
        for step in run:
            for microbatch in step:
                loss = forward(batches[microbatch.number])
                microbatch.expect(1, 1 / ACCUMULATION)
                (loss / ACCUMULATION).backward()
                microbatch.count(loss, 1, 1 / ACCUMULATION)
            inject_fault(run.group, step, "update")
            update()
    is_leader = run.is_leader

weights = {name: p.full_tensor() if isinstance(p, DTensor) else p for name, p in model.named_parameters()}
if is_leader and rank == 0:
    Path("weights.json").write_text(json.dumps({name: p.flatten().tolist() for name, p in weights.items()}))
