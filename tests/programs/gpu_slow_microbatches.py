"""A loop on the GPU whose microbatches are slow enough to be worth dividing. `computed` lists who has computed each."""

import time
from pathlib import Path

import torch

import outlast

torch.manual_seed(0)
model = torch.nn.Linear(64, 64).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, steps=8, microbatches=6, digest_every=1) as run:
    for step in run:
        for _ in step:
            time.sleep(0.15)
            model(torch.randn(4, 64, device="cuda")).square().mean().backward()
            with Path("computed").open("a") as file:
                print(int(step), run.group, file=file)
        optimizer.step()
        optimizer.zero_grad()
