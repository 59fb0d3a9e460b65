"""A loop for gpu_checks.py that chooses its GPU by its rank, and prints the group's all-reduce probe."""

import torch
import torch.distributed as dist

import outlast
from outlast.core.gradients.numerics.probe import all_reduce_probe

has_gpu = torch.cuda.is_available()
dist.init_process_group("nccl" if has_gpu else "gloo")
device = torch.device("cuda", dist.get_rank() % torch.cuda.device_count()) if has_gpu else torch.device("cpu")
torch.manual_seed(0)
model = torch.nn.Linear(8, 8).to(device)
optimizer = torch.optim.SGD(model.parameters(), 0.1)

with outlast.run("runs/gpu_ranks", model, optimizer, steps=2) as run:
    print(f"all-reduce probe: {all_reduce_probe(device)}")
    for step in run:
        for _ in step:
            model(torch.randn(4, 8, device=device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
