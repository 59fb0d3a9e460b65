"""A custom training loop over a `DataLoader`. The process that computes microbatch number `DIES` is killed, once."""

import multiprocessing
import os
import random
import signal
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, Dataset

import outlast


class Numbers(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """A regression dataset with noise from the Python, NumPy and torch RNGs."""

    def __len__(self) -> int:
        return 50

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        noise = random.random() + np.random.rand() + torch.rand(4)
        return index / 50 + 0.1 * noise, torch.tensor([index / 25])


torch.manual_seed(5)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
batches = outlast.batches(DataLoader(Numbers(), 8, shuffle=True, num_workers=1), seed=2)

with outlast.run("run", model, optimizer, steps=12, microbatches=4, seed=3, digest_every=1) as run:
    for step in run:
        optimizer.zero_grad()
        for unit in step:
            x, y = batches[unit.number]
            marker = Path("died")
            if unit.number == int(os.environ.get("DIES", -1)) and not marker.exists():
                marker.write_text(" ".join(str(worker.pid) for worker in multiprocessing.active_children()))
                os.kill(os.getpid(), signal.SIGKILL)
            unit.backward(F.mse_loss(model(x), y), len(y))
        optimizer.step()
