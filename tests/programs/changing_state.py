"""A script whose state changes its structure: `python changing_state.py [shard|semi-sync]`."""

import os
import signal
import sys
import time

import torch
from struck import inject_fault
from torch import nn
from torch.distributed.fsdp import fully_shard

import outlast


class CountingAdamW(torch.optim.AdamW):
    """An optimizer whose state holds Python values and a tensor that changes size."""

    def step(self, closure: None = None) -> None:
        super().step()
        for state in self.state.values():
            state["calls"] = state.get("calls", 0) + 1
            state["flags"] = torch.ones(state["calls"] % 4, dtype=torch.bool)
            state["exp_avg"].mul_(1 - 0.1 / state["calls"])


torch.manual_seed(0)
model, head = nn.ModuleList(nn.Linear(5, 5) for _ in range(3)), nn.Linear(5, 1)
body, student, teacher = model
teacher.requires_grad_(False)
body.requires_grad_("semi-sync" in sys.argv)
if "shard" in sys.argv and int(os.environ.get("WORLD_SIZE", 1)) > 1:
    torch.distributed.init_process_group("gloo")
    for module in model:
        fully_shard(module)
modules = [] if "shard" in sys.argv else [head]
optimizer = CountingAdamW([*student.parameters(), *(p for module in modules for p in module.parameters())], 0.01)
with outlast.run(
    "run",
    model,
    *modules,
    optimizer,
    steps=int(os.environ.get("STEPS", 40)),
    microbatches=4,
    checkpoint_every=5,
    resume=True,
) as run:
    for step in run:
        for unit in step:
            inject_fault(run.group, step, "unit")
            time.sleep(float(os.environ.get("PACE", 0)))
            x = torch.randn(4, 5)
            y = student(body(x)) - teacher(x) - x
            unit.backward((head(y) if modules else y).square().mean())
        optimizer.step()
        for module in (model, head):
            module.zero_grad()
        for module in model:
            getattr(module, "reshard", lambda: None)()
        teacher.weight.data.lerp_(student.weight.data, 0.1)
        if step >= 3 and len(optimizer.param_groups) == 1:
            optimizer.add_param_group({"params": body.requires_grad_(True).parameters()})
        if step == int(os.environ.get("STOP_AT", 0)):
            os.kill(os.getpid(), signal.SIGTERM)
        if step == int(os.environ.get("END_AT", 0)):
            run.end()
print("head:", head.weight.tolist())
