"""A custom loop of the shape that the README shows. `runs.Launch` starts it.

With several ranks in a group, the model is sharded with FSDP2. The fault point for `struck.py` is `microbatch`.
"""

import argparse
import os
import time

import torch
import torch.nn.functional as F
from simgpu.device import DEVICE
from struck import inject_fault
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import outlast

NUM_FEATURES, NUM_CLASSES = 16, 10
BATCH_SIZE = 4
BATCHES_PER_EPOCH = 48

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, required=True, help="number of optimizer steps")
parser.add_argument("--microbatches", type=int, default=1, help="microbatches per step, before --data-parallel")
parser.add_argument("--width", type=int, default=32, help="hidden size; the model has about its square in parameters")
parser.add_argument("--min-microbatch-ms", type=float, default=0.0, help="minimum duration of a microbatch")
parser.add_argument("--stall-step", type=int, help="a step whose microbatches take --stall-s longer in every group")
parser.add_argument("--stall-s", type=float, default=0.0, help="see --stall-step")
args = parser.parse_args()


def pad_microbatch(step: int, started_at: float) -> None:
    """Sleep until the microbatch has taken as long as the arguments ask, so that faults can strike in it."""
    duration_s = args.min_microbatch_ms / 1000 + (args.stall_s if step == args.stall_step else 0.0)
    time.sleep(max(0.0, started_at + duration_s - time.monotonic()))


torch.manual_seed(0)
features = torch.randn(BATCHES_PER_EPOCH * BATCH_SIZE, NUM_FEATURES)
labels = features[:, :NUM_CLASSES].argmax(dim=1)
loader = DataLoader(TensorDataset(features, labels), BATCH_SIZE, shuffle=True)

model = nn.Sequential(
    nn.Linear(NUM_FEATURES, args.width),
    nn.GELU(),
    nn.Dropout(0.1),
    nn.Linear(args.width, args.width),
    nn.GELU(),
    nn.Linear(args.width, NUM_CLASSES),
).to(DEVICE)
if int(os.environ.get("WORLD_SIZE", "1")) > 1:
    from torch.distributed.fsdp import fully_shard

    fully_shard(model[3])
    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

with outlast.run(
    "run",
    model,
    optimizer,
    scheduler,
    data=loader,
    epochs=args.steps,  # more than enough, so that `steps` ends the run
    steps=args.steps,
    microbatches=args.microbatches,
    digest_every=1,
) as run:
    for epoch in run.epochs():
        for _, step in epoch.steps():
            for x, y in step:
                started_at = time.monotonic()
                inject_fault(run.group, step, "microbatch")
                loss = F.cross_entropy(model(x.to(DEVICE)), y.to(DEVICE)) / args.microbatches
                pad_microbatch(step, started_at)
                loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        if run.is_leader:
            print(f"epoch {epoch}: loss {step.loss:.4f}")
