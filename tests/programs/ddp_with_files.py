"""An ordinary DDP script whose ranks each write, replace and delete files. It also runs as a single process.

It pauses after each step for which the directory `$PAUSES` has a file, until the test deletes that.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

is_distributed = int(os.environ.get("WORLD_SIZE", "1")) > 1
if is_distributed:
    dist.init_process_group("gloo")
rank = dist.get_rank() if is_distributed else 0
size = dist.get_world_size() if is_distributed else 1
assert not Path(f"out/rank{rank}.log").exists(), "the output directory is in use"
Path("out").mkdir(exist_ok=True)
log = Path(f"out/rank{rank}.log").open("w")  # noqa: SIM115

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
model = nn.parallel.DistributedDataParallel(model) if is_distributed else model
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
data = torch.utils.data.TensorDataset(torch.randn(16 * size, 4))
sampler = DistributedSampler(data, size, rank)
torch.manual_seed(rank)

step = 0
for epoch in range(5):
    sampler.set_epoch(epoch)
    for (x,) in DataLoader(data, 4, sampler=sampler):
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        print(step, loss.item(), os.environ.get("NCCL_ALGO"), file=log)
        while Path(os.environ["PAUSES"], str(step)).exists():
            os.utime(os.environ["PAUSES"], (step, step))  # which tells the test, and is no write of a file
            time.sleep(0.05)
    Path(f"out/epoch{epoch}").mkdir(exist_ok=True)
    torch.save(torch.get_rng_state(), f"out/epoch{epoch}/rng{rank}.pt")
    if epoch == 3:
        Path(f"out/epoch1/rng{rank}.pt").unlink()
    if rank == 0 and epoch == 0:
        torch.save(model.state_dict(), "out/best.pt")

log.close()
torch.save(model.state_dict(), f"out/final{rank}.pt")
if is_distributed:
    dist.destroy_process_group()
if "fail" in sys.argv and rank == 1:
    raise ValueError("the export has failed")
