"""A loop on the GPU with BatchNorm, dropout, a pinned loader and a tensor that it carries from step to step.

`outlast launch gpu_loop.py -- KIND`, where KIND is "scaled" for float16, "in_backward", "ddp" or "fsdp". Its
fault point for `struck.py` is `update`.
"""

import os
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from struck import inject_fault
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import outlast

STEPS = 6


def main(kind: str) -> None:
    if kind in ("ddp", "fsdp"):
        dist.init_process_group("nccl")
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(torch.randn(32, 8), torch.randint(2, (32,))), 4, shuffle=True, pin_memory=True)
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2)).cuda()
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model[0])
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2, fused=True)
    scaler = torch.amp.GradScaler(enabled=kind != "in_backward", init_scale=2.0**18)
    previous = torch.zeros(4, 2, device="cuda")
    options = {"steps": STEPS, "microbatches": 4, "recheck": 0.3, "digest_every": 1}
    options["accumulate_in_backward"] = kind == "in_backward"
    with outlast.run("run", model, optimizer, scaler, data=loader, variables=lambda: previous, **options) as run:
        for step in run:
            for inputs, labels in step:
                with torch.autocast("cuda", enabled=scaler.is_enabled()):
                    logits = model(inputs.cuda(non_blocking=True)) + 0.1 * previous
                    loss = F.cross_entropy(logits, labels.cuda(non_blocking=True))
                scaler.scale(loss).backward()
                previous = logits.detach().float()
            inject_fault(run.group, step, "update")
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()


if __name__ == "__main__":
    main(sys.argv[1])
