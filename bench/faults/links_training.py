"""The training program of `links.py`, for outlast and for DistributedDataParallel. It trains until it is killed.

Each host appends a line with the step and the Unix time to `STEPS_FILE` after each update.
"""

import argparse
import itertools
import time
from pathlib import Path

import torch
from torch import nn

import outlast
from bench.common.sleeping_model import SleepingModel

LAYERS = 16
LAYER_SIZE = 34 * 2048
STEPS = 100_000
STEPS_FILE = Path(".steps")
"""It is hidden, so that outlast doesn't copy it between hosts."""


def update(optimizer: torch.optim.Optimizer, step: int) -> None:
    """Apply a step's gradient, and record the time."""
    optimizer.step()
    optimizer.zero_grad()
    with STEPS_FILE.open("a") as file:
        print(step, time.time(), file=file)


def train_ddp(model: nn.Module, optimizer: torch.optim.Optimizer, microbatch_s: float) -> None:
    """Train as one rank, which the environment describes."""
    torch.distributed.init_process_group("gloo")
    rank, world_size = torch.distributed.get_rank(), torch.distributed.get_world_size()
    ddp = nn.parallel.DistributedDataParallel(model, init_sync=False)
    for step in itertools.count(1):
        ddp((step - 1) * world_size + rank, microbatch_s).backward()
        update(optimizer, step)


def train_outlast(model: nn.Module, optimizer: torch.optim.Optimizer, microbatch_s: float) -> None:
    """Train as one replica group."""
    with outlast.run("run", model, optimizer, steps=STEPS, microbatches=1) as run:
        for step in run:
            for microbatch in step:
                model(microbatch.number, microbatch_s).backward()
            update(optimizer, int(step))


def main() -> None:
    """Train with float32 weights, the gradients of mixed precision, and AdamW."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=["ddp", "outlast"])
    parser.add_argument("microbatch_s", type=float)
    args = parser.parse_args()
    model = SleepingModel(LAYERS, LAYER_SIZE, torch.float32, torch.bfloat16)
    optimizer = torch.optim.AdamW(model.parameters())
    train = train_ddp if args.system == "ddp" else train_outlast
    train(model, optimizer, args.microbatch_s)


if __name__ == "__main__":
    main()
