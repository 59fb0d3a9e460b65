"""A loop whose state is in ordinary variables, some of which it changes above the microbatch loop."""

import os
import random
import time

import torch
from struck import inject_fault
from torch import nn
from torch.distributed.fsdp import fully_shard

import outlast


def train(epoch):
    global global_step, used_s, logged
    random.shuffle(batches)
    total, rank = 0.0, os.environ.get("RANK")
    for _, step in epoch.steps():
        global_step, began = global_step + 1, time.perf_counter()
        optimizer.param_groups[0]["lr"] = 0.1 / (global_step + total)
        for x in step:
            inject_fault(run.group, step, "unit")
            (model(x) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        for average, p in zip(averages, model.parameters(), strict=True):
            p.data.lerp_(average.lerp_(p.detach(), 0.5), 0.5)
        total, used_s, logged = total + step.loss, used_s + time.perf_counter() - began, logged + run.is_leader
        assert rank == os.environ.get("RANK")
        if step == int(os.environ.get("END_AT", 0)):
            run.end()


torch.manual_seed(0)
model, batches = nn.Linear(4, 4), [*torch.randn(12, 2, 4)]
if int(os.environ.get("WORLD_SIZE", 1)) > 1:
    torch.distributed.init_process_group("gloo")
    fully_shard(model)
optimizer, averages = torch.optim.SGD(model.parameters()), [p.detach().clone() for p in model.parameters()]
global_step, used_s, logged = 0, 0.0, 0
with outlast.run("run", model, optimizer, data=batches, epochs=4, microbatches=4, resume=True) as run:
    for epoch in run.epochs():
        train(epoch)
