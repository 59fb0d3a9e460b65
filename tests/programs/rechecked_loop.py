"""`python rechecked_loop.py CASE [shard]`: a custom loop for the recheck tests, with faults as in `struck.py`.

Cases: "unregistered" anneals an untracked variable, "registered" keeps it in `run.state`, and in "corrupt" group 1
miscomputes a gradient from step 5 on. In "intermittent" it does so now and then, and half of the work is rechecked.
"""

import random
import sys
import time

import torch
from struck import inject_fault
from torch import nn

import outlast

case = sys.argv[1]
is_registered = case in ("registered", "intermittent")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
if "shard" in sys.argv:
    from torch.distributed.fsdp import fully_shard

    torch.distributed.init_process_group("gloo")
    fully_shard(model)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
recheck = 1.0 if case == "corrupt" or "shard" in sys.argv else None
recheck = 0.5 if case == "intermittent" else recheck
temperature, faults = 1.0, random.Random(0)
options = {"checkpoint_every": 1000, "recheck": recheck, "untracked": ["temperature", "faults"]}

with outlast.run("run", model, optimizer, steps=100, microbatches=3, **options) as run:
    for step in run:
        inject_fault(run.group, step, "top")
        time.sleep(0.04)
        for unit in step:
            x = torch.randn(8, 4)
            y = x.sum(1, keepdim=True) * (run.state.get("temperature", 1.0) if is_registered else temperature)
            is_corrupt = case == "corrupt" and run.group == 1 and step >= 5
            is_corrupt |= case == "intermittent" and run.group == 1 and faults.random() < 0.2
            unit.backward(nn.functional.mse_loss(model(x), y + 1e-3 * is_corrupt), 8)
        optimizer.step()
        temperature *= 0.99
        run.state["temperature"] = run.state.get("temperature", 1.0) * 0.99
