"""A custom loop whose weights depend on the processor: `python mixed_loop.py [plain] [sharded] [prodigy]`.

Each group logs a hash of the weights that it computes with, and saves the last ones. `plain` trains without outlast,
from the weights in initial.pt. The fault point `copyN` of `struck.py` precedes chunk N of the leader's state.
"""

import hashlib
import itertools
import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from simgpu.device import DEVICE
from struck import inject_fault
from torch import nn
from torch.distributed.fsdp import fully_shard

import outlast
from outlast.core.parallel.shards import full_tensor
from outlast.core.replication.healing import leader_copy

STEPS, MICROBATCHES = 40, 8
IS_OLD_CPU = torch.backends.cpu.get_cpu_capability() == "DEFAULT"

torch.manual_seed(1)
model = nn.Sequential(nn.Linear(32, 128), nn.LayerNorm(128), nn.GELU(), nn.Linear(128, 4))
nn.init.normal_(model[0].weight, std=0.1)
if "plain" in sys.argv and Path("initial.pt").exists():
    model.load_state_dict(torch.load("initial.pt"))
model.to(DEVICE)
if "sharded" in sys.argv:
    fully_shard(model)
if "prodigy" in sys.argv:  # it keeps Python floats that depend on rounding
    from prodigyopt import Prodigy

    optimizer = Prodigy(model.parameters())
else:
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)


def loss_of(number):
    x = ((torch.arange(256, device=DEVICE) + 256 * number) * 7919 % 101).view(8, 32) / 64 - 1
    return F.cross_entropy(model(x), x[:, :4].argmax(1))


def weights():
    return {name: full_tensor(p.detach()).cpu() for name, p in model.named_parameters()}


def update():
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    optimizer.zero_grad()


if "plain" in sys.argv:
    for step in range(STEPS):
        for number in range(step * MICROBATCHES, (step + 1) * MICROBATCHES):
            (loss_of(number) / MICROBATCHES).backward()
        update()
    torch.save(weights(), "plain.pt")
    sys.exit()


def broadcast_with_faults(*args, broadcast=leader_copy._broadcast):
    inject_fault(run.group, run.step, f"copy{next(chunks)}")
    broadcast(*args)


leader_copy._broadcast, leader_copy.CHUNK_BYTES = broadcast_with_faults, 10_001
with outlast.run("run", model, optimizer, steps=STEPS, microbatches=MICROBATCHES, untracked=["chunks"]) as run:
    for step in run:
        chunks, current = itertools.count(), weights()
        inject_fault(run.group, step, "top")
        for microbatch in step:
            microbatch.backward(loss_of(microbatch.number), 8)
            time.sleep(0.08 if IS_OLD_CPU else 0.02)
        if not step.is_replaced:
            if step == 1 and run.is_leader:
                torch.save(current, "initial.pt")
            with Path("weights.log").open("a") as log:
                digest = hashlib.sha256(b"".join(t.numpy().tobytes() for t in current.values())).hexdigest()
                log.write(f"{step} {run.group} {digest}\n")
        update()
    last = weights()
    if run.is_leader:
        torch.save(last, "last.pt")
