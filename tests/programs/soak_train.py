"""The script that the hosts train. It is an ordinary one, except that it reports its progress to the test."""

import argparse
import os
import socket
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import outlast


def report(point: str, is_leader: bool) -> None:
    """Tell the test that this process has reached a point, and wait while the test injects the faults that are due."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["SOAK_SOCKET"])
        connection.sendall(f"{os.environ['SOAK_HOST']},{os.environ['OUTLAST_GROUP']},{is_leader:d},{point}".encode())
        connection.recv(1)


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--lr", type=float, default=0.01)
args = parser.parse_args()

torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(112, 8), torch.randint(4, (112,))), batch_size=8, shuffle=True)
model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 4))
optimizer = torch.optim.Adam(model.parameters(), args.lr)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)
losses = []

options = {"steps": args.steps, "checkpoint_every": 5, "microbatches": 2}  # two in a share, so that hosts split it
with outlast.run("run", model, optimizer, scheduler, data=loader, **options) as run:
    for step in run:
        for x, y in step:
            report("last microbatch" if step == args.steps else "microbatch", False)
            time.sleep(0.02)
            nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        losses.append(step.loss)
        if run.is_leader:
            with Path("log.txt").open("a") as log:
                print(int(step), step.loss, file=log)
        report(str(int(step)), run.is_leader)

if run.is_leader:
    report("after the loop", True)
    torch.save(model.state_dict(), "model.pt")
    Path("losses.txt").write_text("".join(f"{loss}\n" for loss in losses))
