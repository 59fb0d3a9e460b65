"""A script that spawns its ranks, twice, and whose parent changes state that its children must not see.

FAULTS names a directory for markers, with which rank 1 is killed once and rank 0 is stopped once.
"""

import logging
import os
import signal
import socket
import sys
import time
from pathlib import Path
from typing import ClassVar

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn

torch.manual_seed(1)
step = 0


class Config:
    scale = 1.0
    noise: ClassVar = {"dropout": 0.2}


def fault(name, number):
    marker = f"{os.environ.get('FAULTS')}/{name}"
    if "FAULTS" in os.environ and not Path(marker).exists():
        os.mknod(marker)  # a restart would undo a file that the script is seen to write
        os.kill(os.getpid(), number)


def train(rank, size, rate, data, out, results):
    global step
    logging.basicConfig(filename=out / f"rank{rank}.log", level=logging.INFO, format="%(message)s")
    dist.init_process_group("gloo", rank=rank, world_size=size)
    data = data[torch.randperm(len(data))[:24]]  # the ranks rely on drawing the same numbers
    layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(Config.noise["dropout"]), nn.Linear(8, 1))
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), rate)
    sampler = torch.utils.data.DistributedSampler(data)
    for epoch in range(4):
        sampler.set_epoch(epoch)
        for x in torch.utils.data.DataLoader(data, 4, sampler=sampler):
            loss = model(Config.scale * x).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            logging.info("%d %r", step, loss.item())
            if (rank, step) == (1, 5):
                fault("kill", signal.SIGKILL)
            if (rank, step, rate) == (0, 7, 0.02):
                fault("stop", signal.SIGTERM)
    results.put((rank, step, [p.tolist() for p in model.parameters()]))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    num_ranks = int(sys.argv[1])
    Config.scale = 3.0
    Config.noise["dropout"] = 0.5
    logging.basicConfig(level=logging.INFO)
    (directory := Path(f"out-{time.time_ns()}")).mkdir()
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(reserved.getsockname()[1]))
    samples = torch.randn(32, 4)
    queue = mp.get_context("spawn").SimpleQueue()
    with (directory / "summary.txt").open("w") as summary:
        for learning_rate in (0.01, 0.02):
            mp.spawn(train, args=(num_ranks, learning_rate, samples, directory, queue), nprocs=num_ranks)
            print(sorted(queue.get() for _ in range(num_ranks)), Config.scale, torch.rand(1).item(), file=summary)
